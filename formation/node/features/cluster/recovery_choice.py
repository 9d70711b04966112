"""Decides from the answers of the other nodes what `formation cluster recover` may do on this one. Pure.

The answers are unverified. A member that lies can make the command fail with its name in the error, and the operator can then
exclude it. It cannot make this node found or follow anything that the operator has not been shown.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain

from formation.core.errors import ConflictError, UnavailableError
from formation.core.ids import NodeId
from formation.core.manifest import Manifest
from formation.state.lineage import Answer


class Action(StrEnum):
    """What a confirmed recovery does."""

    FOUND = "found"
    FOLLOW = "follow"
    NONE = "none"
    """The node is already in a successor that works."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """What one node knows about the others."""

    own_id: NodeId
    manifest: Manifest
    epoch: int
    height: int
    voters: frozenset[NodeId]
    quorum_size: int
    members: frozenset[NodeId]
    """Voters and admitted nodes that are not banned."""
    answers: Mapping[NodeId, Answer]
    mute: frozenset[NodeId]
    """Members that are connected but gave no answer."""
    announced: frozenset[NodeId]
    """The members that told this node that they are founding a successor."""
    excluded: frozenset[NodeId]
    """The nodes that the operator wants treated as lost."""
    name_of: Callable[[str], str]

    @property
    def peers(self) -> dict[NodeId, Answer]:
        """The answers from this node's own cluster, except those of excluded nodes."""
        return {
            node_id: answer
            for node_id, answer in self.answers.items()
            if answer.manifest.network_id == self.manifest.network_id and node_id not in self.excluded
        }

    @property
    def survivors(self) -> dict[NodeId, Answer]:
        """Those of `peers` that come from members."""
        return {node_id: answer for node_id, answer in self.peers.items() if node_id in self.members}

    @property
    def has_quorum(self) -> bool:
        """Whether this node or a survivor reaches a quorum.

        Excluded voters count, so that excluding cannot split a working cluster. The exception is the other of two voters: it
        can block its own removal, and cannot carry on alone.
        """
        if len(self.voters) == 2 and self.voters - self.excluded == {self.own_id}:
            return False
        own = {node_id for node_id, answer in self.answers.items() if answer.manifest.network_id == self.manifest.network_id}
        reached = self.voters & (own | self.mute | {self.own_id})
        return len(reached) >= self.quorum_size or any(answer.report.has_quorum for answer in self.survivors.values())

    def names(self, node_ids: frozenset[NodeId] | set[NodeId] | list[NodeId]) -> str:
        """Return the nodes' names for a message."""
        return ", ".join(sorted(map(self.name_of, node_ids)))


def choose(survey: Survey, *, follow: NodeId | None) -> tuple[Action, NodeId]:
    """Return the action, and the node that has the state to start from.

    Args:
      follow: the node whose cluster the operator has chosen.

    Raises:
      ConflictError, UnavailableError: no recovery may happen now.
    """
    offers = {
        node_id: answer for node_id, answer in survey.answers.items() if survey.manifest.network_id in answer.manifest.ancestors
    }
    if follow in offers:
        return Action.FOLLOW, NodeId(follow)
    if follow is not None and not (follow in survey.peers and survey.manifest.ancestors):
        error = ConflictError if follow in survey.answers else UnavailableError
        problem = "is not in a successor of this node's cluster" if follow in survey.answers else "does not respond"
        raise error(f"{survey.name_of(follow)} {problem}", hint="check it with formation status on that machine")
    offers = {node_id: answer for node_id, answer in offers.items() if node_id in survey.members - survey.excluded}
    if follow is not None or (survey.has_quorum and not offers and survey.manifest.ancestors and survey.epoch == 0):
        return Action.NONE, survey.own_id
    _check_no_quorum(survey, offers)
    if offers:
        return Action.FOLLOW, _source(survey, offers)
    _check_may_found(survey)
    return Action.FOUND, survey.own_id


def _check_no_quorum(survey: Survey, offers: Mapping[NodeId, Answer]) -> None:
    if not survey.has_quorum:
        return
    hint = "replace a lost voter with formation voter remove and formation cluster invite --voter"
    if offers:
        name = survey.name_of(min(offers))
        hint = f"{name} runs a successor; to give up this cluster's later changes and follow it, add --follow {name}"
    witnesses = [node_id for node_id, answer in survey.survivors.items() if answer.report.has_quorum]
    seen = f" (seen by {survey.names(witnesses)})" if witnesses else ""
    raise ConflictError(f"the cluster does not need to be recovered: a quorum of its voters is reachable{seen}", hint=hint)


def _source(survey: Survey, offers: Mapping[NodeId, Answer]) -> NodeId:
    """Return the most advanced node of the only successor that has no successor itself."""
    replaced = set(chain.from_iterable(answer.manifest.ancestors for answer in offers.values()))
    newest = {node_id: answer for node_id, answer in offers.items() if answer.manifest.network_id not in replaced}
    if len({answer.manifest.network_id for answer in newest.values()}) > 1:
        raise ConflictError(
            f"{survey.names(list(newest))} run different successors of this cluster", hint="choose one with --follow NODE"
        )
    return max(newest, key=lambda node_id: (newest[node_id].report.height, node_id))


def _check_may_found(survey: Survey) -> None:
    if mute := survey.mute - survey.excluded:
        raise UnavailableError(
            f"connected but not responding: {survey.names(mute)}",
            hint="wait until each has started, or upgrade it to 0.2.0; to treat one as lost, add --exclude NODE",
        )
    if founders := other_founders(survey):
        raise ConflictError(
            f"{survey.names(founders)} is already founding a successor",
            hint="run this command again in a moment to follow it; if that node is lost too, add --exclude NODE",
        )
    if survey.own_id not in survey.members and survey.survivors:
        raise ConflictError(
            "this node is not a member of the cluster, and a member has survived",
            hint=f"run formation cluster recover first on one of these, and then here: {survey.names(list(survey.survivors))}",
        )
    if ahead := [node_id for node_id, answer in survey.survivors.items() if answer.report.height > survey.height]:
        raise UnavailableError(
            f"could not fetch the newer state of {survey.names(ahead)}",
            hint="try again, or run the command there; to go on without that node's state, add --exclude NODE",
        )


def other_founders(survey: Survey) -> frozenset[NodeId]:
    """Return the members that are founding a successor, or that announced one and may be restarting into it."""
    survivors = survey.survivors
    announced = survey.announced.union(*(map(NodeId, answer.report.announced) for answer in survivors.values()))
    founding = {node_id for node_id, answer in survivors.items() if answer.report.is_founding}
    return (((announced - survey.answers.keys()) | founding) & survey.members) - survey.excluded - {survey.own_id}
