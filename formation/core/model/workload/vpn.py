"""Recognises the services that are certainly a VPN, so that those behind one are blocked until its first tunnel is up."""

from __future__ import annotations

import re
from collections.abc import Mapping

VPN_SYSCTL = "net.ipv4.conf.all.src_valid_mark"
"""wg-quick needs this to route the internet into a tunnel. So 1 marks a VPN, and 0 a service that is none."""
_VPN_IMAGE = re.compile(r"(vpn|wireguard|gluetun|nordlynx|surfshark)[^/]*$")
# These change their network, and often get the TUN device, but are of use without a tunnel.
_OTHER_IMAGE = re.compile(r"(tailscale|tsdproxy|zerotier|netbird|pihole|adguardhome)[^/]*$")


def is_known_vpn(image_name: str, sysctls: Mapping[str, str]) -> bool:
    """Whether a service that may change its network is of no use without a tunnel."""
    return sysctls[VPN_SYSCTL] == "1" if VPN_SYSCTL in sysctls else _VPN_IMAGE.search(image_name) is not None


def needs_no_tunnel(image_name: str) -> bool:
    """Whether the image is known to have another purpose than to carry the traffic of other services to the internet."""
    return _OTHER_IMAGE.search(image_name) is not None
