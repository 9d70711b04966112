"""Routes state changes to the services that must reconcile. This is the only path from lower layers to higher ones.

A handler receives at most an object id and compares desired with observed state itself. Duplicate events are therefore
harmless, and each service's periodic sweep covers lost ones.

| change | reconciled |
|---|---|
| a VM was requested, started or stopped (certified), or that intent became void | the VM and the mesh |
| a VM was claimed, changed or deleted, or its placement transferred (final) | the VM and the mesh |
| a VM's backup set or copy policy changed (final) | the VM |
| a VM's networks, owner or IPv4 address changed (final), or a node's record changed | the mesh |
| an ingress claim, or a handle or name that entitles to one, changed | the mesh |
| a node's record changed, a node connected or disconnected, or a volume was released | unplaced VMs |
| a node's record or an account's records, such as its apps, changed | this node's placement obstacles |
| a local image was added or removed, or this node started or was admitted | this node's published image list |

Ordered operations take effect only when final, so their certification is ignored.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event import EVENT_TYPES, ImageDropped, ImageHeld, RecordKind, Topic, VmCopiesSet
from formation.core.event.copies import BackupEvent
from formation.core.ids import NodeId, VmId, is_vm_id
from formation.net.mesh import MeshService
from formation.node.queries.liveness import GRACE_S
from formation.pack.service import PackService
from formation.state.replica.pending_writes import Token
from formation.state.service import Change, ChangeFilter, Gap, Level, StateService
from formation.supervision import supervise
from formation.vmm.service import VmmService

# Changes by the owner. Status reports come from the lease holder and trigger nothing.
_CERTIFIED_VERBS = frozenset({"vm.requested", "vm.submitted", "vm.desired"})
_BACKUP_VERBS = frozenset(event.verb for event in EVENT_TYPES if issubclass(event, BackupEvent | VmCopiesSet))
# Changes decided by consensus. Renewals matter only to the lease holder, which already waits for them.
_FINAL_VERBS = frozenset(
    {
        *("vm.deleted", "vm.claimed", "claim.released", "claim.transferred"),
        *("vm.resized", "vm.updated", "vm.reconfigured", "vm.scaled", "volume.added", "volume.grown", "volume.removed"),
        *("vm.redefined", "vm.trial_ended", "vm.sleep_set"),
        *("volume.attached", "volume.detached", "volume.kept"),
        *("job.requested", "job.removed"),
        *("snapshot.wished", "snapshot.removed", "vm.failover_set", "vm.failover_confirmed", "vm.recovered"),
        *("vm.pinned", "vm.recovered_from_point", *_BACKUP_VERBS),
    }
)
# Changes that affect the packet filter but not the VM itself. A new owner also means different networks.
_NETWORK_VERBS = frozenset({"network.attached", "network.detached", "owner.transferred"})
# Changes that assign IPv4 addresses when they become final.
_ADDRESS_VERBS = frozenset(
    {"ipv4.range_proposed", "ipv4.configured", "node.admitted", "node.dismissed", "node.left", "invitation.redeemed"}
)
_MESH_VERBS = _NETWORK_VERBS | _ADDRESS_VERBS
# Changes that can name newly uploaded secrets.
_DEFINING_VERBS = frozenset({"workflow.started", "app.released", "vm.requested", "vm.submitted", "vm.redefined"})
_PLACEMENT_PREFIX = "placement/"
# The claims that decide which guest ports are open to the ingress.
_INGRESS_PREFIXES = ("ingress/", "handle/", "name/")
# Subscribe only to the topics of these verbs: no service needs a busy cluster's value writes.
_WANTED = ChangeFilter(topics=frozenset({Topic.NODE, Topic.IMAGE, Topic.VM, Topic.CLAIM, Topic.ACCOUNT, Topic.COMMITTEE}))

# Unplaced VMs reconciled per node change, which any peer can trigger at will. The VM manager's sweep handles the rest.
RECONCILE_COUNT_MAX = 256
# The sweep takes over after about this long.
FINAL_WAIT_S_MAX = 4.0

# Retry interval for publishing the image list. Images rarely change, and pulls can use other providers meanwhile.
RETRY_S = 10.0

log = structlog.get_logger(__name__)


class Dispatch:
    """Follows the change feed and triggers reconciliation."""

    def __init__(self, *, node_id: NodeId, state: StateService, pack: PackService, vmm: VmmService, mesh: MeshService) -> None:
        self._node_id = node_id
        self._state = state
        self._pack = pack
        self._vmm = vmm
        self._mesh = mesh
        self._peer_changed = trio.Event()
        self._images_changed = trio.Event()
        self._container_requests, self._requests_to_follow = trio.open_memory_channel[Change](RECONCILE_COUNT_MAX)
        pack.on_change(lambda: self._images_changed.set())

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_peers)
            nursery.start_soon(self._follow_container_requests)
            nursery.start_soon(supervise, "image list", self._publish_images)
            async for item in self._state.changes(wanted=_WANTED):
                if isinstance(item, Gap):
                    # The missed events may concern any VM.
                    self._mesh.reconcile_nowait()
                    self._vmm.obstacles.note_change()
                    await self._reconcile_all(only_unplaced=False)
                elif item.level is not Level.OBSERVED:
                    await self._on_change(item)

    def on_peer(self, _node_id: NodeId, _is_up: bool) -> None:
        """Note that a peer connected or disconnected, which may change where unplaced VMs go."""
        self._peer_changed.set()

    async def _on_change(self, change: Change) -> None:
        vm_id = vm_to_reconcile(change)
        is_attached = change.verb in _MESH_VERBS and change.level is Level.FINAL
        is_published = change.object_id.startswith(_INGRESS_PREFIXES)
        is_moved = vm_id is not None and change.verb not in _BACKUP_VERBS
        if is_moved or ((change.record is RecordKind.NODE or is_attached or is_published) and not change.void):
            self._mesh.reconcile_nowait()
        if change.topic in (Topic.NODE, Topic.ACCOUNT) and not change.void:
            self._vmm.obstacles.note_change()
        if change.verb in _DEFINING_VERBS:
            self._vmm.secrets.note_definition()
        if vm_id is not None:
            self._note_container_request(change)
            await self._vmm.reconcile_vm(vm_id)
        elif change.void:
            # A void operation has no effect, and its content is untrusted.
            return
        elif change.record is RecordKind.NODE or (change.verb == "volume.released" and change.level is Level.FINAL):
            await self._reconcile_all(only_unplaced=True)
        elif change.verb == "committee.proposed" and change.level is Level.FINAL:
            self._vmm.deadlines.refresh()
        elif change.verb == "image.ready" and change.node_id == self._node_id:
            self._images_changed.set()

    def _note_container_request(self, change: Change) -> None:
        record = self._state.view.vm(change.object_id)
        if change.level is Level.CERTIFIED and record is not None and record.spec.runs_in:
            # If the queue is full, the sweep finds the container.
            with suppress(trio.WouldBlock):
                self._container_requests.send_nowait(change)

    async def _follow_container_requests(self) -> None:
        """A container is placed, and its app VM is started, only when the request is final. The feed does not report that."""
        async for change in self._requests_to_follow:
            with trio.move_on_after(FINAL_WAIT_S_MAX):
                await self._state.wait_final(Token(lane=change.lane.hex(), seq=change.seq))
            self._mesh.reconcile_nowait()
            await self._vmm.reconcile_vm(VmId(change.object_id))

    async def _reconcile_all(self, *, only_unplaced: bool) -> None:
        vms = (vm for vm in self._state.view.vms() if vm.placement is None or not only_unplaced)
        for vm in islice(vms, RECONCILE_COUNT_MAX if only_unplaced else None):
            await self._vmm.reconcile_vm(vm.vm_id)

    async def _watch_peers(self) -> None:
        """Reconcile unplaced VMs when a peer connects or disconnects, and again after the grace period of `Liveness`."""
        while True:
            await self._peer_changed.wait()
            self._peer_changed = trio.Event()
            await self._reconcile_all(only_unplaced=True)
            with trio.move_on_after(GRACE_S) as scope:
                await self._peer_changed.wait()
            if scope.cancelled_caught:
                await self._reconcile_all(only_unplaced=True)

    async def _publish_images(self) -> None:
        self._images_changed.set()
        while True:
            await self._images_changed.wait()
            self._images_changed = trio.Event()
            while not self._state.status().may_write:  # noqa: ASYNC110 - no event says so: it may come with a snapshot
                # A node that is not admitted cannot publish its images; peers pull from other providers.
                await trio.sleep(RETRY_S)
            try:
                await self._compare_images()
            except FormationError as exc:
                # After a long time without a quorum the write queue is full. That must not stop the node.
                log.warning("dispatch.images_untold", reason=exc.message)
                self._images_changed.set()
                await trio.sleep(RETRY_S)

    async def _compare_images(self) -> None:
        here = set(self._pack.images())
        for image in self._state.view.images():
            is_listed = self._node_id in image.holders
            if image.digest in here and not is_listed:
                await self._state.append_event(ImageHeld(), image.digest)
            elif is_listed and image.digest not in here:
                await self._state.append_event(ImageDropped(), image.digest)


def vm_to_reconcile(change: Change) -> VmId | None:
    """Return the VM to reconcile after this change, if any."""
    if change.level is Level.OBSERVED:
        return None
    is_void = bool(change.void)
    if change.level is Level.CERTIFIED:
        wakes = change.verb in _CERTIFIED_VERBS and not is_void
    else:
        # An intent that took effect when certified can become void if a revocation is ordered before it.
        # That of a workflow's runner takes effect only now. The feed reports no others again.
        wakes = change.verb in _CERTIFIED_VERBS or (change.verb in _FINAL_VERBS and not is_void)
    vm_id = change.object_id.removeprefix(_PLACEMENT_PREFIX)
    return VmId(vm_id) if wakes and is_vm_id(vm_id) else None
