"""Who may talk to whom on one node, as elements of the kernel's sets, and the rules that look there. Pure.

Rules: (1) what is not allowed is dropped; what is allowed is `access`'s to say; (2) a VM sends from its own address only, and
a node for its own VMs only (the tunnels see to that); (3) nothing on the mesh reaches the machine: its namespace has no way
out, and what is for the node's own address is answered to pings alone, and to its VMs and devices that ask for a name; (4) what
comes out of one tunnel goes into another only from or to a device of this node's.

Theory of operation. VMs that may reach the same have one number, their group's; a packet is marked with its sender's. Where two
groups are open to each other with all ports, as within a network, mark and destination stand together in `whole`. Else a packet
passes if its sender may reach that port, or if it answers one who may: of TCP the packet itself tells, for it is no first one;
of UDP it is remembered for a while who asked whom. Each packet is judged by what holds now, so who loses a right is cut off
with the next one; no connection need be known from its beginning, so a VM that moves keeps its own. Both ends look, each with
the state that it has.

The rules never change; what changes are elements, in one transaction with all that a change of the state means, so no packet
meets half of it. Numbers are made of what the group is, so that they stay as they are when others come and go.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b

from formation.core.spec import VmRecord
from formation.core.vm_networks import Port
from formation.net.access import EVERYTHING, NOTHING, Access, Group, Networks

TABLE = "formation"
TAP_PREFIX = "vm"
# What an interface's name may have, without the end.
_INTERFACE_NAME_LENGTH_MAX = 15
# 0 is nobody's: a packet whose sender is in no group has it.
_NUMBER_COUNT = (1 << 32) - 1
# UDP between networks: how long an answer may take, as the kernel's own connection tracking has it; and how many such questions
# a node remembers, of which one VM may make this many new ones a second: an eighth of all, so that a flood is its own affair.
ASKED_S = 30
ASKED_COUNT_MAX = 1 << 18
ASKED_RATE = 1000
DNS_PORT = 53

Element = tuple[str, str, str]
"""(set or map, key, value; empty in a set), as nft(8) writes them."""
Policy = frozenset[Element]
"""What holds on one node."""


def tap_of(vm_id: str) -> str:
    """The name of a VM's interface: 65 bits of its id, which are enough for the VMs of one machine."""
    return (TAP_PREFIX + vm_id.partition("-")[2])[:_INTERFACE_NAME_LENGTH_MAX]


def make_policy(
    vms: Iterable[VmRecord],
    *,
    here: Set[str],
    networks: Networks,
    address: Callable[[str], str],
    devices: Set[str] = frozenset(),
) -> tuple[Policy, frozenset[str]]:
    """What holds on a node.

    Args:
      vms: all of those accounts whose VMs may reach one that is here, or be reached by it.
      here: ids of the VMs that have an interface on this node, those included that the state does not know.
      address: of a VM, by its id.
      devices: ids of those in `vms` that are reached through a tunnel of their own, by way of this node.

    Returns:
      The policy, and ids of the VMs that may have to do with one that is here.
    """
    elements = {("sources", f'"{tap_of(vm_id)}" . {address(vm_id)}', "") for vm_id in here}
    elements |= {("laptops", address(vm_id), "") for vm_id in devices}
    here |= devices
    near: set[_Members] = set()
    members = _gather(vms, here, networks)
    members_here = [each for each in members if each.is_here]
    for target in members:
        for source in members if target.is_here else members_here:
            for exposed, vm_ids in target.by_exposed.items():
                access = networks.access(source.group, target.group, exposed)
                if access == NOTHING:
                    continue
                near |= {source, target}
                is_whole = access == EVERYTHING and _is_open(target, source, networks)
                for vm_id in vm_ids if source.is_here else here & set(vm_ids):
                    elements |= _elements(f"0x{source.number:08x} . {address(vm_id)}", access, is_whole=is_whole)
    numbers = {vm_id: each.number for each in near for vm_ids in each.by_exposed.values() for vm_id in vm_ids}
    elements |= {("groups", address(vm_id), f"0x{number:08x}") for vm_id, number in numbers.items()}
    return frozenset(elements), frozenset(numbers)


@dataclass(slots=True, kw_only=True, eq=False)
class _Members:
    """A group, its number, and who is in it."""

    group: Group
    number: int
    is_here: bool = False
    """Whether one of them has an interface on this node."""
    by_exposed: dict[frozenset[Port], list[str]] = field(default_factory=lambda: defaultdict(list))
    """Ids of the VMs, by the ports that their images expose."""


def _gather(vms: Iterable[VmRecord], here: Collection[str], networks: Networks) -> list[_Members]:
    grouped = [(vm, networks.group_of(vm)) for vm in vms]
    found = {group: _Members(group=group, number=number) for group, number in _number({each for _, each in grouped}).items()}
    for vm, group in grouped:
        members = found[group]
        members.by_exposed[_ports(vm.spec.expose)].append(vm.vm_id)
        members.is_here |= vm.vm_id in here
    return list(found.values())


def _is_open(source: _Members, target: _Members, networks: Networks) -> bool:
    """Whether the one may reach all ports of all VMs of the other."""
    return all(networks.access(source.group, target.group, exposed) == EVERYTHING for exposed in target.by_exposed)


def _elements(way: str, access: Access, *, is_whole: bool) -> set[Element]:
    """What stands for a way, which is a sender's mark and where it may send to."""
    if is_whole:
        return {("whole", way, "")}
    name = "closed" if access.is_rest_open else "opened"
    ports = {(name, f"{way} . {port.transport} . {port.number}", "") for port in access.ports}
    return ports | {("rest", way, "")} if access.is_rest_open else ports


