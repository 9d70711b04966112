"""What an owner asks first. The dashboard and `formation top` both show this."""

from collections.abc import Sequence
from typing import Literal, NotRequired, TypedDict

from formation.api import Operation
from formation.api.apps import DataPlace
from formation.api.node import Trouble

Tone = Literal["good", "busy", "bad", "idle"]


class Finding(TypedDict):
    """A statement for people to read. Only evidence makes its tone `good`."""

    tone: Tone
    text: str
    hint: str
    """An explanation, or the command that improves it; may be empty."""


class AppUrl(TypedDict):
    """An address of an app, as seen from another device."""

    url: str
    remark: str
    """Why it does not work yet, from where it works, or another name for it; may be empty."""


class UseSeries(TypedDict):
    """Averages over `step_s` each, oldest first, and then the latest sample. Null is a gap in the measurements."""

    step_s: int
    cpu_percent: list[int | None]
    memory_bytes: list[int | None]
    disk_bytes: list[int | None]


class AppOverview(TypedDict):
    """An app's health, addresses, protection and use."""

    name: str
    owner: str
    state: Finding
    """Its text is the state that `app list` shows, or `degraded` while a service keeps ending."""
    vms: dict[str, Finding]
    """The state of each VM by its id, with the reason as the hint."""
    urls: list[AppUrl]
    copy: Finding
    """Of the VM whose newest copy on another node is worst."""
    backup: Finding
    """The newest one at a backup target."""
    restore: NotRequired[Finding]
    """What its restore drills have shown. It is absent without a target."""
    use: UseSeries
    data: NotRequired[list[DataPlace]]
    """Of all its VMs together."""


class Overview(TypedDict):
    """The apps, and what needs attention."""

    summary: Finding
    warnings: Sequence[Trouble]
    apps: list[AppOverview]
    vm_use: dict[str, UseSeries]
    """Of the VMs outside apps, by id."""


GET_OVERVIEW = Operation("GET", "/v1/overview", Overview)
