"""Installs the kernel path of published ports: a veth pair to the mesh namespace, and the rules of `port_rules`.

Rules: (1) everything outlives this process, and exists only while a running guest publishes a port; (2) the host's rules are
added last and removed first, so a port falls back to the hypervisor's listener instead of becoming unreachable; (3) foreign
changes to nftables cause a rewrite only if our rules are gone, or nodes on one machine would trigger each other forever.

Sources: Linux, net/ipv4/netfilter/nf_dup_ipv4.c and include/uapi/linux/{netfilter/nf_tables,fib_rules,veth}.h.
"""

from __future__ import annotations

import contextlib
import os
import struct
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from itertools import islice
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.linux.interfaces import running_names
from formation.core.linux.syscalls import OwnedFd
from formation.core.spec import PortMap
from formation.net.config.firewall import TAP_PREFIX
from formation.net.config.port_rules import (
    MESH_TABLE,
    ROUTE_MARK,
    STANDBY_PROBE,
    UPLINK,
    Connection,
    Publication,
    clear_host_rules,
    clear_mesh_rules,
    host_table_of,
    write_host_rules,
    write_mesh_rules,
)
from formation.net.host.nftables import run_commands
from formation.net.linux.namespace import within, write_setting
from formation.net.linux.netlink import DUMP, Netlink, attribute, attributes_in, nested

# Connections that can stay with the hypervisor's listener when their port moves to the kernel path; the listener's backlog.
EXEMPT_COUNT_MAX = 4096

_HERE = Path("/proc/thread-self/ns/net")
_LINK_PREFIX = "fp"
_NAME_LENGTH_MAX = 15
# Both ends have this address and no ARP, so a frame that one end addresses to itself is accepted by the other.
_MAC = bytes.fromhex("020000000002")
# The most that a tap allows, so that no packet of a client is too large.
_MTU = 65_521
_ROUTE_TABLE = 200
_MESH_SETTINGS = {
    f"ipv4/conf/{UPLINK}/rp_filter": "0",
    f"ipv4/conf/{UPLINK}/forwarding": "1",
    # The guest validates checksums and sequence numbers itself.
    "netfilter/nf_conntrack_checksum": "0",
    "netfilter/nf_conntrack_tcp_be_liberal": "1",
    # With the default of 120 s, 2,000 short connections per second would fill the table.
    "netfilter/nf_conntrack_tcp_timeout_time_wait": "10",
}
_NEW_LINK, _CREATE = 16, 0x400
_NO_ARP = 0x80
_NETFILTER = 12
# NFNL_SUBSYS_NFTABLES with NFT_MSG_GETCHAIN, NFT_MSG_GETRULE and NFT_MSG_GETGEN.
_GET_CHAINS, _GET_RULES, _GET_GENERATION = (10 << 8 | kind for kind in (4, 7, 16))
_NF_HEADER = bytes(4)
# NFPROTO_INET, NFPROTO_IPV4 and NFPROTO_IPV6.
_FAMILIES = {"inet": 1, "ip": 2, "ip6": 10}
_OUTPUT_HOOK, _DROP = (3).to_bytes(4), bytes(4)
_TIME_WAIT, _LISTEN = "06", "0A"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFirewall:
    """What the kernel path needs to know about the host's nftables chains."""

    tables: frozenset[str]
    has_nat: bool
    blocks_output: bool
    """An output chain drops by default. It would drop the copies that `dup` makes, because they are untracked."""


