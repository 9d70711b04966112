"""Chooses the ports of a container that nodes relay: those with an address, and ranges for which a hypervisor has no room."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from formation.compose.load.model import Node
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.core.spec import PUBLISH_COUNT_MAX, PortMap

LOOPBACK = "127.0.0.1"


class Entry(NamedTuple):
    """One port of a service's `ports`."""

    address: str
    """Empty if it names none."""
    port: PortMap
    node: Node


def split_relayed(entries: Sequence[Entry]) -> tuple[list[Entry], list[RelayedPorts]]:
    """Return the entries for the hypervisor, and the relayed ranges."""
    public = {each.port for each in entries if not each.address}
    distinct = {each[:2]: each for each in entries if not each.address or each.port not in public}
    fixed = [each for each in distinct.values() if each.port.host_port and each.address != LOOPBACK]
    runs = _runs(each for each in fixed if each.address)
    excess_count = len(distinct) - sum(map(len, runs)) - PUBLISH_COUNT_MAX
    movable = _runs(each for each in fixed if not each.address and each.node.value_at("mode") != "host")
    for run in sorted(movable, key=len, reverse=True):
        if excess_count > 0 and len(run) > 1:
            runs.append(run)
            excess_count -= len(run)
    relayed = {each[:2] for run in runs for each in run}
    kept = [each for key, each in distinct.items() if key not in relayed]
    # A node without the mesh reaches a guest only through the hypervisor, and so does the user of a clone.
    for _, port, node in (run[0] for run in runs if len(run) == 1):
        is_reached = any((each.port.guest_port, each.port.transport) == (port.guest_port, port.transport) for each in kept)
        if not is_reached and len(kept) < PUBLISH_COUNT_MAX:
            kept.append(Entry(LOOPBACK, PortMap(port.guest_port, port.transport, 0), node))
    return kept, list(map(_range_of, runs))


def _runs(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Group the entries whose host and guest ports are both consecutive."""

    def start_of(numbered: tuple[int, Entry]) -> object:
        index, (address, port, _) = numbered
        return address, port.transport, port.host_port - index, port.guest_port - index

    ordered = sorted(entries, key=lambda each: (each.address, each.port.transport, each.port.host_port))
    return [[each for _, each in run] for _, run in groupby(enumerate(ordered), start_of)]


def _range_of(run: Sequence[Entry]) -> RelayedPorts:
    address, port, _ = run[0]
    return RelayedPorts(
        address=address, transport=port.transport, host_port=port.host_port, guest_port=port.guest_port, count=len(run)
    )
