"""Judges whether this node's ports can be reached, from its own firewall test and its peers' connections. Pure.

Rules: (1) a peer's successful connection outweighs the firewall test; (2) a port that the internet cannot reach behind NAT is
normal, unless a public address is announced for it; (3) a port that no other machine has reached is not `ok`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from formation.core.model.vm_networks import Port
from formation.core.units import format_names
from formation.net.host.firewall_commands import Firewall
from formation.node.observability.doctor import Finding, Mark
from formation.node.queries.probes.dial_back import Outcome

# Ports or peers named in one sentence.
_NAMED_COUNT_MAX = 6
LISTEN_FIX = 'set node.public_address to "auto" or to this machine\'s address, and restart the node'


@dataclass(frozen=True, slots=True, kw_only=True)
class Dial:
    """One peer's attempt to connect."""

    peer: str
    """Its name."""
    host: str
    outcome: Outcome
    is_from_lan: bool
    is_translated: bool
    """Whether `host` is a router's address, and not this machine's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PortResult:
    """What is known about one port."""

    port: Port
    is_loopback: bool = False
    """Whether it listens only there."""
    announced: str = ""
    """The public address at which others are told to find it, if any."""
    is_dropped: bool | None = None
    """Whether this host's firewall drops packets to the port; None if that was not tested."""
    is_asleep: bool = False
    """Peers were not asked, because a connection would wake its VM."""
    dials: tuple[Dial, ...] = ()

    @property
    def is_reached(self) -> bool:
        """Whether another machine has connected."""
        return any(dial.outcome is Outcome.OPEN for dial in self.dials)

    @property
    def is_firewalled(self) -> bool:
        """Whether the firewall drops it, and no peer contradicts that."""
        return bool(self.is_dropped) and not self.is_reached


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """What the tests of all ports have in common."""

    address: str = ""
    """This host's IPv4 address on its LAN."""
    firewall: Firewall | None = None
    why_no_firewall_test: str = ""
    why_no_dials: str = ""

    def open_command(self, ports: Iterable[Port]) -> str:
        """Return how to open ports in this host's firewall."""
        if self.firewall is None:
            return f"allow {_some(ports)} in this host's firewall"
        return self.firewall.command(ports)


def ports_finding(results: Sequence[PortResult], known: Circumstances) -> Finding:
    """Assess some ports, of which there is at least one."""
    # Each sentence appears once, with its ports. A problem is (text, fix), and the fix has `{ports}` or `{command}` to fill in.
    problems: dict[tuple[str, str], list[Port]] = {}
    facts: dict[str, list[Port]] = {}
    for result in results:
        if problem := _problem(result, known):
            problems.setdefault(problem, []).append(result.port)
        else:
            facts.setdefault(_fact(result, known), []).append(result.port)
    if problems:
        texts = (f"{_some(ports)}: {text}" for (text, _), ports in problems.items())
        fixes = (
            fix.replace("{ports}", _some(ports)).replace("{command}", known.open_command(ports))
            for (_, fix), ports in problems.items()
        )
        # A command may end with a comment.
        return Finding(Mark.WARN, "; ".join(texts), fix="; ".join(sorted(fixes, key=lambda fix: "#" in fix)))
    text = "; ".join(f"{_some(ports)}: {fact}" for fact, ports in facts.items())
    if any(result.is_loopback for result in results):
        return Finding(Mark.NOTE, text, fix=f"to reach them from other machines, {LISTEN_FIX}")
    return Finding(Mark.OK if all(result.is_reached for result in results) else Mark.SKIP, text)


