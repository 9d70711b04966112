"""Commands with the identity of a VM's service: beside it, or as a one-off in a root of its own (`agent run`)."""

from __future__ import annotations

import os
import posixpath
import secrets
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from formation.client.vms.copy import CopyRules, as_sent, fetch
from formation.client.vms.guest import Guest
from formation.core.errors import ConflictError, FormationError, HostError, UsageError
from formation.core.model.guest_exec import AGENT, BUSYBOX, GUEST_HOME, NO_ONE_OFF_PROGRAM, Program
from formation.core.units import GIB, format_size

# The first runtime with `agent run`.
ONE_OFF_RUNTIME_VERSION = 9
# A mount is copied for each command, and takes the space on the VM's root disk. Larger data belongs in a pipe.
MOUNT_SIZE_MAX_BYTES = GIB
PIPE_HINT = "use a smaller directory, or a pipe: formation compose run --rm -T SERVICE tar -cz /data >data.tar.gz"
_RUNS = "/run/formation/disk/runs"
_DESCRIBE = f"cd {GUEST_HOME}; cat runtime_version 2>/dev/null; printf '\\0'; cat image/user vm/secret_env 2>/dev/null; true"
# A guest whose image has no shell falls back to the runtime's.
_DETACH = """command -v "$1" >/dev/null || { echo "formation: cannot run $1: not found" >&2; exit 127; }
"$@" </dev/null >/dev/null 2>&1 &"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A local file or directory that a one-off sees as a copy. What the command creates or changes there is copied back."""

    source: Path
    path: str
    is_read_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Service:
    runtime_version: int
    user: str
    secret_variables: tuple[str, ...]


def as_service(guest: Guest, program: Program, *, is_detached: bool = False) -> Program:
    """Return a program that has the service's secret variables, and its user unless it names one."""
    service = _describe(guest)
    return replace(
        program,
        arguments=("sh", "-c", _DETACH, "sh", *program.arguments) if is_detached else program.arguments,
        user=program.user or service.user,
        variables=(*service.secret_variables, *program.variables),
    )


def service_owner(guest: Guest) -> tuple[int, int] | None:
    """Return the user and group ids of the service; None if neither its image nor its VM names a user."""
    if not (user := _describe(guest).user):
        return None
    ids = (replace(guest, user=user).run("sh", "-c", f"{BUSYBOX} id -u && {BUSYBOX} id -g") or b"").split()
    if len(ids) != 2 or not all(each.isdigit() and len(each) <= 10 for each in ids):
        raise HostError(f"cannot find the service's user {user[:80]!r} in the guest", hint="check `user` and /etc/passwd")
    return int(ids[0]), int(ids[1])


@contextmanager
def one_off(
    guest: Guest,
    program: Program,
    *,
    replaces_entrypoint: bool = False,
    is_detached: bool = False,
    has_open_input: bool = False,
    owns_guest: bool = False,
    mounts: Sequence[Mount] = (),
) -> Iterator[Program]:
    """Yield the program that runs `program` as a one-off. The block must run it; changes to `mounts` are fetched afterwards.

    Args:
      program: its arguments follow the image's entrypoint. Without any, the service's own command runs.
      is_detached: the yielded program ends once the command has started, whose output goes to the VM's log.
      has_open_input: a detached command that reads its input waits, instead of finding its end.
      owns_guest: further programs join the command, and the guest ends with a detached one. An older guest does neither, and
        is stopped later for being unused.

    Raises:
      ConflictError: the guest was booted by an older version.
      FormationError: a mount cannot be copied.
    """
    assert not (is_detached and mounts)
    if _describe(guest).runtime_version < ONE_OFF_RUNTIME_VERSION:
        raise ConflictError(
            "the service's guest was booted by a version that cannot run one-off commands",
            hint="restart the service, or use formation compose exec",
        )
    run_id = secrets.token_hex(8)
    staged = [f"{_RUNS}/{run_id}.{index}" for index in range(len(mounts))]
    listed = [text for mount in mounts for text in (mount.path, _entry(mount), "ro" if mount.is_read_only else "rw")]
    flags = ""
    if replaces_entrypoint:
        flags += "e"
    if is_detached:
        flags += "d"
        flags += "i" if has_open_input else ""
    if owns_guest:
        flags += "x"
    head = (run_id, flags, program.user, program.folder, str(len(mounts)))
    try:
        for mount, directory in zip(mounts, staged, strict=True):
            _send(guest, mount, directory)
        yield Program(
            arguments=(AGENT, "run", *head, *listed, *program.arguments),
            variables=tuple(f"+{variable}" for variable in program.variables),
            terminal=program.terminal,
        )
        for mount, directory in zip(mounts, staged, strict=True):
            _fetch_changes(guest, mount, directory)
    finally:
        # The next boot removes them too.
        with suppress(FormationError):
            if staged:
                guest.run("rm", "-rf", *staged)


