"""What every image gets on top of its own files: mount points, its working directory, and its variables for logins."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

from formation.pack.fs.cpio import CpioEntry, directory, regular_file

MOUNT_POINTS = ("dev", "proc", "sys", "run", "etc", "tmp")


def directory_entries(workdir: str, *, has_mount_points: bool) -> Iterator[CpioEntry]:
    """Yield the directories to create if they are missing."""
    for name in () if has_mount_points else MOUNT_POINTS:
        yield directory(name, 0o1777 if name == "tmp" else 0o755)
    if name := workdir.strip("/"):
        yield directory(name)


def profile_entries(variables: Sequence[tuple[str, str]]) -> Iterator[CpioEntry]:
    """Yield the file that gives all logins these variables, if there are any."""
    if variables:
        yield regular_file("etc/profile.d/formation.sh", export_lines(variables))


def export_lines(variables: Iterable[tuple[str, str]]) -> bytes:
    """Return `export` lines for a login shell, skipping names such as `a.b` that a shell cannot export."""
    return "".join(
        f"export {key}={shlex.quote(value)}\n" for key, value in variables if key.isascii() and key.isidentifier()
    ).encode()
