"""What this node allows each app now. Everything that enforces a permission reads it here, and `formation.node` fills it in."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Set

import trio

from formation.core.model.workload.host.access import allow_command, is_covered, is_permission
from formation.core.spec import VmRecord
from formation.core.spec.access import access_labels

Permissions = Mapping[str, int | None]
"""For each permission, the uid that allowed it on this machine; None if it applies on all of the owner's nodes."""


class AllowedAccess:
    """The permissions in force. A sealed VM has none. The gate of an update is not considered here."""

    def __init__(self) -> None:
        self.by_app: Mapping[tuple[str, str], Permissions] = {}
        """The keys are the owner and the name."""
        self.denied: Mapping[tuple[str, str], Collection[str]] = {}
        """What has been withdrawn from each app. That includes the published ports that it would reach without a permission."""
        self.owners: Set[str] = frozenset()
        """The accounts that may allow access to their own apps."""
        self.confirmed_here: Set[tuple[str, str]] = frozenset()
        """The apps whose permissions were first confirmed on this node."""
        self.unusable: Set[str] = frozenset()
        """The permissions that had an obstacle at the last check."""
        self.owner_nodes: Callable[[str], Collection[str]] = lambda _: ()
        """Returns the ids of the other nodes that an account owns, or has owned until they left the cluster."""
        self.changed = trio.Event()
        """Set, and replaced, at each change. Take it before you read the permissions, and then wait for it."""

    @property
    def labels(self) -> dict[str, str]:
        """The node labels that advertise the permissions. An app prefers another node to one that cannot honour them."""
        usable = {key: each.keys() - self.unusable for key, each in self.by_app.items()}
        return access_labels(usable, {key for key in self.confirmed_here if self.unusable.isdisjoint(self.by_app.get(key, ()))})

    def replace(
        self, by_app: Mapping[tuple[str, str], Permissions], denied: Mapping[tuple[str, str], Collection[str]] | None = None
    ) -> None:
        """Put other permissions in force."""
        if (by_app, denied or {}) != (self.by_app, self.denied):
            self.by_app, self.denied = by_app, denied or {}
            self.changed.set()
            self.changed = trio.Event()

    def of(self, record: VmRecord) -> Permissions:
        """Return the permissions of the app that a VM or container belongs to."""
        if record.spec.app is None or record.spec.is_sealed:
            return {}
        return self.by_app.get((record.owner, record.spec.app.app), {})

    def allows(self, record: VmRecord, permission: str) -> bool:
        """Whether a VM or container has a permission, which may be any text from its spec."""
        return is_permission(permission) and is_covered(permission, self.of(record))

    def device_user(self, record: VmRecord, path: str) -> int | None:
        """Return the uid with whose rights a device must be opened; None if it is not allowed."""
        return self.of(record).get(path)

    def on_host(self, record: VmRecord) -> Set[str]:
        """Return what counts on the host's kernel: what root has allowed an owner's app, or a clone's original."""
        app = record.spec.clone_of or record.spec.app_name
        allowed = self.by_app.get((record.owner, app), {}) if record.owner in self.owners else {}
        return {permission for permission, uid in allowed.items() if uid == 0}

    def command(self, record: VmRecord, *permissions: str) -> str:
        """Return the command that gives a VM's app these permissions when it is run on this node."""
        app = record.spec.app_name or "APP"
        return allow_command(app, permissions, account="" if record.owner in self.owners else record.owner)