class KernelPorts:
    """The kernel path of one node. Requires root.

    Args:
      namespace: the node's mesh namespace.
    """

    def __init__(self, namespace: Path) -> None:
        self._namespace = namespace
        self._table = host_table_of(namespace.name)
        self._link = _link_of(namespace.name)
        self._is_clear = False
        self._can_stand_by: bool | None = None
        self._written: dict[Path, str] = {}
        """The rules that this process last wrote, by namespace."""
        self._diverted_tcp: set[int] | None = None
        """The ports that may have connections on the path; None if an earlier process has written its rules."""
        self._applied: tuple[Publication, list[bytes]] | None = None
        """The last publication, with the generations of both rule sets; None if it must be checked again."""

    def running_taps(self) -> frozenset[str]:
        """Return the taps that a hypervisor has open."""
        with within(self._namespace):
            return frozenset(running_names(TAP_PREFIX))

    async def can_stand_by(self) -> bool:
        """Return whether the kernel has `nft_socket`, without which it would reject all rules along with the standby ports."""
        if self._can_stand_by is None:
            try:
                await trio.to_thread.run_sync(lambda: run_commands(STANDBY_PROBE, namespace=self._namespace))
            except HostError:
                self._can_stand_by = False
            else:
                self._can_stand_by = True
        return self._can_stand_by

    async def apply(self, wanted: Publication) -> None:
        """Install or repair the path. If nothing has changed, this costs three netlink requests.

        Raises:
          HostError, OSError: the host cannot have the path. Call `remove` then.
        """
        self._is_clear = False
        with Netlink() as host:
            link = await host.link(self._link)
            if link is None or not link.is_up:
                self._written, self._applied = {}, None
                await self._connect(host)
        generations = [await _dump(namespace, _GET_GENERATION) for namespace in (None, self._namespace)]
        # The rest of the response names the requesting process.
        state = (wanted, [dict(attributes_in(body[len(_NF_HEADER) :]))[1] for (body,) in generations])
        if state == self._applied:
            return
        firewall = await read_host_firewall()
        check_host_firewall(firewall)
        if await self._write(self._namespace, MESH_TABLE, write_mesh_rules(wanted)):
            for name, value in _MESH_SETTINGS.items():
                write_setting(self._namespace, f"/proc/sys/net/{name}", value)
        await self._widen_taps(wanted)
        exempt = await self._divert(wanted, firewall)
        self._applied = None if exempt else state

    async def _divert(self, wanted: Publication, firewall: HostFirewall) -> frozenset[Connection]:
        """Write the host's rules, and return the connections that stay with a listener."""
        ports = _tcp_ports(port for guest in wanted.guests for port in guest.ports)
        write = partial(write_host_rules, wanted, table=self._table, link=self._link, has_nat=firewall.has_nat)
        known = self._diverted_tcp if self._table in firewall.tables else set()
        exempt = await trio.to_thread.run_sync(_accepted_connections, ports)
        # A listener goes on accepting connections until the rules are in place, and the guest would reset those.
        if known is not None and (arriving := ports - known):
            await self._write(_HERE, self._table, write(exempt=exempt, arriving=arriving))
            exempt = await trio.to_thread.run_sync(_accepted_connections, ports)
        self._diverted_tcp = ports | _tcp_ports(each.port for guest in wanted.guests for each in guest.standby)
        await self._write(_HERE, self._table, write(exempt=exempt))
        return exempt

    async def remove(self) -> None:
        """Remove the path. Idempotent.

        Raises:
          HostError, OSError: the kernel rejected a change.
        """
        if self._is_clear:
            return
        self._written, self._applied = {}, None
        with Netlink() as host:
            # The rules are never written without the link, and `remove_orphaned_rules` covers a link that was deleted.
            if await host.link(self._link) is not None:
                await trio.to_thread.run_sync(remove_port_rules, self._namespace.name)
                await host.remove_link(self._link)
                await trio.to_thread.run_sync(lambda: run_commands(clear_mesh_rules(), namespace=self._namespace))
        await remove_orphaned_rules()
        self._is_clear = True

    async def _write(self, namespace: Path, table: str, rules: str) -> bool:
        """Write rules unless they are in place, and return whether they were written."""
        if self._written.get(namespace) == rules:
            families = [number for name, number in _FAMILIES.items() if f"table {name} {table} {{" in rules]
            selector = attribute(1, _text(table))
            if all([await _dump(namespace, _GET_RULES, selector, family=family, flags=DUMP) for family in families]):
                return False
        await trio.to_thread.run_sync(lambda: run_commands(rules, namespace=namespace))
        self._written[namespace] = rules
        return True

    async def _widen_taps(self, wanted: Publication) -> None:
        """Let datagrams above the mesh's MTU reach the guests. `dup` forbids fragmenting them, and virtio-net accepts them."""
        with Netlink(self._namespace) as inside:
            for guest in wanted.guests:
                if guest.has_udp and (tap := await inside.link(guest.tap)) is not None:
                    await inside.raise_link(tap.index, mtu=_MTU)

    async def _connect(self, host: Netlink) -> None:
        """Create the veth pair and the namespace's routes to it. The host's end comes up last."""
        await host.remove_link(self._link)
        with OwnedFd(os.open(self._namespace, os.O_RDONLY | os.O_CLOEXEC)) as fd:
            # IFLA_NET_NS_FD; IFLA_LINKINFO with IFLA_INFO_KIND, and IFLA_INFO_DATA with VETH_INFO_PEER.
            peer = _link_message(UPLINK) + attribute(28, _number(fd))
            kind = nested(18, attribute(1, _text("veth")) + nested(2, attribute(1, peer)))
            await host.request(_NEW_LINK, _link_message(self._link) + kind, flags=_CREATE, what="create a veth pair")
        # No link-local address, and no routes from advertisements.
        for name, value in (("addr_gen_mode", "1"), ("accept_ra", "0"), ("disable_ipv6", "0")):
            Path(f"/proc/sys/net/ipv6/conf/{self._link}/{name}").write_text(value)
        with Netlink(self._namespace) as inside:
            inner, outer = await inside.link(UPLINK), await host.link(self._link)
            if inner is None or outer is None:
                raise HostError(f"interface {self._link} no longer exists", hint="the node recreates it automatically")
            await inside.raise_link(inner.index, mtu=_MTU)
            # IPv4 is routed by mark, because a client's address may lie in the mesh's range.
            await inside.add_route(inner.index, IPv4Network("0.0.0.0/0"), table=_ROUTE_TABLE)
            await inside.add_rule(4, mark=ROUTE_MARK, table=_ROUTE_TABLE)
            await inside.add_route(inner.index, IPv6Network("::/0"))
            await host.raise_link(outer.index, mtu=_MTU)


