"""What exists only for the clients of older releases."""
