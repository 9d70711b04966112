"""The NAS volumes and serial devices of containers. `pack/guest/attached` is the guest's side."""
