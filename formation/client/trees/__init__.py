"""Sends, merges and fetches directory trees between this machine and a volume in a guest."""
