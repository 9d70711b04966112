"""Changes to the sockets with which libslirp serves a running VM."""
