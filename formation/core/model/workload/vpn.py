"""Recognises the services that are certainly a VPN, so that those behind one are blocked until its first tunnel is up."""

from __future__ import annotations

import re
from collections.abc import Mapping

VPN_SYSCTL = "net.ipv4.conf.all.src_valid_mark"
"""wg-quick needs this to route the internet into a tunnel."""
_VPN_IMAGE = re.compile(r"(vpn|wireguard|gluetun|nordlynx|surfshark)[^/]*$")


def is_known_vpn(image_name: str, sysctls: Mapping[str, str]) -> bool:
    """Whether a service that may change its network is of no use without a tunnel."""
    return _VPN_IMAGE.search(image_name) is not None or sysctls.get(VPN_SYSCTL) == "1"
