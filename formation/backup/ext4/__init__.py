"""Checks, repairs and reads the ext4 images of guests with e2fsprogs. The host's kernel never mounts them."""
