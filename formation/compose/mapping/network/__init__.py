"""Maps a service's networks, addresses and ports."""
