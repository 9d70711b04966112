"""Gives containers addresses of their own on their node's LAN."""
