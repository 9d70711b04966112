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
FETCH_APP_BACKUP = Operation("POST", "/v1/app-backups/fetch", FetchBackupLine)
