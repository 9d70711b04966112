"""Domains whose DNS records this node may change, so that it gets certificates without an open port."""
