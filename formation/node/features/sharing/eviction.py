"""Evicts a VM from this node for its operator: by moving it as a drain does, or by stopping it and keeping its disks.

The eviction is stored in the sharing policy, where it keeps the VM from running here until the operator permits it again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import structlog
import trio

from formation.api.host import EvictionResult
from formation.core.errors import ConflictError, FormationError
from formation.core.model.sharing import SharingPolicy, with_evicted
from formation.core.own_names import own_name
from formation.core.spec import VmPhase, VmRecord
from formation.node.queries.local import LocalNode
from formation.vmm.allocator.reservations import parked_at
from formation.vmm.eviction import is_idle, shall_run
from formation.vmm.migration.attempts import TRY_COUNT_MAX
from formation.vmm.service import VmmService

log = structlog.get_logger(__name__)

# A VM that is booting can migrate once it is ready, and one that is stopping once it is down. Either takes
# up to a minute under emulation.
READY_WAIT_S = 120.0
# A guest's stop timeout is usually 10 s. After this long the response says that it is still stopping.
STOP_WAIT_S = 120.0
# With a quorum, a status is certified within milliseconds.
REPORT_WAIT_S = 5.0
RETRY_PAUSE_S = 2.0
_POLL_S = 0.1


async def evict(local: LocalNode, vmm: VmmService, vm: VmRecord, *, stop: bool) -> EvictionResult:
    """Evict a VM by migrating it or, with `stop`, by stopping it.

    Raises:
      ConflictError: the VM is not on this node, or too many VMs are evicted.
      HostError: the policy cannot be stored.
    """
    vm_id, policy = vm.vm_id, vmm.sharing.current.policy

    def result(outcome: Literal["moved", "stopped", "stopping", "unmovable"], node_id: str, reason: str = "") -> EvictionResult:
        return EvictionResult(vm_id=vm_id, name=vm.spec.name, outcome=outcome, node=local.node_name(node_id), reason=reason)

    def add(policy: SharingPolicy) -> SharingPolicy:
        return with_evicted(policy, {vm_id, *(other for other in policy.evicted if local.state.view.vm(other) is not None)})

    holder = parked_at(local.state.view, vm) if vm.placement is None else vm.placement.node_id
    if holder != local.node_id:
        if vm_id in policy.evicted:
            return result("moved", holder)
        raise ConflictError(
            f"cannot evict {own_name(vm.spec.name)}: it is not on this node, {local.settings.name}",
            hint="run the command on the VM's node, which formation ps shows",
        )
    # Fail before a migration if the eviction could not be stored afterwards.
    add(policy)
    is_evicted = vm_id in policy.evicted
    if not stop and (is_idle(vm) or not is_evicted):
        try:
            holder = await _migrate(local, vmm, vm_id)
        except FormationError as exc:
            if not is_evicted:
                return result("unmovable", holder, exc.message)
    await vmm.update_policy(add)
    log.info("vm.evicted", vm_id=vm_id, holder=holder)
    if holder != local.node_id:
        return result("moved", holder)
    if not await _wait(lambda: not vmm.disk_users.uses_disks(vm_id), STOP_WAIT_S):
        return result("stopping", holder)
    await _wait(lambda: (now := local.state.view.vm(vm_id)) is None or not vmm.reservations.held(now).vcpus, REPORT_WAIT_S)
    return result("stopped", holder)


async def permit(vmm: VmmService, vm_id: str, name: str) -> EvictionResult:
    """Let an evicted VM run on this node again. It stays stopped until its owner starts it. Raises `HostError`."""
    await vmm.update_policy(lambda policy: with_evicted(policy, set(policy.evicted) - {vm_id}))
    return EvictionResult(vm_id=vm_id, name=name, outcome="permitted", node="", reason="")


async def _migrate(local: LocalNode, vmm: VmmService, vm_id: str) -> str:
    def is_settled() -> bool:
        vm = local.state.view.vm(vm_id)
        if vm is None or vm.placement is None:
            return True
        if is_idle(vm):
            is_down = vm.status.phase in (VmPhase.STOPPED, VmPhase.FAILED) and not vmm.disk_users.uses_disks(vm_id)
            return is_down and vm.status.revision == vm.spec.revision
        return not shall_run(vm) or vm.status.phase is VmPhase.RUNNING

    await _wait(is_settled, READY_WAIT_S)
    if (vm := local.state.view.vm(vm_id)) is not None and (blocker := _blocker(vm)):
        raise ConflictError(blocker, hint=f"formation vm show {vm.spec.name}")
    for _ in range(TRY_COUNT_MAX - 1):
        try:
            return await vmm.move_vm(vm_id)
        except FormationError as exc:
            if not exc.retryable:
                raise
        await trio.sleep(RETRY_PAUSE_S)
        # The outcome may only have been unknown.
        if (placement := local.state.view.claim(vm_id)) is not None and placement.node_id != local.node_id:
            return placement.node_id
    return await vmm.move_vm(vm_id)


def _blocker(vm: VmRecord) -> str:
    """Return why only its owner can make a VM movable; empty if a move may be tried."""
    if vm.placement is None:
        return "it is a standby replica with volumes on this node"
    if vm.spec.shares:
        return "it uses a shared directory of its node"
    if not (shall_run(vm) or is_idle(vm)):
        return f"it is not running; to move it, its owner must first run: formation vm stop {vm.spec.name}"
    return ""


async def _wait(is_done: Callable[[], bool], timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s):
        while not is_done():  # noqa: ASYNC110 - the conditions combine local and replicated state
            await trio.sleep(_POLL_S)
    return is_done()
