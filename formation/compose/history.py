"""What an app's earlier releases have decided about its bind mounts."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from formation.core.app import BindMount


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The default is that of a new app."""

    bind_mounts: tuple[BindMount, ...] = ()
    """The newest is last. Their volumes exist."""
    volumes: frozenset[str] = frozenset()
    """The app's volumes that exist."""
    unrecorded_copies: frozenset[tuple[str, str]] = frozenset()
    """The service and guest path of each copy in a release without `bind_mounts`."""
    older_nodes: tuple[str, ...] = ()
    """The members that have only the mounts of version 0.2.0."""
    unoffered: frozenset[Path] = frozenset()
    """The directories that no node will offer. One that is empty and has no kind yet becomes data."""
