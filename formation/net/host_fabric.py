"""The mesh on this machine: a network namespace of its own with the end of the tunnels, an interface for each VM, and the
rules.

Rules: (1) nothing here touches the machine's own network; all that is left there is the UDP port that peers send to; (2) a VM's
interface is `persist`ent: it waits for the VM's process, which is given it open; (3) each has the same MAC address
and `GATEWAY` on this side, so that a guest that moves finds its next hop where it was.

Theory of operation. Packets of a VM come out of its interface, are checked against the rules, and are routed: to another VM's
interface here, or into the tunnel, which knows the peer for each address. Nothing bridges, so nothing below IP can be forged.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from ipaddress import IPv6Address, IPv6Interface, IPv6Network
from pathlib import Path
from typing import Protocol

import trio

from formation.core.errors import HostError
from formation.core.ids import NetworkId
from formation.net.ipam import name_server_address, node_address, node_prefix, vm_prefix
from formation.net.mesh import MTU, Change, ChangePolicy, Route, Seen, SetPeers, SetPolicy, SetRoute, SetTap
from formation.net.namespace import FOLDER, open_tap, remove_namespace, write_setting
from formation.net.netlink import KernelError, Link, Netlink
from formation.net.nftables import PacketFilter, run_commands
from formation.net.policy import TAP_PREFIX
from formation.net.rate import write_rates
from formation.net.remains import claim_end, remove_end, unused_ends
from formation.net.wireguard import Device, WireGuard
from formation.net.wireguard_go import WireGuardGo
from formation.net.wireguard_kernel import WireGuardKernel

GATEWAY = IPv6Interface("fe80::1/64")
"""A guest's next hop, on each VM's interface."""
_GATEWAY_MAC = bytes.fromhex("020000000001")
# Packets are passed on; nobody's word is taken for a route or an address.
_SETTINGS = {"all/forwarding": "1", "default/accept_ra": "0", "default/accept_redirects": "0", "all/accept_redirects": "0"}


class Tunnels(WireGuard, Protocol):
    """A device that is made and removed."""

    async def start(self) -> None:
        """Have it in its place. Idempotent."""

    async def stop(self) -> None:
        """Remove it. Idempotent."""

    async def ended(self) -> None:
        """Until it needs `start` again."""


async def choose_tunnels(program: WireGuardGo, kernel: WireGuardKernel) -> Tunnels:
    """The kernel's, where it has one; whatever runs stays, for a change would cut all tunnels."""
    if await program.is_running():
        return program
    try:
        await kernel.start()
    except KernelError as exc:
        if exc.number != errno.EOPNOTSUPP:
            raise
        return program
    return kernel


