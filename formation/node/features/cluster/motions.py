"""Turns an operator's request, in node names, into motions about keys. Reads only.

Names are chosen by the nodes themselves, and are not unique. A name that matches several members is therefore an error, even
if the request makes sense for only one of them: otherwise repeating `voter add` would add a node that took the same name.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain

import msgspec

from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.event.state import Seat
from formation.core.event.voters import Motion
from formation.core.ids import NodeId, check_label, node_id_of, pick_by_name_or_prefix, public_key_of_node
from formation.core.units import format_names
from formation.node.features.cluster.approvals import open_invitations
from formation.node.features.cluster.proposer import invited_motion, now_ms, pending
from formation.node.features.cluster.readiness import addresses_of, fetch_report
from formation.node.queries.local import LocalNode
from formation.node.queries.state import command_of, parse_seat
from formation.state.consensus.membership import check_seats
from formation.state.machine.cluster.approvals import check_motion, seats_after

# Alternatives listed in one error.
_NAMED_COUNT_MAX = 4


def find_node(local: LocalNode, wanted: str, *, also: Iterable[tuple[str, str]] = ()) -> NodeId:
    """Resolve a node's id, name or unique id prefix: among the members and the (id, name) pairs `also`, else former members.

    A full id is accepted even if it is unknown.

    Raises:
      NotFoundError, ConflictError: no node matches, or several do.
    """
    with contextlib.suppress(UsageError):
        return node_id_of(public_key_of_node(wanted))
    state, view = local.state.replica.state, local.state.view
    voters = [(node_id_of(seat.public_key), seat.name) for seat in state.committee.seats]
    advertised = [(node.node_id, node.name) for node in view.nodes()]
    invited = [(node_id, each.name) for node_id, each in state.invitations.members.items() if view.node(node_id) is None]
    members = [*also, *voters, *advertised, *invited]
    for pairs in (members, [(node.node_id, node.name) for node in view.known_nodes()]):
        # A node may have several names, but must not count twice.
        names = dict(pairs) | {node_id: name for node_id, name in pairs if name == wanted}
        if len(named := sorted(node_id for node_id, name in names.items() if name == wanted)) > 1:
            raise ConflictError(
                f"{len(named)} nodes are named {wanted}: {format_names(named, count_max=_NAMED_COUNT_MAX)}",
                hint="give the id instead; formation cluster node-id prints it on the machine that you mean",
            )
        with contextlib.suppress(NotFoundError):
            return NodeId(pick_by_name_or_prefix(wanted, candidates=names.items(), what="node"))
    raise NotFoundError(
        f"no node matches {wanted[:64]!r}", hint="choose a node from formation node list, or give a full node id"
    )


def motion_between(seats: Sequence[Seat], wanted: Sequence[Seat], *, height: int) -> Motion:
    """Return the motion that leads from one committee to another."""
    add = tuple(seat for seat in wanted if seat not in seats)
    remove = tuple(seat.public_key for seat in seats if seat not in wanted)
    return Motion(add=add, remove=remove, is_dismissal=False, is_forced=False, is_withdrawn=False, height=height)


@dataclass(frozen=True, slots=True)
class Motions:
    """Resolves requests against this node's current state. Methods raise `FormationError` for a request that is invalid."""

    local: LocalNode

    @property
    def _seats(self) -> tuple[Seat, ...]:
        return self.local.state.replica.state.committee.seats

    def open(self) -> list[Motion]:
        """Return the changes that some voter has approved or proposed, or that an invitation asks for."""
        local, state = self.local, self.local.state.replica.state
        approved = [change.motion for change in pending(local)]
        proposed = [motion_between(self._seats, seats, height=state.height) for seats in state.committee.proposed().values()]
        invited = [invited_motion(local, invitation) for invitation in open_invitations(state, now_ms(local))]
        found = (*approved, *proposed, *invited)
        by_id: dict[str, Motion] = {}
        for motion in found:
            by_id.setdefault(motion.change_id, motion)
        return list(by_id.values())

    async def propose(self, add: Sequence[str], remove: Sequence[str], *, is_dismissal: bool) -> list[Motion]:
        """Return the motion to add and remove these nodes in one step; none if the committee is already so."""
        if not add and not remove:
            raise UsageError("the request names no node", hint="formation voter add NAME, or formation voter remove NAME")
        gone = tuple(dict.fromkeys(key for key in map(self._key_to_remove, remove) if key is not None))
        given = [await self._seat_to_add(text, gone) for text in add]
        staying = [seat for seat in self._seats if seat.public_key not in gone]
        new = tuple(seat for seat in given if seat is not None and seat not in staying)
        if not staying and not new:
            raise UsageError("a cluster needs at least one voter", hint="first add another: formation voter add NAME")
        explicit = [seat for text, seat in zip(add, given, strict=True) if "=" in text and seat in new and seat is not None]
        if explicit and (reason := check_seats([*staying, *explicit])):
            raise UsageError(reason, hint="formation voter list shows the current voters")
        motion = Motion(add=new, remove=gone, is_dismissal=is_dismissal, is_forced=False, is_withdrawn=False, height=0)
        if seats_after(self._seats, motion) == self._seats:
            return []
        if reason := check_motion(self._seats, motion):
            raise UsageError(reason, hint="formation voter list shows the current voters")
        known = next((each for each in self.open() if each.change_id == motion.change_id), None)
        return [motion if known is None or explicit else msgspec.structs.replace(motion, add=known.add)]

    def approve(self, names: Sequence[str]) -> list[Motion]:
        """Return the open changes that concern only these nodes. A node whose change is already made yields none."""
        if not names:
            raise UsageError("the request names no node", hint="formation voter list shows the pending changes")
        state, motions = self.local.state.replica.state, self.open()
        keys = {self._find(name, motions): name for name in names}
        chosen = [motion for motion in motions if motion.public_keys == keys.keys()]
        chosen = chosen or [motion for motion in motions if motion.public_keys <= keys.keys()]
        for key, name in keys.items():
            matching = [motion for motion in chosen if key in motion.public_keys]
            others = matching or [motion for motion in motions if key in motion.public_keys]
            if others and len(matching) != 1:
                commands = "; or ".join(
                    command_of(self._seats, seats_after(self._seats, motion)) for motion in others[:_NAMED_COUNT_MAX]
                )
                what = "several pending changes" if matching else "a change that concerns other nodes too"
                raise ConflictError(f"{name} is part of {what}", hint=f"state the whole change: {commands}")
            is_settled = key in state.committee.committee.index_of or node_id_of(key) in state.approvals.changed
            if not matching and not is_settled and state.committee.decision is None:
                raise NotFoundError(f"no change is pending for {name}", hint=f"to propose one: formation voter add {name}")
        return chosen

    def withdraw(self, names: Sequence[str]) -> list[Motion]:
        """Return the withdrawals of the open changes that concern these nodes, or else of all that this voter approves."""
        motions = self.open()
        if names:
            keys = {self._find(name, motions) for name in names}
            chosen = [motion for motion in motions if motion.public_keys & keys]
        else:
            chosen = [change.motion for change in pending(self.local) if self.local.node_id in change.approvers]
        return [msgspec.structs.replace(motion, is_withdrawn=True) for motion in chosen]

    def _find(self, wanted: str, motions: Iterable[Motion]) -> bytes:
        """Resolve a name among the members and the nodes that open changes would add."""
        added = chain.from_iterable(motion.add for motion in motions)
        named = [(node_id_of(seat.public_key), seat.name) for seat in added]
        return public_key_of_node(find_node(self.local, wanted, also=named))

    def _key_to_remove(self, wanted: str) -> bytes | None:
        """Resolve a voter, by its seat's name before its advertised one. None if the node is known and does not vote."""
        seats = {node_id_of(seat.public_key): seat.name for seat in self._seats}
        advertised = {node_id: self.local.node_name(node_id) for node_id in seats}
        for names in (seats, advertised):
            try:
                return public_key_of_node(pick_by_name_or_prefix(wanted, candidates=names.items(), what="voter"))
            except NotFoundError:
                continue
        try:
            find_node(self.local, wanted)
        except NotFoundError:
            hint = f"voters are {', '.join(sorted(seats.values()))}"
            raise NotFoundError(f"no voter is named {wanted[:64]!r}", hint=hint) from None
        return None

    async def _seat_to_add(self, text: str, gone: Sequence[bytes]) -> Seat | None:
        """Parse or resolve a new voter. None if the node votes already."""
        if "=" in text or "@" in text:
            return parse_seat(text)
        try:
            key = self._find(text, ())
        except NotFoundError as exc:
            hint = "join it with formation cluster invite, or give its id, which formation cluster node-id prints there"
            raise NotFoundError(f"no member is named {text[:64]!r}", hint=hint) from exc
        if key not in gone and any(seat.public_key == key for seat in self._seats):
            return None
        node_id = node_id_of(key)
        return Seat(await self._name_of(node_id), key, addresses_of(self.local, node_id))

    async def _name_of(self, node_id: NodeId) -> str:
        if (record := self.local.state.view.node(node_id)) is not None:
            return record.name
        if (invitation := self.local.state.view.invitation_of(node_id)) is not None:
            return invitation.name
        if (report := await fetch_report(self.local, node_id)) is not None:
            return check_label(report.name, what="the node's name")
        raise ConflictError(
            f"{node_id} is not connected to this node, or is older than this version",
            hint=f"start or upgrade it; to add it anyway: formation voter add NAME={node_id}@MULTIADDR --force",
        )
