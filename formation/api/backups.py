"""Backup sets and their points, backup targets, and the jobs that take, check and fetch backups."""

from typing import Literal, NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import BackupSetJson, PointJson


class ShownPoint(PointJson):
    """A point's record, as seen from this node."""

    holder_names: list[str]
    """In the order of `holders`."""
    unreachable: list[str]
    """The names of the holders that this node cannot reach."""
    kept_by: list[str]
    """The rules that keep it; see docs/reference/backups.md. Without one, it is removed when the next point is recorded."""


class ShownBackups(BackupSetJson):
    """The backups of one VM, or of one imported file."""

    points: list[ShownPoint]  # type: ignore[misc]
    state: Literal["active", "deleted", "imported"]
    """Whether the VM still exists."""
    expiry_ms: int
    """When the points that are neither named nor in use are removed; 0: the VM exists, or there are no such points."""
    owner_handle: str
    """Empty if the account has none."""
    app_vm: NotRequired[str]
    """Present if these are a container's backups: the name of the app VM whose points they are."""
    app_vm_id: NotRequired[str]
    """The id of the set that stores them."""


class PointRoot(TypedDict):
    """A point's encrypted root object, in base64."""

    root: str


class BackupProgress(TypedDict, total=False):
    """What a job is doing. Its last line has the `result` instead."""

    activity: str
    done_bytes: int
    total_bytes: int


class TakenPoint(TypedDict):
    """A point's set and number."""

    set_id: str
    number: int
    warnings: NotRequired[list[str]]
    """Each guarantee that the point does not give."""


class TakenPointLine(BackupProgress, total=False):
    """A line of the job that takes or exports a point."""

    result: TakenPoint


class FetchedDisk(TypedDict):
    """The file to which a volume was written."""

    disk_id: str
    used_mib: int


class BackupTransferLine(BackupProgress, total=False):
    """A line of a job that imports, reads or fetches a backup, or removes a target. Bytes are in base64."""

    piece: str
    receipt: str
    disk: FetchedDisk
    result: None


class TargetSchedule(TypedDict):
    """How often a target gets a backup, and of how many periods it keeps the first one."""

    every_s: int
    hourly: int
    daily: int
    monthly: int


class LastAppBackup(TypedDict):
    """The last backup of an app to a target, and the last attempt."""

    done_ms: int
    removed_release_ms: int
    tried_ms: int
    keys: list[str]
    error: str
    hint: str
    warnings: NotRequired[list[str]]
    """The guarantees that the last backup does not give."""


DrillOutcome = Literal["passed", "failed", "inconclusive", "not run"]


class ShownDrill(TypedDict):
    """What the restore drills of an app at a target have shown."""

    app: str
    owner: str
    target: str
    outcome: DrillOutcome | None
    """That of the last drill, which the next four fields describe; null: there was none."""
    at_ms: int
    taken_ms: int
    """The time of its backup; 0: it has read none."""
    cause: str
    hint: str
    passed_ms: int
    """When a restore last worked; 0: never."""
    lacks_folders: bool
    """The app then had host folders or shares, which were not restored."""
    is_failing: bool
    """The last drill that ran has failed."""
    next_ms: int
    """0: only on request."""
    text: str
    """A summary for people."""


class ShownTarget(BackupProgress):
    """A backup target. Only its own node knows its location, its schedule and its apps."""

    name: str
    node_id: str
    node: str
    is_node_up: bool
    location: str
    schedule: TargetSchedule | None
    apps: dict[str, LastAppBackup]
    damaged_ms: NotRequired[dict[str, list[int]]]
    """By app, the times of the backups that are known to be damaged."""
    verified_ms: NotRequired[int]
    """All of its packs and records have been written or read since then; 0: not known."""
    inspected_ms: NotRequired[dict[str, int]]
    """By app, when its backups were last pruned or otherwise looked at."""
    verify_limit_bytes: NotRequired[int | None]
    """How much scheduled verification may download in a month; null: any amount."""
    folders_size_bytes: NotRequired[int]
    """The space that the host folders of all apps took when it was last verified or pruned."""
    away_s: NotRequired[int]
    is_away: NotRequired[bool]
    """Its disk is unplugged, and has not been for longer than `away_s`."""
    notes: NotRequired[list[str]]
    """What its owner should know about the stored backups."""
    drill_every_s: NotRequired[int]
    """The interval of its restore drills; 0: only on request."""
    drills: NotRequired[list[ShownDrill]]


class ShownTargets(TypedDict):
    """An account's backup targets."""

    targets: list[ShownTarget]


class AddedTarget(TypedDict):
    """Whether a new target would be lost with the node's data, and what else its owner should know."""

    is_on_data_disk: bool
    notes: NotRequired[list[str]]


class AddedTargetLine(BackupProgress, total=False):
    """A line of the job that adds a target."""

    result: AddedTarget


class CheckedBackups(TypedDict):
    """The state of an app's backups at a target."""

    target: str
    app: str
    whole_count: int | None
    """Null if this node has made none."""
    size_bytes: int
    damaged_ms: list[int]
    unchecked_count: int
    """Those that another node or another key has made."""


class CheckedBackupsLine(BackupProgress, total=False):
    """A line of the job that checks a target."""

    result: list[CheckedBackups]


class PrunedBackups(TypedDict):
    """What pruning has done to an app's backups at a target. The sizes do not include host folders."""

    target: str
    app: str
    removed_count: int
    kept_count: int
    freed_bytes: int
    size_bytes: int


class PrunedBackupsLine(BackupProgress, total=False):
    """A line of the job that prunes a target."""

    result: list[PrunedBackups]


class BackupFailure(TypedDict):
    """Why a target did not get a backup."""

    code: str
    message: str
    hint: str


class SentBackup(TypedDict):
    """An app's backup to one target: its time and size, or else its failure."""

    target: str
    node: str
    taken_ms: NotRequired[int]
    sent_bytes: NotRequired[int]
    failure: NotRequired[BackupFailure]
    pause_ms: NotRequired[int]
    """How long the app's writes waited."""
    warnings: NotRequired[list[str]]
    """What the owner should know although the backup succeeded."""


class SentBackupsLine(BackupProgress, total=False):
    """A line of the job that backs up an app."""

    result: list[SentBackup]


LIST_BACKUPS = Operation("GET", "/v1/backups", list[ShownBackups])
GET_BACKUPS = Operation("GET", "/v1/backups/{id}", ShownBackups)
TAKE_POINT = Operation("POST", "/v1/backups/{id}/points", TakenPointLine)
# The node may first fetch the point's index from a holder.
GET_POINT_ROOT = Operation("GET", "/v1/backups/{id}/points/{number}/root", PointRoot, timeout_s=600.0)
IMPORT_POINT = Operation("POST", "/v1/backups/{id}/import", BackupTransferLine)
LIST_TARGETS = Operation("GET", "/v1/backup-targets", ShownTargets, timeout_s=30.0)
ADD_TARGET = Operation("POST", "/v1/backup-targets/{name}", AddedTargetLine)
REMOVE_TARGET = Operation("POST", "/v1/backup-targets/{name}/remove", BackupTransferLine)
CHECK_TARGET = Operation("POST", "/v1/backup-targets/{name}/check", CheckedBackupsLine)
PRUNE_TARGET = Operation("POST", "/v1/backup-targets/{name}/prune", PrunedBackupsLine)
BACK_UP_APP = Operation("POST", "/v1/apps/{name}/backups", SentBackupsLine)
