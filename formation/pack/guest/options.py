"""Encodes a VM's `GuestOptions` and private files for its guest. Each list consists of NUL-terminated strings.

| path below `/formation` | content | reader |
|---|---|---|
| `vm/hostname` | replaces the VM's name | `init` |
| `vm/hosts` | further lines for /etc/hosts | `setup/prepare.c` |
| `vm/groups` | supplementary groups | `begin.c` |
| `vm/limits` | lines: a resource's number, and its soft and hard limit | `setup/container.c` |
| `vm/options` | for each step: its stage, its kind and two arguments | `setup/options.c` |
| `vm/files` | for each private file: its path, uid and gid; an empty id is the service's | `setup/files.c` |
| `private/N` | the content of file number N | `setup/files.c` |
| `vm/relay` | lines: the mesh address, then the TCP ports that a runtime before 0.4.0 relays | `setup/prepare.c` |
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import ULIMIT_NAMES, GuestOptions, Tmpfs, check_guest_options
from formation.core.model.workload.private import PrivateFile
from formation.pack.fs.cpio import CpioEntry, regular_file
from formation.pack.manifest import ImageConfig
from formation.pack.service_options import options_of, with_options

# Before and after the volumes, shares and copied files are mounted.
_EARLY, _LATE = "early", "late"
# Docker's defaults, and the flags of mount(2). The other words without a value do not matter for a tmpfs.
_TMPFS_DEFAULTS = ("nosuid", "nodev", "noexec")
_SET_FLAGS = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8, "noatime": 1024}
_CLEARED_FLAGS = {"rw": 1, "suid": 2, "dev": 4, "exec": 8, "atime": 1024}


def apply_options(config: ImageConfig, options: GuestOptions) -> ImageConfig:
    """Return the config with the VM's stop signal and choice of PID 1. An entrypoint that is itself an init stays PID 1."""
    own = options_of(config)
    is_pid_1 = own.is_pid_1 and not options.has_init
    return with_options(config, replace(own, stop_signal=options.stop_signal or own.stop_signal, is_pid_1=is_pid_1))


def option_values(options: GuestOptions, *, mounts: Sequence[str], files: Sequence[PrivateFile]) -> dict[str, bytes]:
    """Return the files that describe the options, by path below `/formation`. Raises UsageError for invalid options.

    Args:
      mounts: the mount points of the VM's volumes and shares.
    """
    check_guest_options(options)
    others = [mount.path for mount in options.copied] + [mount.path for mount in options.shared]
    others += [mount.path for mount in options.bound or ()]
    others += [mount.path for mount in options.container.nas_mounts] if options.container else []
    steps = _steps(options, mounts=[*mounts, *others], has_files=bool(files))
    values = {
        "vm/hostname": options.hostname and f"{options.hostname}\n",
        "vm/hosts": _join(f"{address}\t{name}" for name, address in options.extra_hosts),
        "vm/groups": _join(options.groups),
        "vm/limits": "".join(f"{ULIMIT_NAMES.index(name)} {soft} {hard}\n" for name, soft, hard in options.ulimits or ()),
        "vm/options": _join(text for step in steps for text in step),
        "vm/files": _join(text for file in files for text in (file.path, _id_text(file.uid), _id_text(file.gid))),
    }
    return {name: text.encode() for name, text in values.items() if text}


def file_entries(files: Sequence[PrivateFile]) -> list[CpioEntry]:
    """Return the contents of private files. A change of owner would clear the setuid and setgid bits, so they are omitted."""
    return [regular_file(f"formation/private/{number}", file.content, file.mode & 0o777) for number, file in enumerate(files)]


def _steps(options: GuestOptions, *, mounts: Sequence[str], has_files: bool) -> Iterator[tuple[str, str, str, str]]:
    for name, value in sorted(options.sysctls.items()):
        yield _EARLY, "sysctl", name.replace(".", "/"), value
    if options.shm_size_mib:
        yield _EARLY, "shm", "", f"size={options.shm_size_mib}m"
    for tmpfs in sorted(options.tmpfs, key=lambda tmpfs: tmpfs.path):
        is_inside = any(is_at_or_below(tmpfs.path, path) for path in mounts)
        # A late tmpfs must not hide a volume, whose data would then go to memory.
        if not (is_inside and any(is_at_or_below(path, tmpfs.path) for path in mounts)):
            yield _LATE if is_inside else _EARLY, *_tmpfs_step(tmpfs, options)
    if has_files:
        yield _LATE, "files", "", ""
    for path in options.container.docker_sockets if options.container else ():
        yield _LATE, "docker socket", path, ""
    if options.is_root_read_only:
        yield _LATE, "read-only", "", ""


def _tmpfs_step(tmpfs: Tmpfs, options: GuestOptions) -> tuple[str, str, str]:
    size = f"size={tmpfs.size_mib}m" if tmpfs.size_mib else ""
    if not isinstance(options.container, ContainerOptions):
        return "tmpfs", tmpfs.path, size
    flags, own = 0, []
    for word in (*_TMPFS_DEFAULTS, size, *options.container.tmpfs_options.get(tmpfs.path, "").split(",")):
        if word in _SET_FLAGS or word in _CLEARED_FLAGS:
            flags = (flags | _SET_FLAGS.get(word, 0)) & ~_CLEARED_FLAGS.get(word, 0)
        elif "=" in word:
            own.append(word)
    return "container tmpfs", tmpfs.path, f"{flags} {','.join(own)}"


def _id_text(number: int | None) -> str:
    return "" if number is None else str(number)


def _join(texts: Iterable[str]) -> str:
    return "".join(f"{text}\0" for text in texts)
