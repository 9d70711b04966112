"""The parts of the mapping of mounts: their entries, the kinds of bind mount, and the users of each volume."""
