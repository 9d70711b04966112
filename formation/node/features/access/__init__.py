"""What apps may use of this host and its LAN: who has allowed it, and its enforcement."""