class HostFabric:
    """See `Fabric`.

    Args:
      name: of the namespace and of the tunnels' interface; unique on this machine, 15 letters at most.
      secret: of the tunnel, Curve25519.
      port: UDP, where peers send to.
      vm_mbit: what each VM may send and receive, in Mbit/s; 0: what it can.
      namespace: its place, where that is not by its name.
    """

    def __init__(
        self,
        name: str,
        *,
        network_id: NetworkId,
        node_id: str,
        secret: bytes,
        port: int,
        vm_mbit: int = 0,
        namespace: Path | None = None,
    ) -> None:
        self.namespace = namespace or FOLDER / name
        self._name = name
        self._address = node_address(network_id, node_id)
        self._prefixes = (vm_prefix(network_id), node_prefix(network_id))
        self._name_server = name_server_address(network_id)
        self._secret = secret
        self._port = port
        self._vm_mbit = vm_mbit
        self._wireguard: Tunnels | None = None
        self._filter = PacketFilter(self.namespace, tunnel=name)
        self._hold_fd = -1

    async def start(self) -> None:
        """See `Fabric`."""
        await self._claim()
        await trio.to_thread.run_sync(self._write_settings)
        wireguard = self._wireguard = self._wireguard or await self._choose()
        await wireguard.start()
        with Netlink(self.namespace) as inside:
            links = {name: await _find(inside, name) for name in ("lo", self._name)}
            for name in ("lo", self._name):
                if not links[name].is_up or (name == self._name and links[name].mtu != MTU):
                    await inside.raise_link(links[name].index, mtu=MTU if name == self._name else links[name].mtu)
            # It listens only once its interface is up.
            await wireguard.set_own(self._secret, self._port)
            await inside.add_address(links["lo"].index, IPv6Interface((self._name_server, 128)))
            index = links[self._name].index
            routes = {to for device, to in await inside.routes() if device == index}
            if not routes.issuperset(self._prefixes):
                await inside.add_address(index, IPv6Interface((self._address, 128)))
                for prefix in self._prefixes:
                    await inside.add_route(index, prefix)

    def use_key(self, secret: bytes) -> None:
        """See `Fabric`."""
        self._secret = secret

    async def _choose(self) -> Tunnels:
        return await choose_tunnels(WireGuardGo(self._name, self.namespace), WireGuardKernel(self._name, self.namespace))

    def _device(self) -> Tunnels:
        if self._wireguard is None:
            raise HostError("the tunnels are gone", hint="they are made again in a moment")
        return self._wireguard

    def _write_settings(self) -> None:
        # Its name server may begin before the addresses are there.
        write_setting(self.namespace, "/proc/sys/net/ipv6/ip_nonlocal_bind", "1")
        for name, value in _SETTINGS.items():
            write_setting(self.namespace, f"/proc/sys/net/ipv6/conf/{name}", value)

    async def _claim(self) -> None:
        """Have the namespace there, as this node's."""
        if self._hold_fd < 0:
            await trio.to_thread.run_sync(self._make_namespace)

    def _make_namespace(self) -> None:
        self._hold_fd = claim_end(self._name)
        for end in unused_ends():
            remove_end(end.name)
        # An earlier life of the node may have had other ones.
        run_commands(write_rates(self._vm_mbit), namespace=self.namespace)

    async def ended(self) -> None:
        """See `Fabric`."""
        if self._wireguard is not None:
            await self._wireguard.ended()

    async def read_device(self) -> Device:
        """See `Fabric`."""
        return await self._device().read()

    async def observe(self) -> Seen:
        """See `Fabric`."""
        device = await self._device().read()
        with Netlink(self.namespace) as inside:
            taps = {
                link.index: name for name, link in (await inside.links()).items() if name.startswith(TAP_PREFIX) and link.is_up
            }
            routes = await inside.routes()
        return Seen(
            peers=device.peers,
            taps=frozenset(taps.values()),
            routes=frozenset(
                (taps[index], to.network_address) for index, to in routes if index in taps and to.prefixlen == 128
            ),
            policy=await self._filter.policy(),
        )

    async def apply(self, changes: Iterable[Change]) -> None:
        """See `Fabric`."""
        with Netlink(self.namespace) as inside:
            for change in changes:
                match change:
                    case SetPolicy(policy):
                        await self._filter.write(policy)
                    case ChangePolicy(added, removed):
                        await self._filter.change(added=added, removed=removed)
                    case SetTap(tap, is_wanted=True):
                        await self._make_tap(inside, tap)
                    case SetTap(tap):
                        await inside.remove_link(tap)
                    case SetRoute(route):
                        await _set_route(inside, route, is_wanted=change.is_wanted)
                    case SetPeers(peers):
                        await self._device().change_peers(peers)

    async def _make_tap(self, inside: Netlink, tap: str) -> None:
        with open_tap(self.namespace, tap, stays=True):
            pass
        link = await _find(inside, tap)
        await inside.set_mac(link.index, _GATEWAY_MAC)
        await inside.add_address(link.index, GATEWAY)
        # Last, for only then it counts as made.
        await inside.raise_link(link.index, mtu=MTU)

    def let_go(self) -> None:
        """No longer use it, but leave it as it is. Idempotent."""
        self._filter.close()
        if self._hold_fd >= 0:
            os.close(self._hold_fd)
            self._hold_fd = -1

    async def remove(self) -> None:
        """See `Fabric`."""
        self.let_go()
        if self._wireguard is not None:
            await self._wireguard.stop()
        await trio.to_thread.run_sync(remove_namespace, self._name)


async def _find(inside: Netlink, name: str) -> Link:
    link = await inside.link(name)
    if link is None:
        raise HostError(f"the interface {name} is gone", hint="it is made again in a moment")
    return link


async def _set_route(inside: Netlink, route: Route, *, is_wanted: bool) -> None:
    tap, address = route
    link = await _find(inside, tap)
    to = IPv6Network((IPv6Address(address), 128))
    await (inside.add_route if is_wanted else inside.remove_route)(link.index, to)
