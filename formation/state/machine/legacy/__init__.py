"""The replicated rules that exist only for the clients of older releases."""
