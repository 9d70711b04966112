"""The containers of app VMs."""
