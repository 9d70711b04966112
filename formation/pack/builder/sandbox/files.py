"""Writes files into a step's root filesystem from inside a chroot, so that symbolic links cannot lead out of it.

A COPY to /lib/x lands in /usr/lib if /lib is a link, and a hostile link such as `/srv -> /proc/1/root` resolves inside the
image. The last path component is replaced rather than followed, unless it is a directory. A single file whose target is a
directory, or a link to one, goes into that directory.

Call every function except `in_tree` through `in_tree`.
"""

from __future__ import annotations

import os
import shutil
import stat
import tarfile
from collections.abc import Callable, Iterable, Mapping
from typing import IO

from formation.core.errors import FormationError, HostError, UsageError
from formation.core.units import MIB
from formation.pack.base.users import ACCOUNT_TABLES
from formation.pack.fs.cpio import CpioEntry

# The size limit of an image's passwd, group or shadow file.
TABLE_SIZE_MAX_BYTES = 1 * MIB
# tarfile reads 10 KiB at a time by default, and copies the rest of its buffer for each header.
_STREAM_BUFFER_BYTES = 64 * 1024
_POLICY = "/usr/sbin/policy-rc.d"
# Exit status 101 forbids the action.
_POLICY_TEXT = b"#!/bin/sh\n# formation: nothing starts while an image is built\nexit 101\n"


def in_tree(root: str, work: Callable[[], None]) -> None:
    """Run `work` in a child process chrooted to `root`, and re-raise its UsageError or HostError."""
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        status = 1
        try:
            os.chroot(root)
            os.chdir("/")
            work()
            status = 0
        except UsageError as exc:
            os.write(write_fd, f"u{exc.message}\n{exc.hint}".encode())
        except FormationError as exc:
            os.write(write_fd, f"h{exc.message}\n{exc.hint}".encode())
        except (OSError, tarfile.TarError) as exc:
            os.write(write_fd, f"h{exc}\ncheck that the disk is not full".encode())
        finally:
            os._exit(status)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as report:
        message, _, hint = report.read().decode(errors="replace").partition("\n")
    _, status = os.waitpid(child, 0)
    if status:
        kind = UsageError if message.startswith("u") else HostError
        raise kind(message[1:] or "the build worker exited while writing files", hint=hint)


def write_archive(stream: IO[bytes], *, owner: str, group: str, single_name: str = "") -> None:
    """Extract a tar stream of files, directories and symbolic links relative to /.

    Args:
      owner, group: names or numeric ids that will own the files.
      single_name: for a single file whose target is a directory, the name that it gets inside that directory.

    Raises:
      UsageError: the image has no such user or group, or a file conflicts with a directory.
    """
    user_id, group_id = _id_of(owner, "passwd"), _id_of(group, "group")
    with tarfile.open(fileobj=stream, mode="r|", bufsize=_STREAM_BUFFER_BYTES) as archive:
        for member in archive:
            path = "/" + member.name
            if single_name and os.path.isdir(path):
                path = f"{path}/{single_name}"
            if member.isdir():
                if make_directory(path):
                    os.chown(path, user_id, group_id)
                    os.chmod(path, member.mode)
                continue
            _clear_path(path)
            if member.issym():
                os.symlink(member.linkname, path)
            else:
                source = archive.extractfile(member)
                assert source is not None
                with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                    shutil.copyfileobj(source, file, MIB)
            os.chown(path, user_id, group_id, follow_symlinks=False)
            if not member.issym():
                # chown clears the setuid and setgid bits, so chmod comes second.
                os.chmod(path, member.mode)


def write_entries(entries: Iterable[CpioEntry]) -> None:
    """Write in-memory entries into the image."""
    for entry in entries:
        path = "/" + entry.name
        if stat.S_ISDIR(entry.mode):
            if not make_directory(path):
                continue
        else:
            _clear_path(path)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(entry.data)
        os.chown(path, entry.owner_id, entry.owner_id)
        os.chmod(path, stat.S_IMODE(entry.mode))


def read_tables() -> Mapping[str, bytes]:
    """Read those of the image's passwd, group and shadow files that exist."""
    found = {}
    for name in ACCOUNT_TABLES:
        try:
            with open(os.open(f"/etc/{name}", os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                found[name] = file.read(TABLE_SIZE_MAX_BYTES)
        except FileNotFoundError:
            continue
    return found


def forbid_services() -> None:
    """Prevent packages from starting services during installation; see Debian's policy-rc.d(8)."""
    if os.path.isdir(os.path.dirname(_POLICY)) and not os.path.lexists(_POLICY):
        with open(os.open(_POLICY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "wb") as file:
            file.write(_POLICY_TEXT)


def allow_services() -> None:
    """Undo `forbid_services`."""
    if os.path.isfile(_POLICY) and not os.path.islink(_POLICY):
        with open(_POLICY, "rb") as file:
            is_ours = file.read(len(_POLICY_TEXT) + 1) == _POLICY_TEXT
        if is_ours:
            os.unlink(_POLICY)


def make_directory(path: str) -> bool:
    """Create a directory and its parents, and return whether it is new. Raises UsageError if a file is in the way."""
    if os.path.isdir(path):
        return False
    # As in Docker, a link to a missing directory creates that directory.
    path = os.path.realpath(path)
    if os.path.lexists(path):
        raise _clash(path)
    above = os.path.dirname(path)
    if above != path:
        make_directory(above)
    os.mkdir(path, 0o755)
    return True


def _clear_path(path: str) -> None:
    """Create the parent of `path` and remove any file at `path`."""
    make_directory(os.path.dirname(path))
    if os.path.isdir(path) and not os.path.islink(path):
        raise _clash(path)
    if os.path.lexists(path):
        os.unlink(path)


def _clash(path: str) -> UsageError:
    return UsageError(
        f"expected {path} to be a file or a directory, not both", hint="end the target with / to copy into a directory"
    )


def _id_of(name: str, table: str) -> int:
    if name.isdigit():
        return int(name)
    if name == "root":
        return 0
    rows = (row.split(":") for row in read_tables().get(table, b"").decode(errors="replace").splitlines())
    for row in rows:
        if len(row) > 2 and row[0] == name and row[2].isdigit():
            return int(row[2])
    what = "user" if table == "passwd" else "group"
    raise UsageError(
        f"the image has no {what} named {name!r} at this step",
        hint="create it with USER, or install a package that creates it in an earlier step",
    )
