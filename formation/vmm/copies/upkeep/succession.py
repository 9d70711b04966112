"""Replaces the lost holders of sets that no copier looks after.

These are the sets of deleted or unplaced VMs, of imports, of VMs on lost nodes, and of VMs that take points only on request.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event.copies import CopiesPlanned, HoldersChosen
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet
from formation.core.model.restriction import permits
from formation.core.spec import Cordon, NodeRecord
from formation.core.units import GIB
from formation.state.change_feed import Level
from formation.vmm.copies.choice import AWAY_S_MAX, Candidate, choose_holders, domains_of
from formation.vmm.copies.context import CopyContext

log = structlog.get_logger(__name__)

POLL_S = 10.0
CHOICE_TIMEOUT_S = 60.0
# A chosen node cannot say that it refuses. It is replaced if it holds no point after this time plus a transfer at 2 Mbit/s.
UNFILLED_S = 900.0
UNFILLED_BYTES_PER_S = 250_000
# Such a node gets another turn after this time.
PASSED_OVER_S = 86_400.0


class Succession:
    """Chooses holders for the sets that this node is in charge of.

    Args:
      suspects: returns a set's holders that failed their samples.
    """

    def __init__(self, context: CopyContext, *, suspects: Callable[[str], Mapping[str, str]]) -> None:
        self._context, self._suspects = context, suspects
        self._away_since_s: dict[str, float] = {}
        self._unfilled_since_s: dict[tuple[str, str], float] = {}

    def is_in_charge(self, backup_set: BackupSet) -> bool:
        """Whether this node chooses a set's holders, as its runner or for want of one."""
        runner = self._runner_of(backup_set)
        return (runner or self._deputy_of(backup_set)) == self._context.node_id

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            view, now_s = self._context.state.view, trio.current_time()
            sets = [one for one in view.backup_sets() if one.points and self.is_in_charge(one) and not self._has_copier(one)]
            if not sets or not self._context.state.status().has_quorum:
                self._away_since_s.clear()
                continue
            away = (node.node_id for node in view.nodes() if not self._is_live(node.node_id))
            self._away_since_s = {node_id: self._away_since_s.get(node_id, now_s) for node_id in away}
            self._note_unfilled(sets)
            for backup_set in sets:
                await self._choose(backup_set)

    async def _choose(self, backup_set: BackupSet) -> None:
        view = self._context.state.view
        runner, record = self._runner_of(backup_set), view.vm(backup_set.set_id)
        candidates = [self._candidate(backup_set, node) for node in view.nodes() if view.may_write(node.node_id)]
        if runner:
            # The copier chooses holders for each request. Its choice stands until one of them fails.
            if {one.node_id for one in candidates if not one.problem} >= set(backup_set.holders):
                return
            candidates = [one for one in candidates if one.node_id != runner]
        count = max(1, backup_set.policy.count)
        holders = choose_holders(backup_set.set_id, candidates, count=count, current=backup_set.holders, runner=runner)
        if not holders or set(holders) == set(backup_set.holders) or view.backup_set(backup_set.set_id) != backup_set:
            return
        placement = record.placement if runner and record is not None else None
        event = HoldersChosen(holders=holders) if placement is None else CopiesPlanned(fence=placement.fence, holders=holders)
        try:
            with trio.move_on_after(CHOICE_TIMEOUT_S):
                await self._context.state.append_event(event, backup_set.set_id, level=Level.FINAL)
        except FormationError as exc:
            log.info("copy.holders_not_chosen", set_id=backup_set.set_id, error=exc.message)

    def _candidate(self, backup_set: BackupSet, node: NodeRecord) -> Candidate:
        has_data = any(node.node_id in point.holders for point in backup_set.points)
        return Candidate(
            node_id=node.node_id,
            problem=self._problem(backup_set, node, has_data=has_data),
            is_away=node.node_id in self._away_since_s,
            is_named=permits(backup_set.only_on, node.node_id),
            can_run=bool(node.hypervisor),
            has_data=has_data,
            domains=domains_of(node.labels, node.public_address),
        )

    def _problem(self, backup_set: BackupSet, node: NodeRecord, *, has_data: bool) -> str:
        now_s, node_id = trio.current_time(), node.node_id
        size_bytes = max(point.size_bytes for point in backup_set.points)
        if reason := self._suspects(backup_set.set_id).get(node_id):
            return reason
        if now_s >= self._away_since_s.get(node_id, now_s) + AWAY_S_MAX:
            return "is unreachable"
        if node.cordon is Cordon.DRAINING:
            return "is draining"
        detached = (one for one in self._context.state.view.volumes() if one.written_ms and not one.taken_ms)
        if any(one.node_id == node_id and one.point and one.point.set_id == backup_set.set_id for one in detached):
            return "has the volume of which this is the copy"
        if has_data:
            return ""
        if now_s >= self._unfilled_since_s.get((backup_set.set_id, node_id), now_s) + _fill_limit_s(backup_set):
            return "did not fetch the points"
        if node_id in backup_set.holders:
            return ""
        is_allowed = self._context.state.view.sharing(node_id).policy.limits_of(backup_set.owner) is not None
        has_space = self._context.free(NodeId(node_id)).disk_gib * GIB >= size_bytes
        return "" if node.cordon is Cordon.OPEN and is_allowed and has_space else "takes no new copies"

    def _note_unfilled(self, sets: list[BackupSet]) -> None:
        now_s, known = trio.current_time(), self._unfilled_since_s
        self._unfilled_since_s = {
            (one.set_id, node_id): known.get((one.set_id, node_id), now_s)
            for one in sets
            for node_id in {*one.holders, *(node_id for set_id, node_id in known if set_id == one.set_id)}
            if not any(node_id in point.holders for point in one.points)
            and now_s < known.get((one.set_id, node_id), now_s) + _fill_limit_s(one) + PASSED_OVER_S
        }

    def _has_copier(self, backup_set: BackupSet) -> bool:
        return bool(self._runner_of(backup_set)) and backup_set.policy.count > 0

    def _runner_of(self, backup_set: BackupSet) -> str:
        record = self._context.state.view.vm(backup_set.set_id)
        placement = None if record is None else record.placement
        if placement is None or placement.expires_ms <= self._context.state.status().spine_time_ms:
            return ""
        return placement.node_id

    def _deputy_of(self, backup_set: BackupSet) -> str:
        """Return the first reachable node that has a point."""
        return min(filter(self._is_live, {holder for point in backup_set.points for holder in point.holders}), default="")

    def _is_live(self, node_id: str) -> bool:
        return node_id == self._context.node_id or self._context.is_live(NodeId(node_id))


def _fill_limit_s(backup_set: BackupSet) -> float:
    return UNFILLED_S + max(point.size_bytes for point in backup_set.points) / UNFILLED_BYTES_PER_S
