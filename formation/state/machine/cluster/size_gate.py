"""The version gate for committee sizes that 0.1.0 rejects. Pure.

Version 0.1.0 voids every operation that contains a committee of another size than 1, 4, 7 and so on, whether it is this
cluster's next committee, or another cell's manifest or handover. It also cannot parse a recovered cluster's manifest. These
operations stay void until no member would fold them differently. This is the rule of 0.2.0, which its nodes and journals still
need. A recorded feature level opens the gate for good, except that a member below that level gets no seat.
"""

from __future__ import annotations

from formation.core.errors import DecodeError
from formation.core.event import AccountImported, CellRecorded, CommitteeProposed, Event, RootNamed
from formation.core.manifest import parse_manifest
from formation.core.quorum import is_legacy_size
from formation.releases import Capability, release_of
from formation.state.consensus.links import following_committee, parse_link
from formation.state.consensus.membership import CommitteeState
from formation.state.machine.cluster.features import Features, describe_names
from formation.state.machine.writers import Writers

SIZED_EVENTS = (CommitteeProposed, CellRecorded, RootNamed, AccountImported)
"""The events that can contain a committee."""
_SIZES = "a committee size other than 1, 4, 7, …"


class SizeGate:
    """Decides whether the rules for committees of any size apply yet. Methods return a void reason, or ""."""

    def __init__(self, features: Features, writers: Writers, committee: CommitteeState) -> None:
        self._features, self._writers, self._committee = features, writers, committee

    def void_reason(self, writer: bytes, event: Event) -> str:
        """Return why the event must wait for an upgrade, if the node with key `writer` writes it now."""
        if isinstance(event, CommitteeProposed):
            keys = [seat.public_key for seat in event.voters]
            if level := self._features.recorded:
                older = self._features.older_than(level)
                names = [older[key] for key in keys if key in older and key not in self._committee.committee.index_of]
                return f"a new voter needs version {level}; older: {describe_names(names)}" if names else ""
            is_legacy = is_legacy_size(len(keys)) and is_legacy_size(len(self._committee.seats))
            return "" if is_legacy else self.void_until_upgraded(_SIZES, writer, *keys)
        if isinstance(event, CellRecorded | RootNamed | AccountImported) and (what := _new_feature(event)):
            return self.void_until_upgraded(what, writer)
        return ""

    def void_until_upgraded(self, what: str, *involved: bytes) -> str:
        """Return why `what` must wait: a member or an involved node is older, or an involved voter's version is unknown.

        Other nodes that have never advertised a version do not count, so that a node that never started blocks nothing.
        """
        if self._features.recorded:
            return ""
        committee = self._committee.committee
        seat_names = {seat.public_key: seat.name for seat in self._committee.seats}
        # An older node cannot follow a committee of a new size, so a member that then claims to be older is lying.
        has_upgraded = not is_legacy_size(len(committee.voters))
        new = set(involved) - seat_names.keys()
        older = set()
        for key in {*committee.voters, *self._writers.admitted, *involved}:
            if self._writers.is_banned(key) or (has_upgraded and key not in new):
                continue
            if (node := self._features.advertised(key)) is not None:
                if node.release < release_of(Capability.ANY_COMMITTEE_SIZE.since):
                    older.add(node.name)
            elif key in involved and key in seat_names:
                older.add(seat_names[key])
        since = Capability.ANY_COMMITTEE_SIZE.since
        return f"{what} needs version {since} on all nodes; older or unknown: {describe_names(older)}" if older else ""


def _new_feature(event: CellRecorded | RootNamed | AccountImported) -> str:
    """Name what 0.1.0 would reject in the event, or return ""."""
    try:
        if not isinstance(event, AccountImported):
            manifest = parse_manifest(event.manifest, verify=lambda *_: True)
            if manifest.predecessor is not None:
                return "a recovered cluster's manifest"
            if not is_legacy_size(len(manifest.voters)):
                return _SIZES
        sizes = (len(following_committee(parse_link(raw)).voters) for raw in event.links)
        return "" if all(map(is_legacy_size, sizes)) else _SIZES
    except DecodeError:
        # The operation is void in every version, and its own rule gives the reason.
        return ""
