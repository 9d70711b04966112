"""The files that a VM removes from a folder during the trial of an update, and the confined process that works on them.

While `trial_path` exists in a folder, the VM's virtiofsd moves each removed file to `files/NUMBER` in it. `files/NUMBER.origin`
has the path that the file had. The guest can change both, so they are untrusted. No file can be moved to another disk, so each
disk that is mounted inside the folder has such a directory too.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

import msgspec

from formation.core.errors import HostError
from formation.core.trees.databases import journal_owner
from formation.vmm.devices.folders import sandbox
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.hypervisor.hardware import Owners, Share
from formation.vmm.sandbox.mounts import writable_points_below
from formation.vmm.sandbox.virtiofsd import trial_path

PATH_SIZE_MAX_BYTES = 4096
# Enough to rename a million files. A later attempt goes on where this one was stopped.
ACTION_S_MAX = 600.0
_ORIGIN_SUFFIX = ".origin"


class Action(StrEnum):
    """Each can be repeated after an interruption."""

    KEEP = "keep"
    PUT_BACK = "put-back"
    DISCARD = "discard"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The standard input of the process."""

    action: Action
    share: str
    path: str
    owners: Owners
    vm_id: str
    release: int


def carry_out(request: Request) -> None:
    """Run the process, which dies with this thread. Raises `HostError`. Blocks."""
    arguments = (sys.executable, "-P", "-X", "utf8", "-m", __name__)
    try:
        done = subprocess.run(
            arguments, input=msgspec.json.encode(request), capture_output=True, timeout=ACTION_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError("a host folder does not respond", hint="check the disk or the file server") from exc
    if done.returncode:
        cause = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise HostError(f"{REPLACED} cannot be changed in a host folder: {cause}", hint="check its permissions and disk")


def act(root: Path, action: Action, *, vm_id: str, release: int) -> None:
    """Begin or end a trial in the folder at `root`. Raises `OSError`."""
    _act_on_disk(root, action, vm_id=vm_id, release=release)
    for point in (Path(os.fsdecode(each)) for each in writable_points_below(str(root))):
        if action is Action.KEEP:
            # The files of a disk without the directory cannot be removed, so none is lost.
            with suppress(OSError):
                _act_on_disk(point, action, vm_id=vm_id, release=release)
        elif os.path.isdir(point / REPLACED):
            _act_on_disk(point, action, vm_id=vm_id, release=release)


def _act_on_disk(root: Path, action: Action, *, vm_id: str, release: int) -> None:
    trial = root / trial_path(vm_id)
    ended = trial.with_name(f"{trial.name}-in-release-{release}")
    if action is Action.KEEP:
        if not (trial / str(release)).exists():
            # The disk may have been away when an earlier trial ended.
            _act_on_disk(root, Action.PUT_BACK, vm_id=vm_id, release=release - 1)
        _make_directories(trial / "files")
        _make_directories(trial / str(release))
        return
    # This makes virtiofsd remove files again.
    if trial.exists() and not ended.exists():
        trial.rename(ended)
    if action is Action.DISCARD and ended.exists():
        shutil.rmtree(ended)
    elif ended.exists():
        _put_back(root, ended)
        os.sync()
    for directory in (*ended.glob("[0-9]*"), ended / "files", ended, root / REPLACED):
        with suppress(OSError):
            directory.rmdir()


def _put_back(root: Path, ended: Path) -> None:
    """A file whose place is taken stays in `ended`, under its old path."""
    origins = (path for path in (ended / "files").glob(f"*{_ORIGIN_SUFFIX}") if path.stem.isdecimal())
    for origin in sorted(origins, key=lambda path: int(path.stem)):
        with origin.open("rb") as stream:
            name = stream.read(PATH_SIZE_MAX_BYTES)
        if not name or b"\0" in name or os.path.normpath(b"/_/" + name) != b"/_/" + name:
            continue
        kept, relative = origin.with_suffix(""), os.fsdecode(name)
        # An old journal would damage its database.
        places = (*(() if journal_owner(name) else (root,)), ended / "kept", ended / f"kept-{origin.stem}")
        if not os.path.lexists(kept) or any(_move(kept, place / relative) for place in places):
            origin.unlink()


def _move(source: Path, destination: Path) -> bool:
    if os.path.lexists(destination):
        return False
    try:
        _make_directories(destination.parent)
        source.rename(destination)
    except OSError:
        return False
    return True


def _make_directories(path: Path) -> None:
    """Each gets the owner and the mode of its parent, so that the services can use it."""
    if not path.is_dir():
        _make_directories(path.parent)
        path.mkdir()
        with suppress(OSError):
            os.chown(path, (parent := path.parent.stat()).st_uid, parent.st_gid)
            path.chmod(parent.st_mode & 0o777)


def main() -> None:
    """Carry out a request, or print why that has failed."""
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    share = Share(name=request.share, path=Path(request.path), is_read_only=False, owners=request.owners)
    sandbox.enter(share, program="", cache="")
    try:
        act(Path("/share"), request.action, vm_id=request.vm_id, release=request.release)
    except OSError as exc:
        sys.exit(exc.strerror)


if __name__ == "__main__":
    main()
