"""Turns the records of an account's services into the containers that Docker would have. Pure.

Rules:
1. A service whose labels are unknown is left out, because a proxy would publish it without its login.
2. A stand-in is no container of its own. It takes over the id and name of its original while only it serves, because a proxy
   drops a route that two containers define differently.
3. A replica has no address while it does not serve and another one does, because some proxies ignore health.
4. A service counts as running if its status or its node says so. The node says nothing while it restarts, and the status is
   late without a quorum. A sleeping service runs, because a request wakes it.
5. An app behind an update's gate stays as it was, because a proxy would refuse the requests that are meant to wait.
6. A service whose node is lost has exited, whatever its status says. Only that node could correct the status.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from formation.core.model.workload.container import docker_id
from formation.core.model.workload.gate import Gates, gate_of
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.spec import VmPhase, VmRecord
from formation.core.spec.layout import options_of
from formation.net.dns.index import Presence
from formation.node.features.docker_api.visibility import Labels, node_of

CREATED, RUNNING, PAUSED, RESTARTING, EXITED = "created", "running", "paused", "restarting", "exited"
STARTING, HEALTHY, UNHEALTHY = "starting", "healthy", "unhealthy"
_COMPOSE = "com.docker.compose"
_BEFORE_START = (VmPhase.PENDING, VmPhase.PLACING, VmPhase.FETCHING, VmPhase.ATTACHING)
_ENDED = (VmPhase.STOPPED, VmPhase.FAILED, VmPhase.GONE)
# Docker gives this status to the containers that ran when their host lost its power.
LOST_EXIT_STATUS = 255


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """What a reader's node knows about one VM of a service. The names are Docker's."""

    record: VmRecord
    labels: Labels | None
    presence: Presence | None
    """None: its node is unreachable."""
    project: str
    name: str
    networks: tuple[str, ...]
    address: str
    """The IPv4 address at which the reader reaches it if they share a network; empty: there is none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """A service as Docker would show it."""

    id: str
    name: str
    record: VmRecord
    """The VM that does its work now."""
    labels: Mapping[str, str] = field(repr=False)
    started_ms: int
    """0: never. Log viewers read from this time on, so in doubt it is too early."""
    state: str
    health: str
    """Empty: it has no health check."""
    address: str
    networks: tuple[str, ...]
    network_mode: str
    ports: tuple[tuple[int, str], ...]
    """The exposed and the published ones."""

    @property
    def is_running(self) -> bool:
        """As in Docker, a paused container counts."""
        return self.state in (RUNNING, PAUSED)


def list_containers(services: Sequence[Service]) -> dict[str, Container]:
    """Return the containers by id, with the newest first."""
    groups: dict[object, list[Service]] = defaultdict(list)
    for service in services:
        if service.labels is not None:
            groups[service.record.spec.app].append(service)
    ids = {service.record.spec.name: docker_id(service.record.vm_id) for service in services if service.labels is not None}
    found: list[Container] = []
    for group in groups.values():
        found += _containers_of(group, ids)
    return _by_id(found)


def as_lost(record: VmRecord, *, since_ms: int) -> VmRecord:
    """Return a record with the status that its node would have reported at its loss."""
    if record.status.phase in _ENDED:
        return record
    ended = {"phase": VmPhase.FAILED, "reason": "", "exit_status": LOST_EXIT_STATUS, "since_ms": since_ms}
    return msgspec.structs.replace(record, status=msgspec.structs.replace(record.status, **ended))


def with_gated(
    listed: Mapping[str, Container], before: Mapping[str, Container], gates: Gates, *, lost_node_ids: Collection[str] = ()
) -> dict[str, Container]:
    """Return a list in which the running containers of the apps behind these gates are those of the list before."""
    running = (each for each in before.values() if each.is_running and node_of(each.record) not in lost_node_ids)
    kept = [each for each in running if gate_of(each.record, gates).is_closed]
    names = {each.name for each in kept}
    return _by_id([*kept, *(each for each in listed.values() if each.name not in names)])


def _by_id(containers: Iterable[Container]) -> dict[str, Container]:
    return {each.id: each for each in sorted(containers, key=lambda each: (-each.record.created_ms, each.id))}


def network_names(containers: Iterable[Container]) -> list[str]:
    """Return the networks that any container is in."""
    names: set[str] = set()
    for container in containers:
        names.update(container.networks)
    return sorted(names)


def _containers_of(group: Sequence[Service], ids: Mapping[str, str]) -> Iterator[Container]:
    originals = [each for each in group if not each.record.spec.stands_in_for] or group[:1]
    stand_ins = [each for each in group if each.record.spec.stands_in_for and each.presence is Presence.SERVING]
    is_served = any(each.presence is Presence.SERVING for each in group)
    for original in originals:
        acting = stand_ins.pop() if stand_ins and original.presence is not Presence.SERVING else original
        container = _container(original, acting, ids)
        if is_served and acting.presence is not Presence.SERVING and container.state == RUNNING:
            container = replace(container, state=RESTARTING, address="")
        yield container


def _container(original: Service, acting: Service, ids: Mapping[str, str]) -> Container:
    spec, labels, state = acting.record.spec, acting.labels, _state(acting)
    assert labels is not None
    assert spec.app is not None
    of_compose = {
        f"{_COMPOSE}.project": original.project,
        f"{_COMPOSE}.service": spec.app.service,
        f"{_COMPOSE}.container-number": str(original.record.spec.replica or 1),
        f"{_COMPOSE}.oneoff": "False",
    }
    shared_id = ids.get(options_of(spec).network_of)
    published = ((port.guest_port, port.transport) for port in spec.host_ports)
    return Container(
        id=docker_id(original.record.vm_id),
        name=original.name,
        record=acting.record,
        labels=labels.of_image | labels.of_service | of_compose,
        started_ms=0 if state == CREATED else labels.started_ms or acting.record.created_ms,
        state=state,
        health=_health(acting, state),
        address=acting.address if state in (RUNNING, PAUSED) else "",
        networks=() if shared_id else acting.networks,
        network_mode=f"container:{shared_id}" if shared_id else min(acting.networks, default="none"),
        ports=tuple(sorted({*spec.expose, *labels.exposed_ports, *published})),
    )


def _state(service: Service) -> str:
    status = service.record.status
    reason = parse_reason(status.reason)
    if service.presence is Presence.SERVING:
        return RUNNING
    if reason in (Reason.CRASH_LOOP, Reason.RESTARTING):
        return RESTARTING
    if status.phase is VmPhase.PAUSED:
        return PAUSED
    if service.presence is Presence.STARTED or status.phase in (VmPhase.BOOTING, VmPhase.RUNNING):
        return EXITED if service.record.spec.is_in_maintenance else RUNNING
    return CREATED if status.phase in _BEFORE_START else EXITED


def _health(service: Service, state: str) -> str:
    spec, status = service.record.spec, service.record.status
    if spec.health is None or spec.job is not None or state == CREATED:
        return ""
    if service.presence is Presence.SERVING:
        return HEALTHY
    if state != RUNNING or parse_reason(status.reason) is Reason.UNHEALTHY:
        return UNHEALTHY
    return HEALTHY if status.phase is VmPhase.RUNNING else STARTING
