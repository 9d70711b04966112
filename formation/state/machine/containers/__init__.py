"""Requests that name a container, but concern its app VM."""
