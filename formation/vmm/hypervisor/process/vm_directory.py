"""A VM's directory: its disks, console log and process record.

| file | lifetime | content |
|---|---|---|
| `spec.json` | process | the hypervisor's command line |
| `state.json` | process | `VmState`; written with fsync and rename |
| `disk.raw` | VM | the root disk: ext4 in a sparse file |
| `volume-NAME.raw` | volume | a volume, in the same format |
| `serial.log`, `serial.log.1` | VM | console output, with timestamps in `serial.times` and `serial.times.1` |
| `run/` | process | the hypervisor's sockets, such as `qmp.sock`, `serial.sock` and `agent.sock` |
| `to-NAME.sock` | outgoing migration | the socket to which the hypervisor sends a disk or its memory |
| `restore.sock` | process | where the node serves the disks that are still being restored |
| `capture-N.tmp` | capture | a disk's blocks that the guest has overwritten since the capture's moment |
| `paused` | until resumed | marker: paused on request, not by a full disk |
| `arriving` | incoming migration | marker: the files are an incomplete copy and may be deleted |
| `sleep/`, `sleep.tmp/` | until the guest runs | its saved memory; the second is incomplete or outdated |
| `base/` | process, sleep | hard links to the memory of the template that the guest started from; read-only |
| `layers/` | process, sleep, snapshot | hard links to the image layers of an app VM's containers; read-only |
| `node/cloning` | until a clone has its configuration | marker: the guest has not used its disks, and cannot be adopted |
| `node/seed/` | incoming migration | disks from a point, until they become the VM's |
| `node/lease` | process | the guard's first deadline, in nanoseconds of CLOCK_BOOTTIME |
| `node/lease.sock` | process | where the guard receives later deadlines |
| `node/shutdown` | process | when and how the guard asks the guest to shut down before that |
| `node/serial-output`, `node/serial-input` | process | Cloud Hypervisor's serial port; see `SerialPort` |
| `initrd.cpio` | until the process runs | the image's initrds and this VM's configuration |

The node owns the directory, and `give` grants the hypervisor access to single files. All functions here block.
"""

from __future__ import annotations

import errno
import glob
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
import structlog

from formation.backup.incomplete_disk import still_restoring, trailer_of
from formation.core.errors import HostError
from formation.core.files.atomic_write import (
    disk_errors,
    holds,
    open_parent_directory,
    replace_durably,
    sync_directory,
    sync_file,
)
from formation.core.files.formats import encode_file, read_file
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.files.reserve import is_out_of_space
from formation.core.ids import check_label, is_vm_id
from formation.core.linux.packages import install_hint
from formation.core.spec import GROWING_DISK_GIB
from formation.core.units import GIB
from formation.vmm.guard import BASE_FOLDER, LEASE_FILE, LEASE_SOCKET, SHUTDOWN_FILE
from formation.vmm.hypervisor.hardware import ROOT_DISK, Volume
from formation.vmm.hypervisor.process.handle import ProcessIdentity
from formation.vmm.hypervisor.process.jail import NODE_FOLDER, give, own_folder
from formation.vmm.hypervisor.process.layer_links import LayerLinks
from formation.vmm.hypervisor.process.layout import (
    INITRD_FILE,
    PLUGGED_FOLDER,
    RESTORE_SOCKET,
    RUN_FOLDER,
    disk_file,
    scratch_file,
)

log = structlog.get_logger(__name__)

SPEC_FILE = "spec.json"
STATE_FILE = "state.json"
PAUSED_FILE = "paused"
ARRIVING_FILE = "arriving"
SLEEP_FOLDER = "sleep"
SLEEP_SCRATCH_FOLDER = "sleep.tmp"
SLEEP_RECORDS_FOLDER = "sleeping"
"""Beside the VMs' directories, because a record names files to put into the sandbox, and a rootless process could edit it."""
CLONING_FILE = f"{NODE_FOLDER}/cloning"
GATED_FILE = f"{NODE_FOLDER}/gated"
SEED_FOLDER = f"{NODE_FOLDER}/seed"
# Files that exist only while the process does.
RUNTIME_FILES = (SPEC_FILE, STATE_FILE, PAUSED_FILE, INITRD_FILE, NODE_FOLDER, RUN_FOLDER, RESTORE_SOCKET)
# Stands in for an unlimited lease; the kernel's clocks overflow at 292 years.
_LEASE_S_MAX = 100 * 365 * 24 * 3600.0
# Creating ext4 in a sparse file takes 0.1 s; a disk that needs this long is broken.
MAKE_DISK_DEADLINE_S = 60.0
# Limit of an ext4 label.
LABEL_LENGTH_MAX = 16
# The journal of a growing disk, which ends up on the host and in each copy. The default would be 512 MiB.
_SMALL_JOURNAL = ("-J", "size=64")
# No blocks are reserved for root. `discard` tells mke2fs that the file has only zeros, so the guest need not clear its tables.
_MAKE_DISK = (
    "mke2fs",
    "-q",
    "-F",
    "-t",
    "ext4",
    "-m",
    "0",
    "-E",
    "lazy_itable_init=1,lazy_journal_init=1,discard",
)