def has_one_off(guest: Guest) -> bool:
    """Whether a one-off is running in a guest."""
    try:
        return guest.run(*NO_ONE_OFF_PROGRAM[1:]) is None
    except FormationError:
        return False


def parse_mount(text: str) -> Mount | None:
    """Parse Docker's `-v`. Returns None for an anonymous volume, which the one-off's own root replaces. Raises UsageError."""
    source, _, rest = text.partition(":")
    path, _, options = rest.partition(":")
    if not rest and source.startswith("/"):
        return None
    if not source.startswith(("/", ".", "~")) and path:
        raise UsageError(
            f"-v {text[:200]}: a one-off has only the named volumes of its service",
            hint="run it for a service that has the volume, or use formation volume export and formation volume import",
        )
    path, words = posixpath.normpath(path), set(filter(None, options.split(",")))
    if not path.startswith("/") or not path.strip("/") or words - {"ro", "rw", "z", "Z", "cached", "delegated", "consistent"}:
        raise UsageError(
            f"-v {text[:200]!r} is not a valid mount", hint="write -v ./directory:/path, or -v ./directory:/path:ro"
        )
    mount = Mount(source=Path(os.path.realpath(os.path.expanduser(source))), path=path, is_read_only="ro" in words)
    if mount.source.exists() and not (mount.source.is_file() or mount.source.is_dir()):
        raise UsageError(f"-v {text[:200]}: a socket or a device cannot be copied into a VM", hint="omit it")
    if _exceeds(mount.source, MOUNT_SIZE_MAX_BYTES):
        limit = format_size(MOUNT_SIZE_MAX_BYTES)
        raise UsageError(f"-v {text[:200]}: the source is copied into the VM, and has more than {limit}", hint=PIPE_HINT)
    return mount


def _describe(guest: Guest) -> _Service:
    output = guest.run("sh", "-c", _DESCRIBE) or b""
    version, user, *variables = [*output.decode(errors="surrogateescape").split("\0"), "", ""]
    return _Service(
        runtime_version=int(version[:8]) if version.isascii() and version.isdecimal() else 1,
        user=user,
        secret_variables=tuple(filter(None, variables)),
    )


def _entry(mount: Mount) -> str:
    return mount.source.name if mount.source.is_file() else "."


def _exceeds(source: Path, size_max_bytes: int) -> bool:
    size_bytes = source.stat().st_size if source.is_file() else 0
    for folder, _, names in os.walk(source):
        for name in names:
            with suppress(OSError):
                size_bytes += os.lstat(os.path.join(folder, name)).st_size
        if size_bytes > size_max_bytes:
            break
    return size_bytes > size_max_bytes


def _send(guest: Guest, mount: Mount, directory: str) -> None:
    try:
        if not mount.source.exists():
            mount.source.mkdir(parents=True)
    except OSError as exc:
        raise HostError(f"cannot create {mount.source}: {exc.strerror}", hint="check the path after -v") from exc
    if guest.run("mkdir", "-p", directory) is None:
        raise HostError(f"cannot copy {mount.source}: the VM's root disk is not writable", hint="check whether it is full")
    convert = partial(as_sent, rules=CopyRules(is_like_docker=True), note=guest.note)

    def readable(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = mount.source.joinpath(*Path(member.name).parts[1:]) if mount.source.is_dir() else mount.source
        if member.issym() or path == mount.source or os.access(path, os.R_OK | (os.X_OK if member.isdir() else 0)):
            return convert(member)
        guest.note(f"skipped {path}: you may not read it")
        return None

    name = posixpath.normpath(f"lower/{_entry(mount)}")
    guest.send_archive(directory, lambda archive: archive.add(mount.source, name, filter=readable), keeps_owners=True)


def _fetch_changes(guest: Guest, mount: Mount, directory: str) -> None:
    entry = _entry(mount)
    changed = f"{directory}/upper/{entry}"
    if mount.is_read_only or guest.run("test", "-e", changed) is None:
        return
    # An overlay records a deleted file as a character device.
    if guest.run("find", changed, "-type", "c", "-print", "-exec", BUSYBOX, "rm", "{}", "+"):
        guest.note(f"files that the command has deleted in {mount.path} were kept in {mount.source}")
    if entry == ".":
        fetch(guest, directory, "upper", mount.source, ".", restores_directories=False)
    else:
        fetch(guest, f"{directory}/upper", entry, mount.source.parent, entry, restores_directories=False)
