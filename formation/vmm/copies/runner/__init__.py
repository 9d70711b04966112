"""The runner's side of copies: taking points of local VMs, and getting them to their holders."""