class VmState(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The record of a VM's process, stored in `state.json`."""

    process: ProcessIdentity
    generation: int
    recipe: str = ""
    """See `BootRequest`."""
    started_ms: int
    """Milliseconds since the Unix epoch."""
    boot_ms: int | None = None
    """Set once the guest is ready."""
    stop_timeout_s: int | None = None
    """See `BootRequest`."""
    run: int = 0
    """See `BootRequest`."""


class VmDirectory:
    """One VM's directory below the node's `vms`."""

    def __init__(self, root: Path, vm_id: str) -> None:
        # The id comes from a peer, so validate it before it becomes a path.
        assert is_vm_id(vm_id), vm_id
        self.vm_id = vm_id
        self.path = root / vm_id
        self.layers = LayerLinks(self.path)
        self.sleep_record = root / SLEEP_RECORDS_FOLDER / f"{vm_id}.json"

    def make(self) -> None:
        """Create the directory, accessible only to the node and the VM's process."""
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        own_folder(self.path)

    def give(self, name: str, *, is_read_only: bool = False) -> None:
        """Let the VM's process open a file in this directory. Raises `HostError` on a disk error."""
        with host_errors(f"cannot give {self.vm_id} access to {name}"):
            give(self.path / name, self.path, is_read_only=is_read_only)

    def make_disks(self, disk_gib: int, volumes: Iterable[Volume]) -> tuple[Path, ...]:
        """Create the VM's missing disks and return their paths. On `HostError`, the new ones are removed again."""
        made: list[Path] = []
        try:
            for name, size_gib in ((ROOT_DISK, disk_gib), *((volume.name, volume.size_gib) for volume in volumes)):
                if self.make_disk(size_gib, name=name):
                    made.append(self.path / disk_file(name))
        except HostError:
            for path in made:
                path.unlink(missing_ok=True)
            raise
        return tuple(made)

    def make_empty_disks(self, sizes_bytes: Mapping[str, int]) -> tuple[Path, ...]:
        """Create the disks that a migration fills, empty or from `SEED_FOLDER`, and return their paths. Raises `HostError`."""
        paths = {self.path / disk_file(name): size_bytes for name, size_bytes in sizes_bytes.items()}
        with host_errors(f"cannot create the disks of {self.vm_id}", hint=CHECK_SPACE):
            for path, size_bytes in paths.items():
                seed = self.path / SEED_FOLDER / path.name
                with seed.open("r+b") if seed.exists() else path.open("xb") as file:
                    file.truncate(size_bytes)
                if seed.exists():
                    seed.rename(path)
                self.give(path.name)
            remove_tree(self.path / SEED_FOLDER)
        return tuple(paths)

    def make_disk(self, disk_gib: int, *, name: str = ROOT_DISK) -> bool:
        """Create and format a disk, or grow an existing one. Returns whether it was created; raises `HostError`."""
        disk = self.path / disk_file(name)
        if disk.exists():
            self.give(disk.name)
            if disk.stat().st_size < disk_gib * GIB:
                self.check_complete((name,))
                os.truncate(disk, disk_gib * GIB)
            return False
        temporary = disk.with_suffix(".tmp")
        try:
            with temporary.open("wb") as file:
                file.truncate(disk_gib * GIB)
            label = "formation" if name == ROOT_DISK else name[:LABEL_LENGTH_MAX]
            done = subprocess.run(
                [
                    *_MAKE_DISK,
                    *(_SMALL_JOURNAL if disk_gib == GROWING_DISK_GIB else ()),
                    "-L",
                    label,
                    str(temporary.absolute()),
                ],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=MAKE_DISK_DEADLINE_S,
                # If the node dies, its successor finds and kills the process by this directory.
                cwd=self.path,
                env=tool_environment(),
                check=False,
            )
            if done.returncode:
                text = done.stderr.decode(errors="replace").strip()[-200:]
                raise HostError(f"mke2fs failed: {text}", hint="check the free space on the node's disk")
            temporary.replace(disk)
            # A disk whose name is lost in a power cut would be created again, empty.
            sync_directory(self.path)
            sync_directory(self.path.parent)
        except FileNotFoundError as exc:
            raise HostError("mke2fs is not installed", hint=install_hint("mke2fs")) from exc
        except subprocess.TimeoutExpired as exc:
            raise HostError(
                f"mke2fs did not finish within {MAKE_DISK_DEADLINE_S:.0f} s", hint="check the node's disk for errors with dmesg"
            ) from exc
        except OSError as exc:
            raise HostError(
                f"cannot create a disk of {disk_gib}GiB: {exc.strerror}", hint="check the free space on the node's disk"
            ) from exc
        finally:
            temporary.unlink(missing_ok=True)
        self.give(disk.name)
        return True

    def make_scratch_file(self, name: str, size_bytes: int) -> None:
        """Create a sparse `scratch_file` for the VM's process. Raises `HostError`."""
        with disk_errors(self.path), (self.path / name).open("xb") as file:
            file.truncate(size_bytes)
        self.give(name)

    def drop_scratch_files(self) -> None:
        """Remove the files of `make_scratch_file`."""
        self._drop_entries(self._names_like(scratch_file("*")))

    def volume_path(self, name: str) -> Path:
        """Return the path of a volume's file. The name must be a DNS label."""
        check_label(name, what="volume")
        return self.path / disk_file(name)

    def volume_names(self) -> tuple[str, ...]:
        """Return the names of the volumes whose files exist."""
        return volume_names_in(self.path)

    def incomplete_disks(self) -> frozenset[str]:
        """Return the names of the disks that are still being restored. Raises `HostError`."""
        with disk_errors(self.path):
            return frozenset(name for name in (ROOT_DISK, *self.volume_names()) if trailer_of(self.path / disk_file(name)))

    def check_complete(self, names: Iterable[str]) -> None:
        """Raise `HostError` if one of these disks is still being restored."""
        if incomplete := self.incomplete_disks().intersection(names):
            raise still_restoring(min(incomplete))

    def drop_volume(self, name: str) -> None:
        """Delete a volume's file, if it exists. Raises `HostError`."""
        with host_errors(f"cannot remove volume {name}"):
            self.volume_path(name).unlink(missing_ok=True)

    def move_volume_to(self, name: str, target: Path) -> None:
        """Sync a volume's file and rename it to `target`. Raises `HostError`."""
        path = self.volume_path(name)
        with disk_errors(path):
            sync_file(path)
            os.chown(path, os.geteuid(), os.getegid())
            path.rename(target)
            sync_directory(target.parent)
            sync_directory(self.path)

    def move_volume_from(self, name: str, source: Path) -> None:
        """Rename `source` to the file of a volume that the VM lacks. Raises `HostError`."""
        path = self.volume_path(name)
        with disk_errors(path):
            self.make()
            if path.exists():
                raise FileExistsError(errno.EEXIST, "the VM already has this volume")
            source.rename(path)
            for folder in (self.path, self.path.parent, source.parent):
                sync_directory(folder)

    def mark(self, name: str) -> None:
        """Create a marker such as `PAUSED_FILE`, which survives a node restart. Raises `HostError`."""
        with host_errors(f"cannot write to the directory of {self.vm_id}"):
            (self.path / name).touch()

    def unmark(self, name: str) -> None:
        """Remove a marker. Idempotent."""
        (self.path / name).unlink(missing_ok=True)

    def is_marked(self, name: str) -> bool:
        """Whether a marker exists."""
        return (self.path / name).exists()

    def listen(self, name: str) -> socket.socket:
        """Create a listening socket in this directory for the VM's process. Raises `HostError`."""
        folder_fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self.unmark(name)
            # A unix socket's path is limited to 107 bytes.
            listener.bind(f"/proc/self/fd/{folder_fd}/{name}")
            listener.listen(1)
            self.give(name)
        except OSError as exc:
            listener.close()
            raise HostError(
                f"cannot create a socket in the directory of {self.vm_id}: {exc.strerror}", hint="see the node's log"
            ) from exc
        finally:
            os.close(folder_fd)
        return listener

    def write_initrd(self, paths: Iterable[Path], config_cpio: bytes) -> None:
        """Concatenate the initrds; the kernel unpacks archives one after the other, each padded to 4 bytes."""
        target = self.path / INITRD_FILE
        with host_errors(f"cannot write the initrd in {self.path}", hint=CHECK_SPACE), target.open("wb") as file:
            for path in paths:
                with path.open("rb") as source:
                    shutil.copyfileobj(source, file, 1024 * 1024)
                file.write(b"\0" * (-file.tell() % 4))
            file.write(config_cpio)
        os.chmod(target, 0o600)
        self.give(INITRD_FILE, is_read_only=True)

    def write_spec(self, arguments: tuple[str, ...]) -> None:
        """Record the hypervisor's command line, for operators and for host shutdown. Not synced. Raises `HostError`."""
        text = msgspec.json.format(encode_file({"arguments": arguments}), indent=1)
        with host_errors(f"cannot write {SPEC_FILE}", hint=CHECK_SPACE):
            (self.path / SPEC_FILE).write_bytes(text)

    def write_lease(self, left_s: float) -> None:
        """Set the guard's deadline to `left_s` from now, which may be infinite. On `HostError` the old deadline applies."""
        self._write_for_guard(LEASE_FILE, _deadline_text(left_s))

    def send_lease(self, left_s: float) -> None:
        """Renew a running guard's lease. Unlike `write_lease`, this writes to the disk only if the datagram is not taken."""
        try:
            with (
                open_parent_directory(LEASE_SOCKET, below=self.path) as folder_fd,
                socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock,
            ):
                sock.connect(f"/proc/self/fd/{folder_fd}/{os.path.basename(LEASE_SOCKET)}")
                sock.send(b" ".join(((self.path / LEASE_FILE).read_bytes(), _deadline_text(left_s).encode())))
        except OSError:
            self.write_lease(left_s)

    def write_shutdown(
        self, grace_s: float, agent_socket: str, messages: Iterable[bytes], *, name: str = SHUTDOWN_FILE
    ) -> None:
        """Write the guard's `SHUTDOWN_FILE` or `STOP_FILE`. Raises `HostError`."""
        lines = (str(int(grace_s * 1e9)), agent_socket, *(one.hex() for one in messages))
        self._write_for_guard(name, "\n".join(lines))

    def _write_for_guard(self, name: str, text: str) -> None:
        """Replace a file atomically. It is not synced, because the guard does not survive a host crash either."""
        path = self.path / name
        temporary = path.with_suffix(".tmp")
        if holds(path, text.encode()):
            return
        try:
            try:
                temporary.write_text(text)
                temporary.replace(path)
            except OSError as exc:
                if not (is_out_of_space(exc) and path.exists()):
                    raise
                # Overwriting needs no space. Without it, the guard would kill a VM whose lease was renewed.
                with path.open("r+") as file:
                    file.write(text.ljust(path.stat().st_size))
        except OSError as exc:
            hint = "check the free space on the node's disk"
            raise HostError(f"cannot write the {path.name} file of {self.vm_id}: {exc.strerror}", hint=hint) from exc

    def sync_disks(self) -> None:
        """Sync the disks and the directory entries, so that they survive a power cut. Raises `HostError`."""
        with disk_errors(self.path):
            for path in self.path.glob("*.raw"):
                sync_file(path)
            for folder in (self.path, self.path.parent):
                if folder.exists():
                    sync_directory(folder)

    def move_to(self, target: Path) -> None:
        """Rename this directory to `target`, on the same file system. Raises `HostError`."""
        with disk_errors(self.path):
            self.drop_runtime()
            self.drop_saved_memory()
            # Its user id becomes free for other VMs; `make` assigns a new one if the directory comes back.
            os.chown(self.path, os.geteuid(), os.getegid())
            self.path.rename(target)
            sync_directory(target.parent)
            sync_directory(self.path.parent)

    def move_from(self, source: Path) -> None:
        """Move a directory from `move_to` back into place. Raises `HostError`, for example if the VM already has files."""
        with disk_errors(self.path):
            source.rename(self.path)
            sync_directory(self.path.parent)

    def write_state(self, state: VmState) -> None:
        """Write the process record durably."""
        write_durably(self.path / STATE_FILE, encode_file(state))

    def read_state(self) -> VmState | None:
        """Read the process record; None if there is none.

        Raises:
          UnreadableFileError, StarvedError: the record cannot be read, so the process may still be running.
        """
        return read_file(self.path / STATE_FILE, VmState, fix="remove the file to restart the VM from its disks")

    def drop_runtime(self) -> None:
        """Remove the files that exist only while the process does."""
        self._drop_entries((*RUNTIME_FILES, *self._names_like(sending_socket("*"))))
        self.drop_scratch_files()
        if not self.is_marked(SLEEP_FOLDER):
            self._drop_links()

    def retire_saved_memory(self) -> None:
        """Durably make the saved memory unusable, before the guest changes its disks. Raises `HostError`."""
        if self.is_marked(SLEEP_FOLDER):
            with disk_errors(self.path):
                remove_tree(self.path / SLEEP_SCRATCH_FOLDER)
                (self.path / SLEEP_FOLDER).rename(self.path / SLEEP_SCRATCH_FOLDER)
                sync_directory(self.path)

    def drop_saved_memory(self) -> None:
        """Retire the saved memory, and free its space. Raises `HostError`."""
        was_sleeping = self.is_marked(SLEEP_FOLDER)
        self.retire_saved_memory()
        if was_sleeping:
            self.drop_base()
        with disk_errors(self.path):
            remove_tree(self.path / SLEEP_SCRATCH_FOLDER)
            self.sleep_record.unlink(missing_ok=True)

    def drop_base(self) -> None:
        """Remove the links to a template's memory and to the plugged layers. Raises `HostError`."""
        with disk_errors(self.path):
            self._drop_links()

    def _drop_links(self) -> None:
        self._drop_entries((BASE_FOLDER,))
        if self.layers.exists():
            self._drop_entries((PLUGGED_FOLDER,))

    def _names_like(self, pattern: str) -> list[str]:
        # `Path.glob` raises if another task removes the directory meanwhile.
        return glob.glob(pattern, root_dir=self.path)

    def _drop_entries(self, names: Iterable[str]) -> None:
        for name in names:
            try:
                (self.path / name).unlink(missing_ok=True)
            except IsADirectoryError:
                # `run` or `node`, or an unexpected directory in place of a file.
                remove_tree(self.path / name)

    def drop_attempt(self, *, made_disks: Iterable[Path], made_folder: bool) -> None:
        """Undo a failed boot."""
        self.drop_runtime()
        for path in made_disks:
            path.unlink(missing_ok=True)
        if made_folder:
            self.drop()

    def drop(self) -> None:
        """Remove the directory and its content. Raises `HostError`."""
        with host_errors(f"cannot remove the directory of {self.vm_id}"):
            remove_tree(self.path)
            self.sleep_record.unlink(missing_ok=True)


def tool_environment() -> dict[str, str]:
    """The environment of a host program that works in a VM's directory, which a relative PATH entry would search."""
    return {**os.environ, "PATH": os.pathsep.join([*filter(os.path.isabs, os.get_exec_path()), "/usr/sbin", "/sbin"])}


def remove_tree(folder: Path) -> None:
    """Remove a directory tree, tolerating another thread that removes it at the same time."""

    def raise_other(_: object, __: str, error: tuple[type[BaseException], BaseException, object]) -> None:
        if not isinstance(error[1], FileNotFoundError):
            raise error[1]

    try:
        shutil.rmtree(folder, onerror=raise_other)
    except RecursionError:
        # A compromised hypervisor can nest directories deeper than Python's stack.
        if subprocess.run(("rm", "-rf", "--", folder), capture_output=True, check=False).returncode:
            raise OSError(errno.ENOTEMPTY, "its subdirectories cannot be removed") from None


def sending_socket(name: str) -> str:
    """Return the name of the socket for one channel of an outgoing migration."""
    return f"to-{name}.sock"


def volume_names_in(folder: Path) -> tuple[str, ...]:
    """Return the names of the volumes in a VM's directory or snapshot."""
    before, after = disk_file("*").split("*")
    return tuple(sorted(path.name.removeprefix(before).removesuffix(after) for path in folder.glob(disk_file("*"))))


def vm_ids_in(root: Path) -> tuple[str, ...]:
    """Return the ids of all VM directories."""
    try:
        return tuple(sorted(entry.name for entry in os.scandir(root) if entry.is_dir() and is_vm_id(entry.name)))
    except FileNotFoundError:
        return ()


def write_durably(path: Path, data: bytes) -> None:
    """Replace a file so that a crash leaves either the old or the new content. Raises `HostError`."""
    with host_errors(f"cannot write {path}", hint=CHECK_SPACE):
        # Deleting a VM or a volume needs these records.
        replace_durably(path, data, kept_count=0)


def _deadline_text(left_s: float) -> str:
    return str(time.clock_gettime_ns(time.CLOCK_BOOTTIME) + int(min(left_s, _LEASE_S_MAX) * 1e9))
