"""The jobs that read and fetch the backups at a target."""

from typing import TypedDict

from formation.api import Operation
from formation.api.backups import BackupProgress, BackupTransferLine


class ReadBackupLine(BackupTransferLine, total=False):
    """A line of the job that reads records."""

    record: str
    """The name of the record that `piece` belongs to, if the request names an app."""
    truncated: str
    """The name of a record of that app whose file has the wrong size."""


class DamagedFile(TypedDict):
    """Something that a salvaged volume has lost."""

    volume: str
    """Empty for a file of a host folder."""
    path: str
    """Within the volume, or on the host."""
    problem: str


class ImportedPoint(TypedDict):
    """The point that has a volume, which after a salvage is not the backup's. The root is in base64."""

    root: str
    size_bytes: int


class FetchBackupLine(BackupTransferLine, total=False):
    """A line of the job that fetches a backup."""

    damaged_file: DamagedFile
    damaged_image: str
    point: ImportedPoint
    """Comes with the `receipt` for it."""
    is_incomplete: bool
    """Comes with a `disk` whose data is still arriving."""


class DataProgress(TypedDict):
    """How much has arrived of the volumes that are already in use."""

    done_bytes: int
    total_bytes: int
    problem: str
    """Why data is not arriving, and the fix; empty if it is."""
    is_damaged: bool
    """The source responds, but lacks a part."""


class ShownTransfer(TypedDict):
    """What a fetch has left to the background."""

    progress: DataProgress | None
    """Null if this node has no incomplete disk of it."""


class BackupObjectsLine(BackupProgress, total=False):
    """A line of a job that opens a backup, or sends its objects in pieces. Bytes are in base64."""

    handle: str
    id: str
    piece: str
    result: None


OPEN_APP_BACKUP = Operation("POST", "/v1/app-backups/open", BackupObjectsLine)
READ_BACKUP_OBJECTS = Operation("POST", "/v1/app-backups/objects", BackupObjectsLine)
READ_APP_BACKUP = Operation("POST", "/v1/app-backups/read", ReadBackupLine)
FETCH_FOR_DRILL = Operation("POST", "/v1/app-backups/drill", BackupTransferLine)
GET_BACKUP_TRANSFER = Operation("GET", "/v1/app-backups/transfers/{id}", ShownTransfer)
FETCH_APP_BACKUP = Operation("POST", "/v1/app-backups/fetch", FetchBackupLine)