def firewall_finding(results: Sequence[tuple[str, PortResult]], known: Circumstances) -> Finding:
    """Assess the host's firewall, given each port with its purpose."""
    exposed = [(purpose, result) for purpose, result in results if not result.is_loopback]
    if not exposed:
        return Finding(Mark.OK, "not needed: this node listens only on loopback")
    name = f"this host's firewall ({known.firewall.name})" if known.firewall else "this host's firewall"
    if closed := [(purpose, result.port) for purpose, result in exposed if result.is_firewalled]:
        text = f"{name} drops {_some(f'{port} ({purpose})' for purpose, port in closed)}"
        return Finding(Mark.WARN, text, fix=known.open_command(port for _, port in closed))
    if admitted := [result.port for _, result in exposed if result.is_dropped is not None]:
        return Finding(Mark.OK, f"this host admits {_some(admitted)} at {known.address}")
    text = f"not tested: {known.why_no_firewall_test}"
    if known.firewall is None:
        return Finding(Mark.SKIP, text)
    fix = f"unless they are open already: {known.open_command(result.port for _, result in exposed)}"
    return Finding(Mark.SKIP, f"{text}; {name} is active, and may drop this node's ports", fix=fix)


def _problem(result: PortResult, known: Circumstances) -> tuple[str, str] | None:
    lan, outside = ([dial for dial in result.dials if dial.is_from_lan is wanted] for wanted in (True, False))
    if result.is_firewalled:
        is_public = any(not dial.is_translated for dial in outside)
        return f"closed from the {'internet' if is_public else 'LAN'}, because this host's firewall drops it", "{command}"
    if _all_failed(lan):
        text = f"closed from the LAN: {_failure(lan[0])}"
        return text, _fix(result, lan[0], between="a firewall or client isolation between the two machines")
    if not _all_failed(outside):
        return None
    first = outside[0]
    if not first.is_translated:
        return f"closed from the internet: {_failure(first)}", _fix(result, first, between="the provider's firewall")
    if result.announced:
        text = f"announced at {result.announced}, but not reachable from the internet: {_failure(first)}"
        return text, f"forward {{ports}} to {known.address or 'this machine'} in the router"
    return None


def _fix(result: PortResult, dial: Dial, *, between: str) -> str:
    if dial.outcome is Outcome.OTHER_NODE:
        return "stop the other process on {ports}, or change node.listen"
    if result.is_dropped is None:
        return "{command}"
    if dial.outcome is Outcome.REFUSED:
        return f"this host's firewall admits it; check that it listens on {dial.host}: ss -ltn"
    return f"this host's firewall admits it; look for {between}"


def _fact(result: PortResult, known: Circumstances) -> str:
    if result.is_loopback:
        return "only on 127.0.0.1"
    lan, outside = ([dial for dial in result.dials if dial.is_from_lan is wanted] for wanted in (True, False))
    parts = [
        f"open from the {side} (tested by {_some(peers)})"
        for side, dials in (("LAN", lan), ("internet", outside))
        if (peers := [dial.peer for dial in dials if dial.outcome is Outcome.OPEN])
    ]
    if not parts:
        parts.append("not tested from the LAN" if outside else f"not tested by a peer ({_why_no_dial(result, known)})")
        if result.is_dropped is False:
            parts.append("but admitted by this host's firewall")
    if _all_failed(outside):
        parts.append("and not reachable from the internet, which is normal behind NAT")
    elif not outside and result.is_reached:
        parts.append("not tested from the internet")
    return ", ".join(parts)


def _why_no_dial(result: PortResult, known: Circumstances) -> str:
    if result.port.transport == "udp":
        return "peers test only TCP"
    return "its VM sleeps" if result.is_asleep else known.why_no_dials or "none dialled its address"


def _all_failed(dials: Sequence[Dial]) -> bool:
    return bool(dials) and all(dial.outcome is not Outcome.OPEN for dial in dials)


def _failure(dial: Dial) -> str:
    what = {Outcome.REFUSED: "is refused", Outcome.OTHER_NODE: "finds another node or service"}
    return f"{dial.peer} {what.get(dial.outcome, 'gets no response')} at {dial.host}"


def _some(names: Iterable[object]) -> str:
    return format_names(map(str, names), count_max=_NAMED_COUNT_MAX)
