"""Says who can use a token, from its addresses and the node's evidence for each. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from formation.api.records import PortMappingJson

if TYPE_CHECKING:
    from formation.core.model.join_token import JoinToken

# The node's evidence for a public address, the strongest first.
_PROVEN = {
    "confirmed": "peers on the internet have connected to {}",
    "connected": "this node has connected to the member at {}",
    "relayed": "the member at {} relays connections to this node",
}
_LIKELY = {"mapped": "the router has mapped {}", "": "the token has the address {}"}
_REFUTED = "refuted"


@dataclass(frozen=True, slots=True)
class Audience:
    """The machines that can use a token."""

    name: str
    """`dialled`, `internet`, `untested`, `lan` or `machine`."""
    text: str


def audience_of(token: JoinToken, evidence: Mapping[str, str], *, mapping: PortMappingJson | None, port: int) -> Audience:
    """Judge a token.

    Args:
      mapping: the state of the node's port mapping; None if that is off.
      port: the node's TCP port.
    """
    from formation.core.model.join_token import outside_fixes
    from formation.core.model.peer_address import host_and_port, is_loopback_address, is_public_address

    if token.dial:
        text = f"Only the machine at {host_and_port(token.dial)} can use it. Its firewall must allow that TCP port."
        return Audience("dialled", text)
    addresses = [address for member in token.members for address in member.addresses]
    public = [address for address in addresses if is_public_address(address)]

    def best(reasons: Mapping[str, str]) -> str:
        found = (text.format(host_and_port(a)) for kind, text in reasons.items() for a in public if evidence.get(a, "") == kind)
        return next(found, "")

    if reason := best(_PROVEN):
        return Audience("internet", f"Machines on the internet can use it: {reason}.")
    if reason := best(_LIKELY):
        text = f"Machines on the internet can probably use it: {reason}, but no peer has tested that from outside."
        return Audience("untested", text)
    if all(map(is_loopback_address, addresses)):
        return Audience("machine", "Only this machine can use it: the token has only loopback addresses. See node.listen.")
    private = dict.fromkeys(host_and_port(address) for address in addresses if address not in public)
    failed = next((f", and peers could not connect to {host_and_port(a)}" for a in public if evidence.get(a) == _REFUTED), "")
    reason = (
        f"it has {'' if public else 'only '}private addresses ({', '.join(private)}){failed}"
        if private
        else failed.removeprefix(", and ")
    )
    fixes = outside_fixes(port, mapping="; ".join(filter(None, (mapping["text"], mapping["hint"]))) if mapping else "")
    lines = (f"Only machines on this LAN can use it: {reason}.", "For a machine elsewhere:", *(f"  - {fix}" for fix in fixes))
    return Audience("lan", "\n".join(lines))
