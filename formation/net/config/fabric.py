"""The interface to this machine's part of the mesh: its namespace, tunnels, taps, routes and firewall."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from formation.core.errors import HostError
from formation.net.config.plan import Change, ObservedMesh
from formation.net.wireguard.device import Device


class Fabric(Protocol):
    """One node's end of the mesh; implemented by `HostFabric`."""

    @property
    def namespace(self) -> Path:
        """The network namespace that holds the VMs' interfaces."""

    @property
    def tunnel_error(self) -> HostError | None:
        """Why the started fabric has no WireGuard device and connects only this node's VMs; None if it has one."""

    async def start(self) -> None:
        """Create the base setup, without VMs or peers. Idempotent: it repairs only what is missing.

        Raises:
          HostError: the machine lacks support, or this process lacks permission.
        """

    def use_key(self, secret: bytes) -> None:
        """Set the Curve25519 private key, which takes effect at the next `start`."""

    async def ended(self) -> None:
        """Wait until something fails that only `start` can repair."""

    async def read_device(self) -> Device:
        """Return the state of the WireGuard device.

        Raises:
          HostError: the device does not respond.
        """

    async def observe(self) -> ObservedMesh:
        """Return the observed state.

        Raises:
          HostError: the state cannot be read.
        """

    async def apply(self, changes: Iterable[Change]) -> None:
        """Apply changes in order.

        Raises:
          HostError: a change failed; the earlier ones remain applied.
        """

    async def plug(self, tap: str, namespace: Path | None, *, mac: str) -> None:
        """Replace a tap by a veth pair whose other end is `eth1` in a namespace. None removes such a pair.

        Its routes are lost, so the caller then reconciles.

        Raises:
          HostError: the kernel rejected a change.
        """

    async def remove(self) -> None:
        """Remove everything. Idempotent.

        Raises:
          HostError: this process lacks permission.
        """
