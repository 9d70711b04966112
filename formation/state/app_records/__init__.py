"""Decodes the stored apps for readers. No replicated rule can import this package, so none depends on its results."""
