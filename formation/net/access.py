"""What this node allows each app now. Everything that enforces a permission reads it here, and `formation.node` fills it in."""

from __future__ import annotations

from collections.abc import Mapping, Set

import trio

from formation.core.model.access import allow_command, is_covered
from formation.core.spec import VmRecord

Permissions = Mapping[str, int | None]
"""For each permission, the uid that allowed it on this machine; None if the node's owner signed it."""


class AllowedAccess:
    """The permissions in force. A sealed VM has none. The gate of an update is not considered here."""

    def __init__(self) -> None:
        self.by_app: Mapping[tuple[str, str], Permissions] = {}
        """The keys are the owner and the name."""
        self.owners: Set[str] = frozenset()
        """The accounts that may allow access to their own apps."""
        self.changed = trio.Event()
        """Set, and replaced, at each change. Take it before you read the permissions, and then wait for it."""

    def replace(self, by_app: Mapping[tuple[str, str], Permissions]) -> None:
        """Put other permissions in force."""
        if by_app != self.by_app:
            self.by_app = by_app
            self.changed.set()
            self.changed = trio.Event()

    def of(self, record: VmRecord) -> Permissions:
        """Return the permissions of the app that a VM or container belongs to."""
        if record.spec.app is None or record.spec.is_sealed:
            return {}
        return self.by_app.get((record.owner, record.spec.app.app), {})

    def allows(self, record: VmRecord, permission: str) -> bool:
        """Whether a VM or container has a permission, which must be in canonical form."""
        return is_covered(permission, self.of(record))

    def device_user(self, record: VmRecord, path: str) -> int | None:
        """Return the uid with whose rights a device must be opened; None if it is not allowed."""
        return self.of(record).get(path)

    def command(self, record: VmRecord, *permissions: str) -> str:
        """Return the command that gives a VM's app these permissions when it is run on this node."""
        app = record.spec.app.app if record.spec.app else "APP"
        return allow_command(app, permissions, account="" if record.owner in self.owners else record.owner)
