"""Keeps the name index in sync with the replicated state and with node liveness.

A change only triggers a fresh read of its object, so lost, duplicated or late changes are harmless, and a gap triggers a full
reload. Certified state is sufficient, because a name that is published slightly early simply leads nowhere.
"""

from __future__ import annotations

from formation.core.event import RecordKind, Topic
from formation.core.ids import NodeId, is_vm_id
from formation.core.model.workload.gate import Gate, Gates, gate_of, gates_of
from formation.core.spec import VmRecord
from formation.net.dns.index import Names
from formation.state.service import ChangeFilter, Gap, Level, StateService
from formation.supervision import TaskStatus

_CLAIMED = ("handle", "name", "ingress")
_PLACEMENT = "placement"
_WANTED = ChangeFilter(
    topics=frozenset({Topic.NODE, Topic.VM, Topic.CLAIM, Topic.ACCOUNT}), levels=frozenset({Level.CERTIFIED, Level.FINAL})
)


class NamesFeed:
    """Applies state changes to the name index."""

    def __init__(self, names: Names, state: StateService) -> None:
        self._names = names
        self._state = state
        self._gates: Gates = {}

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Follow changes until cancelled. Reports started after the initial load."""
        position = self._state.status().position
        self._take_all()
        task_status.started(None)
        async for change in self._state.changes(since=position, wanted=_WANTED):
            if isinstance(change, Gap) or self._gates != gates_of(self._state.view.workflows()):
                self._take_all()
            elif not change.void:
                self._take(change.record, change.object_id)

    def on_peer(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a node connected or disconnected."""
        self._names.set_live(node_id, is_up)

    def _take(self, record: RecordKind, object_id: str) -> None:
        space, separator, key = object_id.partition("/")
        if record is RecordKind.NODE:
            self._names.put_node(object_id, self._state.view.node(object_id))
        elif separator and space in _CLAIMED:
            self._names.put_claim(space, key, self._state.view.lease(space, key))
        else:
            vm_id = key if space == _PLACEMENT else object_id
            if is_vm_id(vm_id):
                for each in self._state.view.with_containers((vm_id,)):
                    self._put_vm(each, self._state.view.vm(each))

    def _put_vm(self, vm_id: str, vm: VmRecord | None) -> None:
        self._names.put_vm(vm_id, vm, is_gated=vm is not None and gate_of(vm, self._gates) is not Gate.OPEN)

    def _take_all(self) -> None:
        view, names = self._state.view, self._names
        self._gates = gates_of(view.workflows())
        gone = set(names.known())
        for vm in view.vms():
            self._put_vm(vm.vm_id, vm)
            gone.discard(vm.vm_id)
        for node in view.nodes():
            names.put_node(node.node_id, node)
            gone.discard(node.node_id)
        for claim_id in self._state.replica.state.claims.ids():
            space, _, key = claim_id.partition("/")
            if space in _CLAIMED:
                names.put_claim(space, key, view.lease(space, key))
                gone.discard(claim_id)
        for identity in gone:
            space, separator, key = identity.partition("/")
            if separator:
                names.put_claim(space, key, None)
            elif is_vm_id(identity):
                names.put_vm(identity, None)
            else:
                names.put_node(identity, None)
