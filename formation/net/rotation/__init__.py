"""The drain protocol: each node tells the others directly which of its VMs may get traffic."""
