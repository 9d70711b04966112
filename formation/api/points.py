"""The job that takes points of all of an app's VMs at one moment."""

from typing import NotRequired, TypedDict

from formation.api import Operation
from formation.api.backups import BackupProgress


class TakenPoints(TypedDict):
    """The points of an app's VMs that have named volumes."""

    numbers: dict[str, int]
    """By the VM's id."""
    lacks_state: NotRequired[bool]
    """Some of the state in the app's host folders could not be copied. A warning says why."""
    warnings: list[str]
    """Each guarantee that the points do not give."""


class TakenPointsLine(BackupProgress, total=False):
    """A line of that job."""

    result: TakenPoints


TAKE_APP_POINTS = Operation("POST", "/v1/apps/{name}/points", TakenPointsLine)
