"""The port: what of this machine the mesh is made of, as one thing to look at and to change.

Its in-memory twin is here, its adapter `host_fabric`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from formation.net.mesh import Change, ChangePolicy, Seen, SetPeers, SetPolicy, SetRoute, SetTap
from formation.net.wireguard import Device, WireGuardTwin


class Fabric(Protocol):
    """One node's end of the mesh."""

    @property
    def namespace(self) -> Path:
        """The network namespace in which the VMs' interfaces are."""
        ...

    async def start(self) -> None:
        """Have what is there without any VM or peer. Idempotent: it repairs what is missing and leaves the rest alone.

        Raises:
          HostError: this machine cannot, or this process may not.
        """
        ...

    def use_key(self, secret: bytes) -> None:
        """Have another secret, Curve25519, from the next `start` on."""
        ...

    async def ended(self) -> None:
        """Until something is missing that only `start` can repair."""
        ...

    async def read_device(self) -> Device:
        """Its end of the tunnels.

        Raises:
          HostError: it does not answer.
        """
        ...

    async def observe(self) -> Seen:
        """What is there.

        Raises:
          HostError: the machine does not say.
        """
        ...

    async def apply(self, changes: Iterable[Change]) -> None:
        """Do these, in their order.

        Raises:
          HostError: one was refused; those before it are done.
        """
        ...

    async def remove(self) -> None:
        """Remove all of it. Idempotent.

        Raises:
          HostError: this process may not.
        """
        ...


class FabricTwin:
    """A machine that is only a value."""

    namespace = Path("/run/netns/twin")

    def __init__(self) -> None:
        self._seen = Seen()
        self._wireguard = WireGuardTwin()
        self.secret = b""
        """The last that `use_key` gave."""
        self.done: list[Change] = []
        """All that was asked of it."""

    async def start(self) -> None:
        """See `Fabric`."""

    def use_key(self, secret: bytes) -> None:
        """See `Fabric`."""
        self.secret = secret

    async def ended(self) -> None:
        """See `Fabric`."""
        import trio

        await trio.sleep_forever()

    async def read_device(self) -> Device:
        """See `Fabric`."""
        return await self._wireguard.read()

    async def observe(self) -> Seen:
        """See `Fabric`."""
        return replace(self._seen, peers=(await self._wireguard.read()).peers)

    async def apply(self, changes: Iterable[Change]) -> None:
        """See `Fabric`."""
        for change in changes:
            self.done.append(change)
            if isinstance(change, SetPeers):
                await self._wireguard.change_peers(change.changes)
            else:
                self._seen = _after(self._seen, change)

    async def remove(self) -> None:
        """See `Fabric`."""
        self._seen, self._wireguard = Seen(), WireGuardTwin()


def _after(seen: Seen, change: SetPolicy | ChangePolicy | SetTap | SetRoute) -> Seen:
    match change:
        case SetPolicy(policy):
            return replace(seen, policy=policy)
        case ChangePolicy(added, removed):
            # As the kernel has it: what is not there cannot go, and nothing is there twice.
            assert seen.policy is not None
            assert removed <= seen.policy
            assert not added & seen.policy
            return replace(seen, policy=seen.policy - removed | added)
        case SetTap(tap, is_wanted=True):
            return replace(seen, taps=seen.taps | {tap})
        case SetTap(tap):
            # Routes go with their interface.
            return replace(seen, taps=seen.taps - {tap}, routes=frozenset(route for route in seen.routes if route[0] != tap))
        case SetRoute(route, is_wanted=True):
            assert route[0] in seen.taps
            return replace(seen, routes=frozenset(other for other in seen.routes if other[1] != route[1]) | {route})
        case SetRoute(route):
            return replace(seen, routes=seen.routes - {route})
