"""Host folders: directories that the operator offers to one account while the node runs."""
