"""nftables rules that carry a container's Ethernet frames between the LAN and its app VM's tap. No I/O.

    LAN <-> the host's interface <-> macvlan in the mesh namespace <-> tap <-> the guest's eth1 <-> macvlan in the container

Rules: (1) the frames are taken before the namespace's IP stack, so the LAN cannot reach the mesh; (2) each arriving frame is
addressed to the container, even a broadcast, so the app VM and its other containers never see it; (3) only untagged frames from
the container's own MAC address leave; (4) behind a closed gate, a container can only get and defend its address.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from formation.core.model.workload.gate import Gate
from formation.net.config.bandwidth import rate_limit
from formation.net.config.firewall import CLIENT_PORTS

TABLE = "formation_lan"
_CLEAR = f"table netdev {TABLE}\ndelete table netdev {TABLE}\n"
_ETHER_TYPES = "ether type { ip, ip6, arp }"
_NEIGHBOURS = "ether type arp return; icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } return"


@dataclass(frozen=True, slots=True, kw_only=True)
class Patch:
    """The connection of a macvlan to a tap."""

    device: str
    tap: str
    mac: str
    gate: Gate


def write_rules(patches: Iterable[Patch], *, mbit: int, may_reject: bool) -> str:
    """Return one transaction that replaces the table.

    Args:
      mbit: the bandwidth of each link per direction; 0 means unlimited.
      may_reject: whether the kernel can answer a blocked packet with a reset.
    """
    if not (chains := "".join(_chains(patch, mbit=mbit, may_reject=may_reject) for patch in patches)):
        return _CLEAR
    return f"{_CLEAR}table netdev {TABLE} {{{chains}\n}}\n"


def _chains(patch: Patch, *, mbit: int, may_reject: bool) -> str:
    device, limit = patch.device, f"{rate_limit(mbit)} drop" if mbit else ""
    return f"""
  chain admit_{device} {{
    {limit}
    {_inbound_gate(patch.gate)}
  }}
  chain release_{device} {{
    {limit}
    {_outbound_gate(patch.gate, may_reject=may_reject)}
  }}
  chain from_{device} {{
    type filter hook ingress device "{device}" priority filter; policy drop
    jump admit_{device}
    {_ETHER_TYPES} ether daddr set {patch.mac} fwd to "{patch.tap}"
  }}
  chain to_{device} {{
    type filter hook ingress device "{patch.tap}" priority filter
    ether saddr != {patch.mac} accept
    jump release_{device}
    {_ETHER_TYPES} fwd to "{device}"
    drop
  }}"""


def _inbound_gate(gate: Gate) -> str:
    if not gate.is_closed:
        return ""
    rules = [_NEIGHBOURS, "udp sport 67 udp dport 68 return"]
    if gate is Gate.OUTBOUND_ONLY:
        rules += ["tcp flags & (syn | ack) == syn drop", f"meta l4proto {{ tcp, udp }} th dport {CLIENT_PORTS} return"]
    return "; ".join((*rules, "drop"))


def _outbound_gate(gate: Gate, *, may_reject: bool) -> str:
    if not gate.is_closed:
        return ""
    rules = [_NEIGHBOURS, "udp sport 68 udp dport 67 return"]
    if gate is Gate.OUTBOUND_ONLY:
        rules.append(f"meta l4proto {{ tcp, udp }} th sport {CLIENT_PORTS} return")
    if may_reject:
        # The reset discards a response that would otherwise be delivered after the gate has opened.
        rules.append("meta l4proto tcp reject with tcp reset")
    return "; ".join((*rules, "drop"))
