"""A VM's place in an app, and the VMs that it waits for."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

# The largest public Compose files have about 40 services.
DEPENDENCY_COUNT_MAX = 32


Name = Annotated[str, msgspec.Meta(max_length=63)]


class AppMember(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Identifies the service of an app that a VM runs."""

    app: Name
    """A DNS label, unique within the account."""
    service: Name
    """The service's name in the Compose file."""


class Condition(StrEnum):
    """What a VM waits for."""

    STARTED = "started"
    HEALTHY = "healthy"
    COMPLETED = "completed"
    """The other VM's service has ended with status 0."""


class Dependency(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A condition that must hold whenever a VM boots."""

    name: Name
    """A VM or service of the same owner."""
    condition: Condition = Condition.STARTED
    is_required: bool = True
