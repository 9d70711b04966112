"""Fakes of the host network and of a WireGuard device."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import trio

from formation.core.crypto.wireguard_key import public_of
from formation.core.errors import HostError
from formation.net.config.plan import (
    Change,
    ChangePolicy,
    ObservedMesh,
    SetAddress,
    SetPeers,
    SetPolicy,
    SetRange,
    SetRoute,
    SetTap,
)
from formation.net.wireguard.device import Device, Peer, PeerChange


class FakeFabric:
    """An in-memory `Fabric` for tests."""

    namespace = Path("/run/netns/fake")
    tunnel_error: HostError | None = None

    def __init__(self) -> None:
        self._seen = ObservedMesh()
        self._wireguard = FakeWireGuard()
        self.secret = b""
        """The last key passed to `use_key`."""
        self.done: list[Change] = []
        """All changes that were applied."""

    async def start(self) -> None:
        """Implements `Fabric`."""

    def use_key(self, secret: bytes) -> None:
        """Implements `Fabric`."""
        self.secret = secret

    async def ended(self) -> None:
        """Implements `Fabric`."""
        await trio.sleep_forever()

    async def read_device(self) -> Device:
        """Implements `Fabric`."""
        return await self._wireguard.read()

    async def observe(self) -> ObservedMesh:
        """Implements `Fabric`."""
        return replace(self._seen, peers=(await self._wireguard.read()).peers)

    async def apply(self, changes: Iterable[Change]) -> None:
        """Implements `Fabric`."""
        for change in changes:
            self.done.append(change)
            if isinstance(change, SetPeers):
                await self._wireguard.change_peers(change.changes)
            else:
                self._seen = _after(self._seen, change)

    async def plug(self, tap: str, namespace: Path | None, *, mac: str) -> None:
        """Implements `Fabric`. A veth pair behaves like the tap."""

    async def remove(self) -> None:
        """Implements `Fabric`."""
        self._seen, self._wireguard = ObservedMesh(), FakeWireGuard()


def _after(seen: ObservedMesh, change: SetPolicy | ChangePolicy | SetTap | SetRoute | SetAddress | SetRange) -> ObservedMesh:
    match change:
        case SetPolicy(policy):
            return replace(seen, policy=policy)
        case ChangePolicy(added, removed):
            # As in the kernel, a missing element cannot be removed and an existing one cannot be added.
            assert seen.policy is not None
            assert removed <= seen.policy
            assert not added & seen.policy
            return replace(seen, policy=seen.policy - removed | added)
        case SetTap(tap, is_wanted=True):
            return replace(seen, taps=seen.taps | {tap})
        case SetTap(tap):
            # Removing an interface removes its routes.
            return replace(seen, taps=seen.taps - {tap}, routes=frozenset(route for route in seen.routes if route[0] != tap))
        case SetRoute(route, is_wanted=True):
            assert route[0] in seen.taps
            return replace(seen, routes=frozenset(other for other in seen.routes if other[1] != route[1]) | {route})
        case SetRoute(route):
            return replace(seen, routes=seen.routes - {route})
        case SetAddress(address, is_wanted):
            return replace(seen, addresses=seen.addresses | {address} if is_wanted else seen.addresses - {address})
        case SetRange(prefix, is_wanted):
            return replace(seen, ranges=seen.ranges | {prefix} if is_wanted else seen.ranges - {prefix})


class FakeWireGuard:
    """An in-memory `WireGuard` for tests, which carries no packets."""

    def __init__(self) -> None:
        self._device = Device()

    async def read(self) -> Device:
        """Implements `WireGuard`."""
        return self._device

    async def set_own(self, private_key: bytes, port: int) -> None:
        """Implements `WireGuard`."""
        self._device = replace(self._device, key=public_of(private_key), port=port)

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        """Implements `WireGuard`."""
        peers = dict(self._device.peers)
        for change in changes:
            if change.is_gone:
                peers.pop(change.key, None)
                continue
            if change.added:
                peers = {key: replace(peer, addresses=peer.addresses - change.added) for key, peer in peers.items()}
            peer = peers.get(change.key, Peer())
            addresses = (peer.addresses | change.added) - change.removed
            peers[change.key] = replace(peer, endpoint=change.endpoint or peer.endpoint, addresses=addresses)
        self._device = replace(self._device, peers=peers)
