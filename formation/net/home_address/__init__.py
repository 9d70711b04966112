"""An address on the LAN that belongs to no machine, and that one of an owner's nodes holds."""
