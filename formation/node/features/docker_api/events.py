"""Derives Docker's events from two successive lists of containers. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from formation.node.features.docker_api.listing import HEALTHY, PAUSED, UNHEALTHY, Container


@dataclass(frozen=True, slots=True)
class Event:
    """Something that has happened to a container."""

    action: str
    container: Container
    time_ns: int


def events_between(old: Mapping[str, Container], new: Mapping[str, Container], *, now_ns: int) -> Iterator[Event]:
    """Yield the events that lead from one list to the other."""
    for container_id, container in {**old, **new}.items():
        for action in _actions(old.get(container_id), new.get(container_id)):
            yield Event(action, container, now_ns)


def _actions(old: Container | None, new: Container | None) -> Iterator[str]:
    is_same_run = _run_of(old) == _run_of(new)
    if old is None:
        yield "create"
    elif old.is_running and not is_same_run:
        yield from ("stop", "die")
    if new is None:
        yield "destroy"
    elif new.is_running:
        yield from _while_running(old if is_same_run else None, new)


def _while_running(old: Container | None, new: Container) -> Iterator[str]:
    if old is None:
        yield "start"
    elif old.state != new.state:
        yield "pause" if new.state == PAUSED else "unpause"
    if new.health in (HEALTHY, UNHEALTHY) and (old is None or old.health != new.health):
        yield f"health_status: {new.health}"


def _run_of(container: Container | None) -> object:
    """Return what cannot change while a container of Docker's runs. Clients read it again only after a `start`."""
    if container is None or not container.is_running:
        return None
    record = container.record
    # A followed log ends with a move.
    place = record.vm_id, record.placement and record.placement.node_id
    return place, container.name, container.labels, container.address, container.networks, container.ports
