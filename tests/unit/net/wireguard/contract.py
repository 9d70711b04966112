"""The contract of a WireGuard device. It does not use pytest, so that it can run in a guest with kernel WireGuard."""

from __future__ import annotations

import secrets
import socket
from ipaddress import IPv4Address, IPv6Address

from formation.core.crypto.wireguard_key import public_of
from formation.net.wireguard.device import Address, Endpoint, PeerChange, WireGuard

ONE, OTHER = b"\1" * 32, b"\2" * 32
A, B, C, D = IPv4Address("10.0.0.1"), IPv6Address("fd00::b"), IPv6Address("fd00::c"), IPv4Address("10.0.0.4")
HERE = Endpoint(IPv4Address("192.0.2.1"), 1000)


def some(*addresses: Address) -> frozenset[Address]:
    return frozenset(addresses)


def free_port() -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


async def check_contract(device: WireGuard) -> None:
    """Check that peers can be added, changed and removed idempotently, and that an address belongs to one peer."""
    secret, port = secrets.token_bytes(32), free_port()
    for _ in range(2):
        await device.set_own(secret, port)
    assert ((own := await device.read()).key, own.port, own.peers) == (public_of(secret), port, {})

    async def peers_after(*changes: PeerChange) -> dict[bytes, tuple[Endpoint | None, frozenset[Address]]]:
        for _ in range(2):
            await device.change_peers(changes)
        return {key: (peer.endpoint, peer.addresses) for key, peer in (await device.read()).peers.items()}

    made = await peers_after(PeerChange(key=ONE, endpoint=HERE, added=some(A, B)), PeerChange(key=OTHER))
    assert made == {ONE: (HERE, some(A, B)), OTHER: (None, some())}
    moved = await peers_after(PeerChange(key=OTHER, added=some(A, C, D)), PeerChange(key=ONE, removed=some(A)))
    assert moved == {ONE: (HERE, some(B)), OTHER: (None, some(A, C, D))}
    assert await peers_after(PeerChange(key=OTHER, removed=some(C, D))) == {ONE: (HERE, some(B)), OTHER: (None, some(A))}
    there = Endpoint(IPv6Address("2001:db8::1"), 2000)
    assert await peers_after(PeerChange(key=ONE, endpoint=there)) == {ONE: (there, some(B)), OTHER: (None, some(A))}
    assert await peers_after(PeerChange(key=ONE, is_gone=True)) == {OTHER: (None, some(A))}
