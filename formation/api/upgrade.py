"""Upgrading another machine through the cluster."""

from typing import Literal, NotRequired, TypedDict

from formation.api import Operation

READ_VERB, INSTALL_VERB, UNDO_VERB = "upgrade.read", "upgrade.install", "upgrade.undo"
"""The verbs of the permits, whose object is the machine's node id."""
# A node buffers one piece for each request, before it knows who has sent it.
PIECE_SIZE_MAX_BYTES = 128 * 1024
# Ten times the size of a release's wheel.
WHEEL_SIZE_MAX_BYTES = 64 * 1024 * 1024


class InstalledVersion(TypedDict):
    """A version of Formation on a machine."""

    version: str
    digest: str
    """It identifies Formation's own files, and is empty unless the node runs from a versioned copy."""


class UpgradeFailure(TypedDict):
    """The error of a machine's own upgrade command."""

    code: str
    message: str
    hint: str


class UpgradeRun(TypedDict):
    """The latest upgrade or undo that a machine was asked for through the cluster."""

    id: str
    """The challenge that the request has used."""
    state: Literal["running", "succeeded", "failed"]
    lines: list[str]
    """The last of the command's messages."""
    line_count: int
    """How many lines it has printed in all."""
    error: NotRequired[UpgradeFailure]


class UpgradeReport(TypedDict):
    """What a machine runs, and how far its node has come."""

    challenge: str
    """The next request must sign this. It changes with each request that starts a command, and with each start of the node."""
    current: InstalledVersion
    previous: InstalledVersion | None
    """The version that an undo would return to."""
    switched_ms: int
    """When it switched from that version."""
    managed_by: Literal["formation", "apt", "container"]
    is_switching: bool
    """An upgrade or undo is running, whether it was requested through the cluster or on the machine."""
    has_quorum: bool
    is_level: bool
    height: int
    run: UpgradeRun | None
    is_owned: bool
    """Whether the responding node knows that machine as another one of the signing account's."""


# The node waits 25 s for the other machine.
GET_UPGRADE = Operation("GET", "/v1/nodes/{ref}/upgrade", UpgradeReport, timeout_s=30.0)
REQUEST_UPGRADE = Operation("POST", "/v1/nodes/{ref}/upgrade", UpgradeReport, timeout_s=30.0)
