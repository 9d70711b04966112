"""Lets the person who runs this machine upgrade Formation on it from another one."""
