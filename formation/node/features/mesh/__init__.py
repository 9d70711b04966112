"""The private network of VMs and devices."""
