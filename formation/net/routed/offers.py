"""Decides for which apps a node answers mDNS queries, and how soon. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum

from formation.net.dns.index import key_label
from formation.net.routed.table import PortStatus


class Rank(IntEnum):
    """How well a node serves an app."""

    RUNS_IT = 0
    FORWARDS_IT = 1
    LACKS_PORTS = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """A node's answer for one name."""

    rank: Rank
    mark: bytes
    """The same on all of the owner's nodes."""


def local_name_of(app: str) -> str:
    """Return an app's name on a LAN."""
    return f"{app}.local"


def offers_of(statuses: Collection[PortStatus], *, cluster: bytes) -> dict[str, Offer]:
    """Return the names for which a node answers: those of the apps with a port at which it reaches a serving VM."""
    offers = {}
    # The name may lead to another of the node's addresses.
    statuses = [each for each in statuses if not each.port.address]
    for owner, app in sorted({(each.port.owner, each.port.app) for each in statuses}, reverse=True):
        own = [each for each in statuses if (each.port.owner, each.port.app) == (owner, app)]
        if any(each.is_live and not each.problem for each in own):
            rank = Rank.RUNS_IT if all(each.is_here for each in own) else Rank.FORWARDS_IT
            rank = Rank.LACKS_PORTS if any(each.problem for each in own) else rank
            offers[local_name_of(app)] = Offer(rank=rank, mark=f"formation={cluster[:4].hex()}.{key_label(owner)}".encode())
    return offers
