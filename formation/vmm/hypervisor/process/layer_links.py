"""Hard links by which an app VM's hypervisor opens the image layers of its containers.

The sandbox is fixed when the process starts, and must not show the node's other images. So it has one read-only directory, into
which the node links each layer under its serial. A link also keeps its layer when the image is removed from the node.

| directory | content |
|---|---|
| `layers/plugged/` | at least the layers that the running or sleeping guest has |
| `layers/snapshot.NAME/` | the layers that the guest had in a snapshot with memory |

No link may be elsewhere in the VM's directory, where a rootless hypervisor could write to it. All methods block.
"""

from __future__ import annotations

import errno
import glob
import os
import shutil
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from formation.core.errors import ConflictError
from formation.core.files.atomic_write import disk_errors, sync_directory, sync_file
from formation.vmm.hypervisor.hardware import layer_serial_of
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process.layout import LAYERS_FOLDER, PLUGGED_FOLDER

_SNAPSHOT_PREFIX = "snapshot."
# The images are on another file system, or belong to another user.
_CANNOT_LINK = (errno.EXDEV, errno.EPERM, errno.EMLINK)


class LayerLinks:
    """The links in one VM's directory. The methods that change them raise `HostError`."""

    def __init__(self, vm_dir: Path) -> None:
        self._root = vm_dir / LAYERS_FOLDER
        self._plugged = vm_dir / PLUGGED_FOLDER

    def make(self) -> None:
        """Create the directories, before the sandbox is built."""
        with disk_errors(self._root):
            for folder in (self._root, self._plugged):
                folder.mkdir(exist_ok=True)
                folder.chmod(0o755)

    def exists(self) -> bool:
        """Whether the VM was started as an app VM."""
        # Without root and Landlock, the hypervisor of any other VM could create this name as a symbolic link.
        return not self._root.is_symlink() and self._plugged.is_dir()

    def serials(self) -> frozenset[str]:
        """Return the serials of the layers that the hypervisor can open."""
        return frozenset(glob.glob("*", root_dir=self._plugged) if self.exists() else ())

    def add(self, paths: Mapping[str, Path]) -> None:
        """Let the hypervisor open these files, by serial. Idempotent."""
        for serial, path in paths.items():
            if not (self._plugged / serial).exists():
                with disk_errors(path):
                    _link(path, self._plugged / serial)

    def keep(self, serials: Iterable[str]) -> None:
        """Remove all other layers."""
        with disk_errors(self._plugged):
            for serial in self.serials().difference(serials):
                (self._plugged / serial).unlink(missing_ok=True)

    def sync(self) -> None:
        """Make the links survive a power cut."""
        if self.exists():
            with disk_errors(self._root):
                for folder in (*self._root.iterdir(), self._root, self._root.parent):
                    sync_directory(folder)

    def restore(self, serials: Collection[str], request: BootRequest) -> None:
        """Add the layers of a saved or incoming guest. Raises `ConflictError` if it names one that is not the VM's."""
        known = {layer_serial_of(path): path for path in request.plugged_layers}
        if request.snapshot is not None:
            known |= {path.name: path for path in self._of_snapshot(request.snapshot.name).glob("*")}
        if any(serial not in known for serial in serials):
            raise ConflictError(
                "the guest uses a layer of an image that none of its services has on this node",
                hint="wait until the app's update has finished, or restart the app",
            )
        self.add({serial: known[serial] for serial in serials})

    def hold_for_snapshot(self, name: str) -> None:
        """Keep the guest's present layers until `keep_snapshots` omits this name."""
        if serials := self.serials():
            folder = self._of_snapshot(name)
            with disk_errors(folder):
                folder.mkdir(mode=0o700, exist_ok=True)
                for serial in serials.difference(os.listdir(folder)):
                    _link(self._plugged / serial, folder / serial)
            self.sync()

    def keep_snapshots(self, names: Iterable[str]) -> None:
        """Release the layers of all other snapshots."""
        if self._root.is_symlink():
            return
        with disk_errors(self._root):
            for folder in set(self._root.glob(f"{_SNAPSHOT_PREFIX}*")).difference(map(self._of_snapshot, names)):
                shutil.rmtree(folder)

    def _of_snapshot(self, name: str) -> Path:
        return self._root / (_SNAPSHOT_PREFIX + name)


def _link(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError as exc:
        if exc.errno not in _CANNOT_LINK:
            raise
        _copy(source, target)


def _copy(source: Path, target: Path) -> None:
    partial = target.with_name("partial")
    partial.unlink(missing_ok=True)
    try:
        shutil.copyfile(source, partial)
        partial.chmod(0o444)
        sync_file(partial)
        partial.rename(target)
    finally:
        partial.unlink(missing_ok=True)
