"""Gets the images and the template of a VM that may fail over to this node, so that its outage does not include them.

A standby node does that in advance. Any other node does it near the end of the failover delay, if it is going to be chosen.
Nothing of the VM itself runs: a template's guest has no disks, network or configuration.
"""

from __future__ import annotations

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.failover import could_host
from formation.core.ids import Digest, NodeId
from formation.core.spec import Desired, VmRecord
from formation.core.spec.architectures import running_architecture, running_image
from formation.core.spec.containers import containers_of, without_containers
from formation.vmm.dependencies import Image, Pack
from formation.vmm.devices.boot_request import boot_request
from formation.vmm.devices.ceiling import ceiling_of
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.provisioner import FETCH_DEADLINE_S, has_older_host

log = structlog.get_logger(__name__)

POLL_S = 2.0
# With the default delay, a node that only reboots is back before anything is fetched for its VMs.
LEAD_S = 120.0
# A template expires after a day without use, and a kernel update outdates it.
REPEAT_S = 6 * 3600.0
RETRY_S = 60.0


class FailoverPreparation:
    """Prepares for one VM at a time."""

    def __init__(self, context: LifecycleContext, pack: Pack) -> None:
        self._context, self._state, self._placer, self._pack = context, context.state, context.placer, pack

    async def run(self) -> None:
        """Run until cancelled."""
        repeat_at_s: dict[tuple[str, bool], float] = {}
        while True:
            await trio.sleep(POLL_S)
            expected = self._expected()
            repeat_at_s = {key: at_s for key, at_s in repeat_at_s.items() if key in expected and at_s > trio.current_time()}
            if key := next((key for key in expected if key not in repeat_at_s), None):
                is_prepared = await self._prepare(expected[key])
                repeat_at_s[key] = trio.current_time() + (REPEAT_S if is_prepared else RETRY_S)

    def _expected(self) -> dict[tuple[str, bool], VmRecord]:
        """Return the VMs that may come, by their ids and whether that is imminent. The imminent ones are first."""
        view, own_id = self._state.view, self._context.node_id
        imminent, held = {}, {}
        for vm in without_containers(view.vms()):
            if vm.placement is None or vm.placement.node_id == own_id or not vm.spec.failover_s:
                continue
            if not self._placer.is_up(vm.placement.node_id) and 0 < self._placer.failover_in_s(vm) <= LEAD_S:
                imminent[vm.vm_id, True] = vm
            elif (backups := view.backup_set(vm.vm_id)) and backups.points and own_id in backups.points[-1].holders:
                held[vm.vm_id, False] = vm
        return {key: vm for key, vm in (imminent | held).items() if self._may_come(vm, is_imminent=key[1])}

    def _may_come(self, record: VmRecord, *, is_imminent: bool) -> bool:
        own_id, spec = self._context.node_id, record.spec
        if spec.desired is not Desired.RUNNING or not self._placer.may_fail_over(record):
            return False
        if running_architecture(spec) != self._context.hypervisor.capabilities.architecture.name:
            return False
        if is_imminent:
            return self._placer.decide(record).node_id == own_id
        node = self._state.view.node(own_id)
        return node is not None and could_host(node, spec, record.owner) and not self._placer.conditions.why_closed(own_id)

    async def _prepare(self, record: VmRecord) -> bool:
        """Return whether it succeeded. If not, the start does the rest, and reports what fails."""
        try:
            with trio.fail_after(FETCH_DEADLINE_S):
                await self._prepare_boot(record, await self._image_of(record))
                for container in containers_of(record.vm_id, self._state.view.vms()):
                    await self._image_of(container)
        except (FormationError, trio.TooSlowError) as exc:
            log.info("vm.failover_not_prepared", vm_id=record.vm_id, reason=str(exc))
            return False
        return True

    async def _image_of(self, record: VmRecord) -> Image:
        digest = Digest(running_image(record.spec))
        known = self._state.view.image(digest)
        others = (NodeId(one) for one in (known.holders if known else ()) if one != self._context.node_id)
        return await self._pack.resolve_image(digest, holders=list(filter(self._placer.is_up, others)), progress=lambda _: None)

    async def _prepare_boot(self, record: VmRecord, image: Image) -> None:
        reservations, own_id = self._context.reservations, self._context.node_id
        # No template serves a VM with devices of the host, or one that must be able to move to an older node.
        if (node := reservations.node(own_id)) is None or record.spec.shares or record.spec.gpus or has_older_host(self._state):
            return
        ceiling = ceiling_of(record.spec, record.owner, reservations.sharing(own_id).policy, offer=node.capacity)
        await self._context.kernels.prepare(boot_request(record, image=image, nic=None, runs_until_s=0, ceiling=ceiling))
