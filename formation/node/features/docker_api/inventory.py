"""Keeps the containers that one reader sees current, and remembers their latest events."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network

import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.ids import NodeId
from formation.core.linux.architecture import NATIVE
from formation.core.model.workload.container import docker_id
from formation.core.model.workload.gate import gates_of
from formation.core.spec import VmPhase, VmRecord
from formation.core.spec.lan import is_on_host_network, shares_host_network
from formation.core.units import MIB
from formation.net.containers.namespaces import PRIVATE_RANGE, network_of
from formation.net.dns.docker_names import DockerNames, project_app
from formation.node.features.docker_api.documents import Host
from formation.node.features.docker_api.events import Event, events_between
from formation.node.features.docker_api.labels import LabelCache
from formation.node.features.docker_api.listing import Container, Service, as_lost, list_containers, with_gated
from formation.node.features.docker_api.sources import Sources
from formation.node.features.docker_api.visibility import Labels, are_complete, is_in_view, node_of

# A check compares a few numbers in the node's memory. A stand-in leaves a proxy several seconds to follow.
POLL_S = 0.25
# As in Docker.
EVENT_COUNT_MAX = 256
# A proxy drops the routes that a list lacks. So the first list waits for the labels of running services, while their nodes
# learn of the reader, or connect to a node that has just started.
FIRST_LIST_WAIT_S_MAX = 20.0
# Guests keep running while their node restarts, and a proxy must keep their routes for that long.
LOST_AFTER_S = 60.0


class Inventory:
    """Has nothing until `ready` is set."""

    def __init__(self, sources: Sources, reader: VmRecord) -> None:
        self.reader = reader
        self.containers: dict[str, Container] = {}
        self.ready = trio.Event()
        self.changed = trio.Event()
        """Set, and replaced, when there are new events."""
        self.event_count = 0
        self._events: deque[Event] = deque(maxlen=EVENT_COUNT_MAX)
        self._sources, self._local, self._scopes = sources, sources.local, sources.net.scopes
        self._labels = LabelCache(sources.sharing, reader.vm_id)
        self._records: Sequence[VmRecord] = ()

    async def run(self) -> None:
        """Run until cancelled."""
        listed: object = None
        deadline_s = trio.current_time() + FIRST_LIST_WAIT_S_MAX
        async with trio.open_nursery() as nursery:
            while True:
                if (inputs := self._inputs()) != listed:
                    listed = inputs
                    self._update()
                self._labels.fetch_due(nursery)
                if trio.current_time() >= deadline_s or all(self._labels.get(each.vm_id) for each in self._running()):
                    self.ready.set()
                await trio.sleep(POLL_S)

    @property
    def host(self) -> Host:
        """The reader's node."""
        capacity = self._sources.vmm.capacity.current
        mesh_range = self._local.state.view.ipv4_range() if self._is_on_mesh(self.reader) else None
        return Host(
            id=docker_id(self.reader.owner),
            name=self._local.settings.name,
            architecture=NATIVE.name,
            cpu_count=os.cpu_count() or 1,
            memory_bytes=capacity.memory_mib * MIB,
            subnet=mesh_range or IPv4Network(PRIVATE_RANGE),
        )

    def events_after(self, count: int) -> list[Event]:
        """Return what is kept of the events since `event_count` had this value."""
        return list(self._events)[count - self.event_count :] if count < self.event_count else []

    def left_out(self) -> Iterator[tuple[VmRecord, FormationError]]:
        """Yield the running services in the reader's networks that it does not see, each with the cause."""
        for record in self._running():
            if self._known_labels(record) or not self._shares_network(record):
                continue
            if self._labels.get(record.vm_id):
                yield record, ConflictError("its release has no record of its labels", hint="run formation up in its project")
            elif failure := self._labels.failure(record.vm_id):
                yield record, failure

    def _shares_network(self, record: VmRecord) -> bool:
        return not set(record.spec.networks).isdisjoint(self.reader.spec.networks)

    def _running(self) -> Iterator[VmRecord]:
        return (each for each in self._records if each.status.phase is VmPhase.RUNNING)

    def _inputs(self) -> object:
        """Return a value that changes whenever the list may."""
        view, scopes = self._local.state.view, self._scopes
        addresses = [view.guest_ipv4_address(each.vm_id) for each in self._records], self._private_addresses()
        return (
            view.vms(),
            scopes.names.serial,
            scopes.networks.serial,
            self._labels.serial,
            addresses,
            gates_of(view.workflows()),
            self._lost_node_ids(),
        )

    def _lost_node_ids(self) -> set[str]:
        node_ids = set(map(node_of, self._records))
        return {node_id for node_id in node_ids if self._local.liveness.silent_s(NodeId(node_id)) > LOST_AFTER_S}

    def _as_known(self, record: VmRecord) -> VmRecord:
        silent_s = self._local.liveness.silent_s(NodeId(node_of(record)))
        return as_lost(record, since_ms=self._local.now_ms() - round(silent_s * 1000)) if silent_s > LOST_AFTER_S else record

    def _update(self) -> None:
        view = self._local.state.view
        self.reader = view.vm(self.reader.vm_id) or self.reader
        self._records = [self._as_known(each) for each in view.vms() if is_in_view(self.reader, each) and node_of(each)]
        self._labels.follow(self._records)
        by_name = {each.spec.name: each for each in self._records}
        services = [self._describe(each, namespace=by_name.get(network_of(each), each)) for each in self._records]
        before, gates = self.containers, gates_of(view.workflows())
        self.containers = with_gated(list_containers(services), before, gates, lost_node_ids=self._lost_node_ids())
        if self.ready.is_set() and (events := list(events_between(before, self.containers, now_ns=self._local.clock.now_ns()))):
            self._events += events
            self.event_count += len(events)
            self.changed.set()
            self.changed = trio.Event()

    def _describe(self, record: VmRecord, *, namespace: VmRecord) -> Service:
        names = DockerNames(self._scopes.networks, record.owner)
        networks = tuple(names.network(each, namespace.spec) for each in namespace.spec.networks)
        # A proxy then connects to its host, as in Docker.
        is_at_host = is_on_host_network(namespace.spec) and not self._shares_network(namespace)
        is_at_host |= shares_host_network(namespace.spec)
        return Service(
            record=record,
            labels=self._known_labels(record),
            presence=self._scopes.names.presence(node_of(record), record.vm_id),
            project=names.project(project_app(record.spec)),
            name=names.container(record.spec),
            networks=("host",) if is_at_host else networks,
            address="" if is_at_host else self._address(namespace),
        )

    def _known_labels(self, record: VmRecord) -> Labels | None:
        labels = self._labels.get(record.vm_id)
        project = self._scopes.networks.project_names(record.owner, project_app(record.spec))
        return labels if labels and are_complete(labels, record, project) else None

    def _address(self, record: VmRecord) -> str:
        if self._is_on_mesh(self.reader) and self._is_on_mesh(record):
            return str(self._local.state.view.guest_ipv4_address(record.vm_id) or "")
        return self._private_addresses().get(record.vm_id, "")

    def _is_on_mesh(self, record: VmRecord) -> bool:
        node = self._local.state.view.node(node_of(record))
        return node is not None and node.has_vm_mesh

    def _private_addresses(self) -> dict[str, str]:
        return self._sources.vmm.context.apps.networks.private_addresses(self.reader.spec.runs_in_id or "")
