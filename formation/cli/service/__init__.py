"""What runs this machine's node: the systemd service, or a process that was started by hand."""
