"""What a container uses of its node's machine and LAN."""