@lru_cache(maxsize=1024)
def _ports(exposed: tuple[tuple[int, str], ...]) -> frozenset[Port]:
    return frozenset(Port(*each) for each in exposed)


def _number(groups: Iterable[Group]) -> Mapping[Group, int]:
    """A number for each, which nobody else has; it seldom depends on the others."""
    taken: dict[int, Group] = {}
    for name, group in sorted((repr(group), group) for group in groups):
        number = int.from_bytes(blake2b(name.encode(), digest_size=8).digest()) % _NUMBER_COUNT
        while number + 1 in taken:
            number = (number + 1) % _NUMBER_COUNT
        taken[number + 1] = group
    return {group: number for number, group in taken.items()}


def in_parts(policy: Policy, count_max: int) -> list[Policy]:
    """One or more, to be added in this order: nothing passes of a sender that has no group, so the groups come last."""
    ordered = sorted(policy, key=lambda element: element[0] == "groups")
    return [frozenset(ordered[at : at + count_max]) for at in range(0, max(len(ordered), 1), count_max)]


def write_changes(added: Iterable[Element], removed: Iterable[Element]) -> str:
    """Changes of elements as commands of nft(8), to be run at once."""
    lines = [
        f"{verb} element inet {TABLE} {name} {{ {', '.join(words)} }}"
        for verb, elements in (("delete", removed), ("add", added))
        for name, words in _by_set(elements, with_values=verb == "add").items()
    ]
    return "\n".join(lines)


def write_table(policy: Policy, *, tunnel: str) -> str:
    """The whole table in place of whatever is there, as commands of nft(8), to be run at once.

    Args:
      tunnel: the interface that leads to other nodes.
    """
    return f"""
table inet {TABLE} {{
}}
delete table inet {TABLE}
table inet {TABLE} {{
  map groups {{
    type ipv6_addr : mark
  }}
  set whole {{
    type mark . ipv6_addr
  }}
  set rest {{
    type mark . ipv6_addr
  }}
  set opened {{
    type mark . ipv6_addr . inet_proto . inet_service
  }}
  set closed {{
    type mark . ipv6_addr . inet_proto . inet_service
  }}
  set sources {{
    type ifname . ipv6_addr
  }}
  # Devices; that word is nft's own.
  set laptops {{
    type ipv6_addr
  }}
  set asked {{
    type ipv6_addr . inet_service . ipv6_addr . inet_service
    size {ASKED_COUNT_MAX}
    flags dynamic, timeout
    timeout {ASKED_S}s
  }}
  set asking {{
    type ipv6_addr
    size {ASKED_COUNT_MAX}
    flags dynamic, timeout
    timeout {ASKED_S}s
  }}
  chain from_vm {{
    meta nfproto != ipv6 drop
    ip6 saddr fe80::/10 icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} return
    iifname . ip6 saddr @sources return
    drop
  }}
  chain arriving {{
    type filter hook prerouting priority raw
    iifname "{TAP_PREFIX}*" jump from_vm
    meta mark set 0
    meta mark set ip6 saddr map @groups
    notrack
  }}
  chain through {{
    type filter hook forward priority filter; policy drop
    iifname "{tunnel}" oifname "{tunnel}" ip6 saddr != @laptops ip6 daddr != @laptops drop
    meta mark . ip6 daddr @whole accept
    # Never so; but who asks has packets put together that came in pieces, and only the first piece has ports.
    ct state invalid drop
    jump questions
    jump answers
  }}
  chain questions {{
    meta mark . ip6 daddr . meta l4proto . th dport @opened goto question
    meta mark . ip6 daddr . meta l4proto . th dport @closed return
    meta mark . ip6 daddr @rest goto question
  }}
  chain question {{
    meta l4proto != udp accept
    ip6 saddr . udp sport . ip6 daddr . udp dport != @asked jump new_question
    update @asked {{ ip6 saddr . udp sport . ip6 daddr . udp dport }}
    accept
  }}
  chain new_question {{
    update @asking {{ ip6 saddr limit rate over {ASKED_RATE}/second burst {ASKED_RATE} packets }} drop
  }}
  chain answers {{
    meta l4proto != {{ tcp, udp, icmpv6 }} drop
    tcp flags & (syn | ack) == syn drop
    icmpv6 type != {{ echo-reply, destination-unreachable, packet-too-big, time-exceeded }} drop
    meta l4proto udp ip6 daddr . udp dport . ip6 saddr . udp sport != @asked drop
    meta mark set 0
    meta mark set ip6 daddr map @groups
    meta mark . ip6 saddr . meta l4proto . th sport @opened accept
    meta mark . ip6 saddr . meta l4proto . th sport @closed drop
    meta mark . ip6 saddr @rest accept
  }}
  chain to_node {{
    type filter hook input priority filter; policy drop
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, echo-request, echo-reply, destination-unreachable }} accept
    iifname "lo" accept
    iifname "{TAP_PREFIX}*" meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
    ip6 saddr @laptops meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
  }}
}}
{write_changes(policy, ())}
"""


def _by_set(elements: Iterable[Element], *, with_values: bool) -> Mapping[str, list[str]]:
    found: dict[str, list[str]] = defaultdict(list)
    for name, key, value in sorted(elements):
        found[name].append(f"{key} : {value}" if value and with_values else key)
    return found
