"""What a feature contributes to the node. Each entry of `formation.node.features` declares one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from formation.api.node import Trouble
from formation.core.model.saved_settings import SettingsSource
from formation.node.http.route import ApiRoute
from formation.node.observability.doctor import Finding
from formation.node.observability.prometheus import MetricSnapshot
from formation.node.owner.problem import Source
from formation.supervision import Service, Task

Findings = Mapping[str, Finding]
"""These are results for `doctor`, by the name that it shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """An error in any of these parts stays inside that part, except in a vital service."""

    name: str
    tasks: Sequence[Task | Service] = ()
    """These start first. They do their I/O through the node's adapters, so they also run in the simulator."""
    host_tasks: Sequence[Task | Service] = ()
    """These use the machine directly, as a listener does."""
    port_tasks: Sequence[Task | Service] = ()
    """These open ports for apps. They start last, so that an app cannot take one of the node's own ports."""
    routes: Sequence[ApiRoute] = ()
    problems: Sequence[Source] = ()
    """`status` shows what these return, and the owner is notified of it."""
    advice: Sequence[Callable[[], Iterable[Trouble]]] = ()
    """`status` shows what these return, but nobody is notified."""
    probes: Sequence[Callable[[], Awaitable[Findings | None]]] = ()
    """`doctor` first runs these concurrently. They may query other nodes or the disk."""
    checks: Sequence[Callable[[], Findings]] = ()
    """`doctor` then calls these, which must not block."""
    settings: Sequence[SettingsSource] = ()
    """These add what an owner has set to each backup, so that a new machine gets it back."""
    metrics: Sequence[Callable[[MetricSnapshot], None]] = ()
