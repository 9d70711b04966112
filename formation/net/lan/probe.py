"""Asks the LAN whether a link's addresses are in use, before that link exists.

The requests come from the host's own MAC address. A switch would not deliver a reply between two holders of the link's.
Another instance of the same container is found by its IPv6 link-local address, which follows from the MAC address.
Sources: RFC 5227 section 2.1.1; RFC 4861 section 4.3; RFC 4291 appendix A.
"""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from functools import partial

import trio

# A wired device answers within milliseconds, and one that dozes on Wi-Fi within a few beacons. A move waits for all of it.
PROBE_COUNT = 3
PROBE_WAIT_S = 0.25

_ARP, _IPV6 = 0x0806, 0x86DD
_BROADCAST = b"\xff" * 6
_ARP_SENDER_ADDRESS = slice(14, 18)
_NEIGHBOUR_SOLICITATION, _SOURCE_MAC_OPTION, _HOP_LIMIT = 135, 1, 255
_READ_SIZE_BYTES = 64


async def find_holder(interface: str, *, mac: str, address: str) -> str:
    """Return the MAC address of a device that has `mac`, or `address` if given; empty if none answers. Raises `OSError`."""
    wanted_mac, wanted_address = bytes.fromhex(mac.replace(":", "")), socket.inet_aton(address) if address else b""
    requests = [(_IPV6, wanted_mac, partial(_solicitation, wanted_mac))]
    if address:
        requests.append((_ARP, _BROADCAST, partial(_arp_probe, wanted_address)))
    for protocol, to, write_request in requests * PROBE_COUNT:
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as wire:
            wire.bind((interface, protocol))
            wire.sendto(write_request(wire.getsockname()[4]), (interface, protocol, 0, 0, to))
            # A reply that waited for a busy event loop would count as none.
            if holder := await trio.to_thread.run_sync(_await_holder, wire, wanted_mac, wanted_address):
                return holder.hex(":")
    return ""


def _await_holder(wire: socket.socket, mac: bytes, address: bytes) -> bytes:
    deadline_s = time.monotonic() + PROBE_WAIT_S
    with suppress(TimeoutError):
        while (left_s := deadline_s - time.monotonic()) > 0:
            wire.settimeout(left_s)
            packet, (_, protocol, *_, sender) = wire.recvfrom(_READ_SIZE_BYTES)
            if sender == mac or (protocol == _ARP and packet[_ARP_SENDER_ADDRESS] == address):
                return bytes(sender)
    return b""


def _arp_probe(address: bytes, own_mac: bytes) -> bytes:
    return struct.pack("!HHBBH6s10x4s", 1, 0x0800, 6, 4, 1, own_mac, address)


def _solicitation(mac: bytes, own_mac: bytes) -> bytes:
    addresses = _link_local(own_mac) + _link_local(mac)
    body = struct.pack("!4x16sBB6s", _link_local(mac), _SOURCE_MAC_OPTION, 1, own_mac)
    size_bytes = 4 + len(body)
    # The ones' complement sum of 16-bit words is their remainder modulo 0xFFFF.
    total = int.from_bytes(addresses + body) + size_bytes + socket.IPPROTO_ICMPV6 + (_NEIGHBOUR_SOLICITATION << 8)
    header = struct.pack("!IHBB", 6 << 28, size_bytes, socket.IPPROTO_ICMPV6, _HOP_LIMIT) + addresses
    return header + struct.pack("!BxH", _NEIGHBOUR_SOLICITATION, -total % 0xFFFF) + body


def _link_local(mac: bytes) -> bytes:
    return b"\xfe\x80" + bytes(6) + bytes([mac[0] ^ 2]) + mac[1:3] + b"\xff\xfe" + mac[3:]
