"""The replicated rules of app VMs and their containers."""
