"""The options of a restore, as its owner has given them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from formation.apps.backups.catalog import Found, Source, source_text
from formation.core.ids import digest_of


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """The arguments of `Apps.plan_restore`, which describes them."""

    source: Source | None
    at: str | None
    machine: str
    volumes: Sequence[str]
    architecture: str
    salvages: bool
    verifies_first: bool
    folder_mode: str
    libraries: Found | None = field(default=None, repr=False)
    """As in `Choice`, but from a location that is no target of the node."""

    @property
    def is_partial(self) -> bool:
        """Whether only some volumes are restored."""
        return bool(self.volumes)

    @property
    def request(self) -> str:
        """A digest of the options that choose a backup. An `Attempt` stores it, so its input must not change."""
        parts: list[object] = [self.at, source_text(self.source)]
        if self.machine:
            parts.append(self.machine)
        if self.volumes:
            parts.append(sorted(self.volumes))
        return digest_of(repr(tuple(parts)).encode())
