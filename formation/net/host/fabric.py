"""Implements `Fabric` with a network namespace that holds the WireGuard device, a tap per VM and the firewall.

Rules: (1) the host's own network is untouched, except for WireGuard's UDP port; (2) taps are persistent, and the hypervisor
receives an open descriptor; (3) every tap has the same MAC and gateway addresses, so a migrated guest keeps its next hop;
(4) without WireGuard everything else is still set up, so that the VMs of this node reach each other.

A VM's packets are filtered and then routed, to a local tap or into the tunnel. Nothing is bridged, so ARP and neighbour
discovery affect only the sender's own tap.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface, ip_network
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.ids import NetworkId
from formation.net.config.bandwidth import write_rates
from formation.net.config.firewall import TAP_PREFIX
from formation.net.config.ipam import (
    GATEWAY_IPV4,
    GATEWAY_IPV6,
    GATEWAY_MAC,
    NAME_SERVER_IPV4,
    name_server_address,
    node_address,
    node_prefix,
    vm_prefix,
)
from formation.net.config.plan import (
    MTU,
    Change,
    ChangePolicy,
    ObservedMesh,
    Route,
    SetAddress,
    SetPeers,
    SetPolicy,
    SetRange,
    SetRoute,
    SetTap,
)
from formation.net.config.visitor_rules import REPLY_MARK
from formation.net.host.cleanup import claim_end, remove_end, unused_ends
from formation.net.host.nftables import PacketFilter, run_commands
from formation.net.linux.namespace import NETNS_DIRECTORY, open_tap, remove_namespace, write_setting
from formation.net.linux.netlink import KernelError, Link, Netlink
from formation.net.wireguard.device import Device, NoWireGuardError, WireGuard
from formation.net.wireguard.kernel import WireGuardKernel
from formation.net.wireguard.userspace import WireGuardGo, find_program

LOOPBACK_INDEX = 1
"""The same in every network namespace."""
# Unlike a tap, a veth drops what exceeds its MTU, such as the LAN's frames. The containers' routes have the mesh's limit.
_PAIR_MTU = 1500
# The route of replies to forwarded visitors, where QUIC exceeds the mesh's MTU. With WireGuard's 80 bytes, they fit Ethernet.
_REPLY_TABLE, _REPLY_MTU = 202, 1420
_GUEST_INTERFACE = "eth1"
_FIXED_ADDRESSES = (IPv4Address("127.0.0.1"), NAME_SERVER_IPV4)
# Forward packets, and ignore router advertisements, redirects and source routes. A new namespace inherits the host's IPv4
# settings, so none can be left at its default. The DNS server may bind before its addresses are assigned.
_SETTINGS = {
    "ipv6/ip_nonlocal_bind": "1",
    "ipv6/conf/all/forwarding": "1",
    "ipv6/conf/default/accept_ra": "0",
    "ipv4/ip_nonlocal_bind": "1",
    "ipv4/ip_forward": "1",
    **{
        name.format(scope): "0"
        for scope in ("all", "default")
        for name in (
            "ipv6/conf/{}/accept_redirects",
            *("ipv4/conf/{}/accept_redirects", "ipv4/conf/{}/send_redirects", "ipv4/conf/{}/accept_source_route"),
            *("ipv4/conf/{}/rp_filter", "ipv4/conf/{}/proxy_arp", "ipv4/conf/{}/arp_ignore", "ipv4/conf/{}/arp_filter"),
            # wg-quick sets this on the host. A tap's reverse path filter would then follow the firewall's marks.
            "ipv4/conf/{}/src_valid_mark",
        )
    },
}
# ARP bypasses the firewall. A tap answers only for the gateway, and only to its VM's address, so that a guest cannot fill the
# neighbour table, which all namespaces share. Its own requests always name the gateway.
_TAP_SETTINGS = {"rp_filter": "1", "arp_ignore": "1", "arp_announce": "2", "src_valid_mark": "0"}


async def choose_tunnels(program: WireGuardGo, kernel: WireGuardKernel) -> WireGuard:
    """Prefer the kernel's WireGuard, but keep a running wireguard-go, because switching would break all tunnels.

    Raises:
      NoWireGuardError: neither is available.
    """
    if await program.is_running():
        return program
    try:
        await kernel.start()
    except KernelError as exc:
        if exc.number != errno.EOPNOTSUPP:
            raise
        await trio.to_thread.run_sync(find_program)
        return program
    return kernel


class HostFabric:
    """Implements `Fabric`.

    Args:
      name: the name of the namespace and the WireGuard interface; unique on this machine, at most 15 characters.
      secret: the tunnel's Curve25519 private key.
      port: WireGuard's UDP port.
      vm_mbit: each VM's bandwidth limit per direction in Mbit/s; 0 means unlimited.
      namespace: the namespace's path, if it is not derived from `name`.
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
        self.namespace = namespace or NETNS_DIRECTORY / name
        self._name = name
        self._address = node_address(network_id, node_id)
        self._prefixes = (vm_prefix(network_id), node_prefix(network_id))
        self._name_server = name_server_address(network_id)
        self._secret = secret
        self._port = port
        self._vm_mbit = vm_mbit
        self._wireguard: WireGuard | None = None
        self.tunnel_error: HostError | None = None
        self._is_prepared = False
        self._filter = PacketFilter(self.namespace, tunnel=name)
        self._hold_fd = -1

    async def start(self) -> None:
        """Implements `Fabric`."""
        await self._claim()
        await trio.to_thread.run_sync(self._write_settings)
        with Netlink(self.namespace) as inside:
            if not (loopback := await _find(inside, "lo")).is_up:
                await inside.raise_link(loopback.index, mtu=loopback.mtu)
            for address in (IPv6Interface(self._name_server), IPv4Interface(NAME_SERVER_IPV4), IPv6Interface(self._address)):
                await inside.add_address(loopback.index, address)
            if not self._is_prepared:
                await self._prepare(inside)
            if self._wireguard is not None:
                await self._start_tunnels(inside, self._wireguard)

    async def _prepare(self, inside: Netlink) -> None:
        """Choose the WireGuard device, and update what an earlier run or version has left in the namespace."""
        await trio.to_thread.run_sync(partial(run_commands, write_rates(self._vm_mbit), namespace=self.namespace))
        taps = [link for name, link in (await inside.links()).items() if name.startswith(TAP_PREFIX)]
        for tap in taps:
            await self._configure_tap(inside, tap)
        # The node advertises a tunnel only when it starts, so it does not look for WireGuard again.
        if self.tunnel_error is None:
            try:
                self._wireguard = self._wireguard or await self._choose()
            except NoWireGuardError as exc:
                # If taps or rules do not work either, fail now, so that the node runs its VMs without the mesh.
                if not taps:
                    with open_tap(self.namespace, "probe"):
                        await self._filter.write(frozenset())
                reason = f"the kernel has no WireGuard, and {exc.message}"
                self.tunnel_error = HostError(reason, hint=f"{exc.hint}, then restart the node")
        self._is_prepared = True

    async def _start_tunnels(self, inside: Netlink, wireguard: WireGuard) -> None:
        await wireguard.start()
        link = await _find(inside, self._name)
        if not link.is_up or link.mtu != MTU:
            await inside.raise_link(link.index, mtu=MTU)
        # WireGuard listens only once its interface is up.
        await wireguard.set_own(self._secret, self._port)
        routes = {to for index, to in await inside.routes() if index == link.index}
        if not routes.issuperset(self._prefixes):
            # This makes the address the default source of packets that enter the tunnel.
            await inside.add_address(link.index, IPv6Interface(self._address))
            for prefix in self._prefixes:
                await inside.add_route(link.index, prefix)
        await inside.add_route(link.index, IPv4Network("0.0.0.0/0"), table=_REPLY_TABLE, mtu=_REPLY_MTU)
        await inside.add_rule(4, mark=REPLY_MARK, table=_REPLY_TABLE)

    def use_key(self, secret: bytes) -> None:
        """Implements `Fabric`."""
        self._secret = secret

    async def _choose(self) -> WireGuard:
        return await choose_tunnels(WireGuardGo(self._name, self.namespace), WireGuardKernel(self._name, self.namespace))

    def _device(self) -> WireGuard:
        if self._wireguard is None:
            raise HostError(
                "the WireGuard device no longer exists", hint="the node recreates it automatically; try again shortly"
            )
        return self._wireguard

    def _write_settings(self) -> None:
        for name, value in _SETTINGS.items():
            write_setting(self.namespace, f"/proc/sys/net/{name}", value)

    async def _claim(self) -> None:
        """Create the namespace if necessary, and mark it as used by this node."""
        if self._hold_fd < 0:
            await trio.to_thread.run_sync(self._make_namespace)

    def _make_namespace(self) -> None:
        self._hold_fd = claim_end(self._name)
        for end in unused_ends():
            remove_end(end.name)

    async def ended(self) -> None:
        """Implements `Fabric`."""
        if self._wireguard is None:
            await trio.sleep_forever()
        await self._wireguard.ended()

    async def read_device(self) -> Device:
        """Implements `Fabric`."""
        return await self._device().read() if self.tunnel_error is None else Device()

    async def observe(self) -> ObservedMesh:
        """Implements `Fabric`."""
        device = await self.read_device()
        with Netlink(self.namespace) as inside:
            links, routes, addresses = await inside.links(), await inside.routes(), await inside.ipv4_addresses()
        taps = {link.index: name for name, link in links.items() if name.startswith(TAP_PREFIX) and link.is_up}
        tunnel_index = links[self._name].index if self._name in links else None
        return ObservedMesh(
            peers=device.peers,
            taps=frozenset(taps.values()),
            routes=frozenset(
                (taps[index], to.network_address) for index, to in routes if index in taps and to.num_addresses == 1
            ),
            policy=await self._filter.policy(),
            addresses=frozenset(ip for index, ip in addresses if index == LOOPBACK_INDEX and ip not in _FIXED_ADDRESSES),
            ranges=frozenset(to for index, to in routes if index == tunnel_index and isinstance(to, IPv4Network)),
        )

    async def apply(self, changes: Iterable[Change]) -> None:
        """Implements `Fabric`."""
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
                    case SetAddress(address):
                        await (inside.add_address if change.is_wanted else inside.remove_address)(
                            LOOPBACK_INDEX, IPv4Interface(address)
                        )
                    case SetRange(prefix):
                        tunnel = await _find(inside, self._name)
                        await (inside.add_route if change.is_wanted else inside.remove_route)(tunnel.index, prefix)
                    case SetPeers(peers):
                        await self._device().change_peers(peers)

    async def _make_tap(self, inside: Netlink, tap: str) -> None:
        with open_tap(self.namespace, tap, stays=True):
            pass
        await self._raise_tap(inside, tap, mtu=MTU)

    async def plug(self, tap: str, namespace: Path | None, *, mac: str) -> None:
        """Implements `Fabric`."""
        with Netlink(self.namespace) as inside:
            if namespace is None:
                # The kernel removes a pair only some time after its app has ended.
                if (link := await inside.link(tap)) is not None and link.mtu == _PAIR_MTU:
                    await inside.remove_link(tap)
                return
            await inside.remove_link(tap)
            await inside.add_pair(tap, peer=_GUEST_INTERFACE, namespace=namespace)
            with Netlink(namespace) as guest:
                await guest.set_mac((await _find(guest, _GUEST_INTERFACE)).index, bytes.fromhex(mac.replace(":", "")))
            await self._raise_tap(inside, tap, mtu=_PAIR_MTU)

    async def _raise_tap(self, inside: Netlink, tap: str, *, mtu: int) -> None:
        link = await _find(inside, tap)
        await inside.set_mac(link.index, GATEWAY_MAC)
        await self._configure_tap(inside, link)
        # Bring the tap up last, because `observe` counts only taps that are up.
        await inside.raise_link(link.index, mtu=mtu)

    async def _configure_tap(self, inside: Netlink, tap: Link) -> None:
        for name, value in _TAP_SETTINGS.items():
            write_setting(self.namespace, f"/proc/sys/net/ipv4/conf/{tap.name}/{name}", value)
        for address in (GATEWAY_IPV6, IPv4Interface(GATEWAY_IPV4)):
            await inside.add_address(tap.index, address)

    def let_go(self) -> None:
        """Release the namespace without removing it. Idempotent."""
        self._filter.close()
        self._is_prepared = False
        if self._hold_fd >= 0:
            os.close(self._hold_fd)
            self._hold_fd = -1

    async def remove(self) -> None:
        """Implements `Fabric`."""
        self.let_go()
        if self._wireguard is not None:
            await self._wireguard.stop()
        await trio.to_thread.run_sync(remove_namespace, self._name)


async def _find(inside: Netlink, name: str) -> Link:
    link = await inside.link(name)
    if link is None:
        raise HostError(f"interface {name} no longer exists", hint="the node recreates it automatically; try again shortly")
    return link


async def _set_route(inside: Netlink, route: Route, *, is_wanted: bool) -> None:
    tap, address = route
    link = await _find(inside, tap)
    await (inside.add_route if is_wanted else inside.remove_route)(link.index, ip_network(address))
