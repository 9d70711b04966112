"""The API for VMs: their records, their placement and their moves."""
