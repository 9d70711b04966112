"""Runs a command as an unprivileged user. Call it as root, in a new mount namespace:

    unshare --mount python -m tests.e2e.as_user COMMAND …

On a test machine, Python, this checkout and /dev/net/tun may be accessible only to root. This exposes them to the command.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path

from formation.core.linux.interfaces import TUN
from formation.core.linux.syscalls import MS_BIND, MS_REC, call

USER = 65534


def main(command: list[str]) -> None:
    os.umask(0o022)
    needed = {Path(path).resolve() for path in (sys.base_prefix, sys.prefix, Path(__file__).parents[2])}
    opened = {path: os.open(path, os.O_PATH) for path in sorted(needed)}
    for path, fd in opened.items():
        for above in (*reversed(path.parents), path):
            if above.exists() and not above.stat().st_mode & stat.S_IXOTH:
                _cover(above)
        if not path.exists() or not any(path.iterdir()):
            _show(Path(f"/proc/self/fd/{fd}"), path)
    device = os.stat(TUN).st_rdev
    _cover(Path(TUN).parent)
    os.mknod(TUN, stat.S_IFCHR, device)
    os.chmod(TUN, 0o666)
    os.chdir("/")
    os.setgroups([group for group in os.getgroups() if group == USER])
    os.setgid(USER)
    os.setuid(USER)
    os.execvp(command[0], command)


def _cover(folder: Path) -> None:
    call("mount", b"tmpfs", os.fsencode(folder), b"tmpfs", 0, b"mode=755")


def _show(source: Path, target: Path) -> None:
    """Bind-mount the entries of a directory, bypassing the directory's own mode."""
    target.mkdir(parents=True, exist_ok=True)
    for entry in source.iterdir():
        place = target / entry.name
        place.mkdir() if entry.is_dir() else place.touch()
        call("mount", os.fsencode(entry), os.fsencode(place), None, MS_BIND | MS_REC, None)


if __name__ == "__main__":
    main(sys.argv[1:])
