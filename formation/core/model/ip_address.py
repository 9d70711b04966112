"""Normalizes IP addresses."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address


def unmapped(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the IPv4 address that an IPv4-mapped address stands for, and any other address unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
