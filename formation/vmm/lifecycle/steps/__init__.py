"""Runs the steps that `formation.vmm.plan` chooses. Only a VM's worker calls them."""
