"""The features that connect VMs with each other and with their clients."""