async def read_host_firewall() -> HostFirewall:
    """Inspect the host's nftables chains, which include those of iptables-nft. Raises `HostError` without root."""
    bodies = await _dump(None, _GET_CHAINS, flags=DUMP)
    # NFTA_CHAIN_TABLE is 1, NFTA_CHAIN_HOOK 4, NFTA_CHAIN_POLICY 5 and NFTA_CHAIN_TYPE 7.
    chains = [dict(attributes_in(body[len(_NF_HEADER) :])) for body in bodies if body[0] in _FAMILIES.values()]
    legacy = Path("/proc/thread-self/net/ip_tables_names")
    return HostFirewall(
        tables=frozenset(chain[1].rstrip(b"\0").decode(errors="replace") for chain in chains),
        has_nat=any(chain.get(7) == _text("nat") for chain in chains) or (legacy.exists() and "nat" in legacy.read_text()),
        blocks_output=any(
            chain.get(5) == _DROP and dict(attributes_in(chain.get(4, b""))).get(1) == _OUTPUT_HOOK for chain in chains
        ),
    )


def check_host_firewall(firewall: HostFirewall) -> None:
    """Raise `HostError` if the host's firewall would drop the kernel path's packets."""
    if firewall.blocks_output:
        raise HostError(
            "the host's firewall drops outgoing packets by default", hint="set the policy of its output chains to accept"
        )


def remove_port_rules(name: str) -> None:
    """Remove the host's rules for a mesh namespace. Idempotent. Blocks for a few milliseconds.

    Raises:
      HostError: nftables is unavailable or rejected the change.
    """
    run_commands(clear_host_rules(host_table_of(name)), namespace=_HERE)


async def remove_orphaned_rules() -> None:
    """Remove the host's rules whose veth pair is gone, as after `ip netns delete`. They would still claim their ports."""
    prefix = host_table_of("")
    for name in (table.removeprefix(prefix) for table in (await read_host_firewall()).tables if table.startswith(prefix)):
        with Netlink() as host:
            if name.isalnum() and len(name) <= _NAME_LENGTH_MAX and await host.link(_link_of(name)) is None:
                await trio.to_thread.run_sync(remove_port_rules, name)


def _link_of(name: str) -> str:
    return _LINK_PREFIX + name[len(_LINK_PREFIX) :]


def _tcp_ports(ports: Iterable[PortMap]) -> set[int]:
    return {port.host_port for port in ports if port.transport == "tcp"}


def _accepted_connections(ports: Collection[int]) -> frozenset[Connection]:
    """Return the open connections of the host's own TCP stack on these local ports."""
    with contextlib.suppress(FileNotFoundError), Path("/proc/thread-self/net/tcp").open() as table:
        rows = (line.replace(":", " ").split()[2:6] for line in islice(table, 1, None))
        found = (
            (IPv4Address(int(address, 16).to_bytes(4, sys.byteorder)), int(client_port, 16), int(port, 16))
            for port, address, client_port, state in rows
            if state not in (_TIME_WAIT, _LISTEN) and int(port, 16) in ports
        )
        return frozenset(islice(found, EXEMPT_COUNT_MAX))
    return frozenset()


async def _dump(namespace: Path | None, kind: int, selector: bytes = b"", *, family: int = 0, flags: int = 0) -> list[bytes]:
    with Netlink(namespace, protocol=_NETFILTER) as kernel:
        return await kernel.request(
            kind, bytes([family]) + _NF_HEADER[1:] + selector, flags=flags, what="read the nftables rules"
        )


def _link_message(name: str) -> bytes:
    """Encode struct ifinfomsg with IFLA_IFNAME and IFLA_ADDRESS."""
    return struct.pack("=BxHiII", 0, 0, 0, _NO_ARP, _NO_ARP) + attribute(3, _text(name)) + attribute(1, _MAC)


def _number(value: int) -> bytes:
    return struct.pack("=I", value)


def _text(value: str) -> bytes:
    return value.encode() + b"\0"
