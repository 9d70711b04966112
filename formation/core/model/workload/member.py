"""A VM's place in an app, and the VMs that it waits for."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

# The largest public Compose files have about 40 services.
DEPENDENCY_COUNT_MAX = 32
STAND_IN_SUFFIX = "-next"
# The ended one-offs that a service keeps. They count towards the eight stand-ins that a release may find.
ONE_OFF_KEPT_COUNT_MAX = 4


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


def names_one_off(*, name: str, stands_in_for: str) -> bool:
    """Whether a record is that of a one-off: a copy of a service's container, which runs one command of `compose run`.

    It has `stands_in_for`, so that nodes and older clients treat it as a temporary copy. Its name tells it from a stand-in.
    """
    return bool(stands_in_for) and not name.endswith(STAND_IN_SUFFIX)
