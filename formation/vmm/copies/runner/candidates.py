"""What a runner knows about the nodes that hold, or could hold, one VM's points."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.failover import is_eligible
from formation.core.ids import NodeId
from formation.core.model.copies import Point
from formation.core.model.restriction import permits
from formation.core.spec import Cordon, NodeRecord, VmRecord, cpu_millis_of
from formation.core.units import GIB
from formation.releases import Capability
from formation.vmm.copies.choice import Candidate, away_limit_s, choose_holders, domains_of, uncopied_limit_s
from formation.vmm.copies.context import CopyContext
from formation.vmm.disks.growth import grown_size
from formation.vmm.guest.exit_reason import printable

# 1, 2, 4, … 60 s between requests to a node that fails.
RETRY_PAUSE_S_MIN = 1.0
RETRY_PAUSE_S_MAX = 60.0
# After this long without another failure, a node is tried again.
FAILURE_MEMORY_S = 600.0
# A dropped connection is usually back sooner, and each reported problem is an operation in the log.
QUIET_S = 10.0
# Leaves room for other nodes' problems in a status.
_REASON_LENGTH_MAX = 160
UNREACHABLE = "is unreachable"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Failure:
    reason: str
    is_transient: bool
    count: int
    first_s: float
    last_s: float


class Candidates:
    """Tracks absences and failures, and chooses holders with them."""

    def __init__(self, context: CopyContext, set_id: str) -> None:
        self._context = context
        self._set_id = set_id
        self._away_since_s: dict[str, float] = {}
        self._failures: dict[str, _Failure] = {}
        self._faults: Mapping[str, str] = {}
        """Node id -> how it failed its samples."""
        self._retry_all_s = -math.inf
        self.rejections: dict[str, str] = {}
        """Node id -> why the last choice could not use it."""

    def note_failure(self, node_id: str, error: FormationError) -> None:
        """Record a failed request."""
        now_s, before = trio.current_time(), self._failures.get(node_id)
        self._failures[node_id] = _Failure(
            reason=f"did not take the point: {printable(error.message.encode())[:_REASON_LENGTH_MAX]}",
            is_transient=isinstance(error, UnavailableError),
            count=1 if before is None else before.count + 1,
            first_s=now_s if before is None else before.first_s,
            last_s=now_s,
        )

    def note_success(self, node_id: str) -> None:
        """Record that a node took a point."""
        self._failures.pop(node_id, None)

    def retry_now(self) -> None:
        """End the backoff of all nodes."""
        self._retry_all_s = trio.current_time()

    def is_live(self, node_id: str) -> bool:
        """Whether a node is this one or is reachable."""
        return node_id == self._context.node_id or self._context.is_live(NodeId(node_id))

    def is_source(self, node_id: str) -> bool:
        """Whether other holders can be expected to get objects from a node."""
        return self.is_live(node_id) and node_id not in self._faults

    def is_ready(self, node_id: str) -> bool:
        """Whether a node may be sent a request now."""
        if not self.is_live(node_id):
            return False
        if (failure := self._failures.get(node_id)) is None or failure.last_s < self._retry_all_s:
            return True
        pause_s = min(RETRY_PAUSE_S_MIN * 2.0 ** min(failure.count - 1, 16), RETRY_PAUSE_S_MAX)
        return trio.current_time() >= failure.last_s + pause_s

    def is_well_served(self, holders: tuple[str, ...]) -> bool:
        """Whether all of these are other nodes without any sign of trouble."""
        return all(
            node_id != self._context.node_id and self.is_source(node_id) and node_id not in self._failures
            for node_id in holders
        )

    def trouble(self, node_id: str, *, patience_s: float = QUIET_S) -> str:
        """Return what is wrong with a holder, as a phrase that follows its name; empty if nothing, or only briefly."""
        now_s = trio.current_time()
        if node_id in self._faults:
            return self._faults[node_id]
        if not self.is_live(node_id):
            return UNREACHABLE if now_s >= self._away_since_s.get(node_id, now_s) + patience_s else ""
        failure = self._failures.get(node_id)
        if failure is None:
            return ""
        patience_s = patience_s if failure.is_transient else min(patience_s, QUIET_S)
        return failure.reason if now_s >= failure.first_s + patience_s else ""

    def refresh(self, holders: tuple[str, ...], suspects: Mapping[str, str]) -> None:
        """Note which holders are away, and forget old failures."""
        now_s = trio.current_time()
        self._away_since_s = {one: self._away_since_s.get(one, now_s) for one in holders if not self.is_live(one)}
        self._faults = suspects
        self._failures = {
            one: failure
            for one, failure in self._failures.items()
            if now_s < failure.last_s + FAILURE_MEMORY_S and (self.is_live(one) or not failure.is_transient)
        }

    def choose(
        self, record: VmRecord, points: Sequence[Point], current: Sequence[str], *, count: int, size_bytes: int
    ) -> tuple[str, ...]:
        """Return the nodes that are to hold the VM's points, of which the newest has this size."""
        view, own_id = self._context.state.view, self._context.node_id
        with_data = {one for point in points for one in point.holders}
        patience_s = away_limit_s(size_bytes)
        if record.spec.copies is not None and not any(self.is_live(one) for one in current if one != own_id):
            patience_s = uncopied_limit_s(size_bytes, record.spec.copies.every_s)
        candidates = [
            self._candidate(
                record,
                node,
                patience_s=patience_s if node.node_id in current else 0.0,
                # A holder's own data takes part of its free space.
                needs_bytes=0 if node.node_id in current or node.node_id in with_data else max(size_bytes, 1),
                has_data=node.node_id in with_data,
            )
            for node in view.nodes()
            if node.node_id != own_id and view.may_write(node.node_id)
        ]
        self.rejections = {one.node_id: one.problem for one in candidates if one.problem}
        own = view.node(own_id)
        return choose_holders(
            self._set_id,
            candidates,
            count=count,
            current=current,
            runner=own_id,
            runner_domains=None if own is None else domains_of(own.labels, own.public_address),
            has_failover=record.spec.failover_s > 0,
        )

    def _candidate(
        self, record: VmRecord, node: NodeRecord, *, patience_s: float, needs_bytes: int, has_data: bool
    ) -> Candidate:
        spec, free = record.spec, self._context.free(NodeId(node.node_id))
        policy = self._context.state.view.sharing(node.node_id).policy
        if not Capability.DISK_COPIES.is_in(node.version) and not self._context.state.view.has_level(
            Capability.DISK_COPIES.since
        ):
            problem = "runs an older version"
        elif policy.limits_of(record.owner) is None:
            problem = "does not admit the account"
        elif node.cordon is not Cordon.OPEN and not has_data:
            problem = f"is {node.cordon}"
        elif free.disk_gib * GIB < needs_bytes:
            problem = "has no space"
        else:
            problem = self.trouble(node.node_id, patience_s=patience_s)
        return Candidate(
            node_id=node.node_id,
            problem=problem,
            is_away=not self.is_live(node.node_id),
            is_leaving=node.cordon is Cordon.DRAINING,
            is_named=permits(spec.only_on, node.node_id),
            can_run=is_eligible(node, spec, record.owner) and record.vm_id not in policy.evicted,
            has_capacity=node.cordon is Cordon.OPEN
            and cpu_millis_of(needs := spec.reserved(grown_size(record))) <= cpu_millis_of(free)
            and needs.memory_mib <= free.memory_mib
            and needs.disk_gib <= free.disk_gib,
            has_data=has_data,
            domains=domains_of(node.labels, node.public_address),
        )
