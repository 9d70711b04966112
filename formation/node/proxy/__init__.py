"""What features share to let another node serve a request."""
