"""Changes a tree on this machine with files from a guest, which is untrusted.

Files are first created exclusively in a new private directory, so no link from the guest is ever followed. Then they are
renamed into place. No device and no setuid or setgid file is created, and only root restores owners.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from formation.client.trees.channel import Channel
from formation.client.trees.local import changed_error, size_of
from formation.client.trees.merge import Plan
from formation.client.trees.reading import Blocks, read_files
from formation.core.errors import HostError, UsageError
from formation.core.trees.entries import NO_TIME, ROOT, Entry, ancestors, join, shown, tops
from formation.core.trees.wire import add_block

WORK_NAME = ".formation-fetching"
# Removing a deeper tree after a failure would exhaust Python's stack.
DEPTH_MAX = 256


def download(
    channel: Channel, subpath: bytes, plan: Plan, destination: Path, *, kept: Path | None = None
) -> dict[bytes, Entry]:
    """Carry out a plan whose source is the guest, and return the entries that were written, with digests.

    Args:
      destination: not a symbolic link.
      kept: a new path for what the plan displaces.
    """
    if deepest := next((path for path in plan.puts if path.count(b"/") >= DEPTH_MAX), None):
        raise UsageError(f"{shown(deepest[:80])}… has more than {DEPTH_MAX} levels", hint="export it as a tar file")
    root = os.fsencode(destination)
    channel.meter.begin("fetching", size_of(plan.puts, plan.puts))
    with _write_errors(destination), _work_directory(destination, is_inside=ROOT not in plan.puts) as work:
        new = join(work, b"new")
        written = _stage(channel, subpath, plan, new)
        channel.meter.begin("finishing")
        for path in tops(plan.removals):
            channel.meter.tick()
            if kept is not None and path in plan.displaced:
                name = join(os.fsencode(kept), path)
                os.makedirs(os.path.dirname(name), exist_ok=True)
                shutil.move(os.fsdecode(join(root, path)), os.fsdecode(name))
            elif path not in written or written[path].is_directory or _is_directory(join(root, path)):
                _remove(join(root, path))
        for path in tops(written):
            channel.meter.tick()
            # The file may be new, or the file system may ignore case.
            if path not in plan.removals and os.path.lexists(join(root, path)):
                raise changed_error(join(root, path))
            os.replace(join(new, path), join(root, path))
    with _write_errors(destination):
        directories = {path: entry for path, entry in written.items() if entry.is_directory}
        for path, entry in sorted((directories | plan.attributes).items(), reverse=True):
            channel.meter.tick()
            _set_attributes(join(root, path), entry)
    return written


def _stage(channel: Channel, subpath: bytes, plan: Plan, new: bytes) -> dict[bytes, Entry]:
    written, first_names = dict[bytes, Entry](), dict[int | bytes, bytes]()
    leading = {each for path in tops(plan.puts) for each in ancestors(path)}
    for path in sorted(leading):
        os.mkdir(join(new, path), 0o700)
    for path, entry in plan.puts.items():
        channel.meter.tick()
        name = join(new, path)
        if entry.is_file:
            first_names.setdefault(entry.inode or path, path)
            continue
        if entry.is_directory:
            os.mkdir(name, 0o700)
        else:
            os.symlink(entry.target, name) if entry.kind == stat.S_IFLNK else os.mkfifo(name, 0o600)
            _set_attributes(name, entry)
        written[path] = entry
    for path, now, blocks in read_files(channel, subpath, first_names.values()):
        if now is not None:
            entry = replace(plan.puts[path], size_bytes=now.size_bytes, modified_ns=now.modified_ns)
            written[path] = replace(entry, digest=_write_file(channel, join(new, path), entry, blocks))
            _set_attributes(join(new, path), entry)
    for path, entry in plan.puts.items():
        if entry.inode and (first := first_names[entry.inode]) != path and first in written:
            os.link(join(new, first), join(new, path))
            written[path] = written[first]
    return written


def _write_file(channel: Channel, name: bytes, entry: Entry, blocks: Blocks) -> bytes:
    digest, end = hashlib.sha256(), 0
    with open(name, "xb") as file:
        for offset, block in blocks:
            file.seek(offset)
            file.write(block)
            add_block(digest, offset, block)
            channel.meter.tick(offset + len(block) - end)
            end = offset + len(block)
        file.truncate(entry.size_bytes)
    channel.meter.tick(entry.size_bytes - end)
    return digest.digest()


def _set_attributes(name: bytes, entry: Entry) -> None:
    if not os.geteuid():
        # A file system such as FAT or a squashed NFS mount has no owners.
        with suppress(PermissionError):
            os.lchown(name, entry.uid, entry.gid)
    if entry.kind != stat.S_IFLNK:
        os.chmod(name, entry.mode & (0o3777 if entry.is_directory else 0o777))
    if entry.modified_ns != NO_TIME:
        os.utime(name, ns=(entry.modified_ns, entry.modified_ns), follow_symlinks=False)


def _is_directory(name: bytes) -> bool:
    return stat.S_ISDIR(os.lstat(name).st_mode)


def _remove(name: bytes) -> None:
    if os.path.lexists(name):
        shutil.rmtree(name) if _is_directory(name) else os.unlink(name)


@contextmanager
def _work_directory(destination: Path, *, is_inside: bool) -> Iterator[bytes]:
    """Yield an empty directory on the destination's file system. One that a killed process has left is replaced."""
    is_inside = is_inside and destination.is_dir()
    work = destination / WORK_NAME if is_inside else destination.with_name(f"{WORK_NAME}.{destination.name}")
    _remove(os.fsencode(work))
    work.mkdir(mode=0o700, parents=True)
    try:
        yield os.fsencode(work)
    finally:
        shutil.rmtree(work, ignore_errors=True)


@contextmanager
def _write_errors(destination: Path) -> Iterator[None]:
    try:
        yield
    except OSError as exc:
        hint = "run the command with `sudo -E`" if isinstance(exc, PermissionError) else "check the free space there"
        raise HostError(f"cannot write to {destination}: {exc.strerror}", hint=hint) from exc
