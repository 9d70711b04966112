"""The jobs that read and fetch the backups at a target."""

from formation.api import Operation
from formation.api.backups import BackupTransferLine

READ_APP_BACKUP = Operation("POST", "/v1/app-backups/read", BackupTransferLine)
FETCH_APP_BACKUP = Operation("POST", "/v1/app-backups/fetch", BackupTransferLine)
