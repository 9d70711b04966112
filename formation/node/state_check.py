"""`formation node --check`: opens a copy of the state, as a start of this version would open the original.

The node may be running. Its files are only read, and nothing is signed or sent.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.core.crypto.keys import KeyPair, read_key_file
from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.manifest import Manifest, read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.node.identity import KEY_FILE_NAME
from formation.node.settings import NodeSettings
from formation.state.repair.replay import replay
from formation.state.replica.replica import empty_replica
from formation.state.store.disk import DiskStore
from formation.vmm.disks.catalog import DiskCatalog
from formation.vmm.ledger import Ledger

# A copy that a commit or a checkpoint has overlapped may look damaged.
ATTEMPT_COUNT_MAX = 5
_RETRY_S = 0.5


def check_state(settings: NodeSettings) -> int:
    """Return the height of the replicated state. Raises FormationError if this version cannot open a file."""
    manifest = read_manifest(manifest_in_force(settings.manifest, settings.data_dir))
    folder = state_folder(settings.data_dir, manifest)
    if not folder.exists():
        return 0
    key = read_key_file(settings.data_dir / KEY_FILE_NAME)
    Ledger(settings.data_dir / "vms")
    DiskCatalog(settings.data_dir / "vms")
    for _ in range(ATTEMPT_COUNT_MAX - 1):
        try:
            return _open_copy(folder, manifest, key)
        except HostError:
            time.sleep(_RETRY_S)
    return _open_copy(folder, manifest, key)


def _open_copy(folder: Path, manifest: Manifest, key: KeyPair) -> int:
    with TemporaryDirectory(prefix="formation-state-") as scratch:
        copy = Path(scratch, folder.name)
        with disk_errors(copy):
            shutil.copytree(folder, copy)
        store, replica = DiskStore(copy), empty_replica(manifest, key)
        try:
            store.open(bytes(manifest.network_id))
            replay(replica, store.load(), name=str(folder))
        finally:
            store.close()
        return replica.state.height
