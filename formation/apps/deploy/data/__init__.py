"""An app's bind-mounted data: where it is, that no edit takes it away, and how local files reach it."""
