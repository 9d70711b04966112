"""`formation upgrade`: installs a new version of Formation beside the old one, and switches to it."""
