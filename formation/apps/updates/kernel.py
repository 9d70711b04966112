"""Updates the guests' kernel on the owner's nodes within an app's window, and restarts the app's VMs that have an older one.

This is not rehearsed. It changes no image and no data, and a node falls back by itself if a VM does not boot.
"""

from __future__ import annotations

from msgspec.structs import replace

from formation.api.image_jobs import ROLLBACK_KERNEL, UPDATE_KERNEL
from formation.apps.engine.deployer import Deployer
from formation.apps.engine.turn import TRANSIENT_ERRORS, ClaimedTurn
from formation.apps.planning.lifecycle import is_off, plan_start
from formation.apps.planning.observed import service_of
from formation.apps.updates.registry import images_of_turn
from formation.apps.updates.tag_records import DAY_MS, KERNEL_ENTRY, TEXT_LENGTH_MAX, Failure, KernelRecord
from formation.apps.updates.tags import TagWatch
from formation.client.images.kernel import change_kernels
from formation.client.intents import now_ms
from formation.core.errors import ConflictError, FormationError

# Debian publishes a kernel about once a month. This is less than a week, so that no weekly window is missed.
_CHECK_EVERY_MS = 6 * DAY_MS


def update_kernel(turn: ClaimedTurn, watch: TagWatch) -> None:
    """Do what is due, or finish what an earlier turn has begun."""
    record = turn.journal.load(KERNEL_ENTRY, KernelRecord) or KernelRecord()
    may_begin = watch.policy.updates_kernel and watch.may_apply()
    if may_begin and not record.restarting and (watch.asked or now_ms() - record.checked_ms >= _wait_ms(record)):
        turn.journal.save(KERNEL_ENTRY, record := _download(turn, record))
    if record.restarting and (may_begin or turn.workflow.is_changing):
        turn.journal.save(KERNEL_ENTRY, _restart(turn, record))
    elif record.failure and not watch.policy.updates_kernel:
        turn.journal.save(KERNEL_ENTRY, None)


def _wait_ms(record: KernelRecord) -> int:
    return DAY_MS // 2 if record.failure and record.failure.is_pull else _CHECK_EVERY_MS


def _download(turn: ClaimedTurn, record: KernelRecord) -> KernelRecord:
    images, versions, outdated, failure = images_of_turn(turn), dict(record.versions), set[str](), None
    for node in change_kernels(images, UPDATE_KERNEL, nodes=()):
        if node.error and not node.is_denied:
            failure = Failure(
                message=f"{node.node}: {node.error}"[:TEXT_LENGTH_MAX],
                hint="formation kernel update",
                since_ms=record.failure.since_ms if record.failure else now_ms(),
                is_pull=True,
            )
        for change in node.changes:
            key, version = f"{node.node} {change.architecture}", change.new.version if change.new else ""
            # One restart for each version: a VM that still has the old kernel could not boot the new one.
            if versions.get(key) != version:
                outdated |= {vm.name for vm in change.vms if vm.owner == turn.session.owner}
            elif change.old != change.new and len(node.changes) == 1:
                # The owner has rolled this version back.
                list(change_kernels(images, ROLLBACK_KERNEL, nodes=[node.node]))
            versions[key] = version
    restarting = {vm.spec.name: vm.spec.generation for vm in turn.session.observe().members() if vm.spec.name in outdated}
    return KernelRecord(checked_ms=now_ms(), versions=versions, restarting=restarting, failure=failure)


def _restart(turn: ClaimedTurn, record: KernelRecord) -> KernelRecord:
    try:
        turn.set_changing(True, allows_egress=True)
    except ConflictError:
        return record  # The owner is changing the app.
    try:
        observed = turn.session.observe()
        running = [vm for vm in observed.members() if not is_off(vm) and vm.spec.job is None]
        waiting = [vm for vm in running if record.restarting.get(vm.spec.name) == vm.spec.generation]
        for vms, is_restart in ((waiting, True), (running, False)):
            plan = plan_start(turn.session.observe(), {service_of(vm.spec) for vm in vms}, is_restart=is_restart, must_run=True)
            Deployer(turn.session, turn.report, number=observed.number).apply(plan)
    except FormationError as exc:
        if isinstance(exc, TRANSIENT_ERRORS) and turn.may_retry:
            raise
        # The error may quote a log, and the journal is public.
        hint = f"see formation app show {turn.session.name}; to go back, run formation kernel rollback, and restart its VMs"
        record = replace(record, failure=Failure(message="it was not healthy after its restart", hint=hint, since_ms=0))
    turn.set_changing(False)
    return replace(record, restarting={})
