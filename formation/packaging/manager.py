"""Talks to the systemd that runs a node: the system's for root, and otherwise the user's own."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.packaging.location import installation_root
from formation.packaging.units import MARK, MOUNTS_FILES, NODE_UNIT, PACKAGE_PREFIX, STOP_TIMEOUT_S, is_package, mounts_text

SYSTEM_UNITS = Path("/etc/systemd/system")
# A query takes milliseconds, and a reload seconds on a small machine.
CALL_TIMEOUT_S = 60.0
# Longer than the units' own limits for starting and stopping.
JOB_TIMEOUT_S = STOP_TIMEOUT_S + CALL_TIMEOUT_S
# With less, a guest with the default stop timeout may be killed. Ubuntu allows 5 s, and Debian 120 s.
USER_STOP_S_MIN = 60
_UNITS_S = {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 0.001}


def has_systemd() -> bool:
    """Whether systemd is this machine's init, as in sd_booted(3)."""
    return os.path.isdir("/run/systemd/system")


def run(*command: str, timeout_s: float = CALL_TIMEOUT_S, env: Mapping[str, str] | None = None) -> str:
    """Run one of systemd's programs and return its output. Raises HostError."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=timeout_s, env=env, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError(f"cannot run {command[0]}: {exc}", hint="check that systemd responds: systemctl status") from exc
    if done.returncode:
        raise HostError(f"{' '.join(command)} failed: {' '.join(done.stderr.split())}", hint="see journalctl -n 50")
    return done.stdout.strip()


@dataclass(frozen=True, slots=True)
class Manager:
    """The system's systemd if `uid` is 0, and otherwise that of this process's user. Methods raise HostError."""

    uid: int

    @property
    def options(self) -> tuple[str, ...]:
        """What selects it in systemctl and journalctl."""
        return ("--user",) if self.uid else ()

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which programs reach it, also after su and sudo."""
        kept = {name: value for name, value in os.environ.items() if name != "DBUS_SESSION_BUS_ADDRESS"}
        return kept | ({"XDG_RUNTIME_DIR": f"/run/user/{self.uid}"} if self.uid else {})

    @property
    def directory(self) -> Path:
        """Where its units are installed. A user's systemd does not have the XDG variables of that user's shell."""
        import pwd

        return Path(pwd.getpwuid(self.uid).pw_dir, ".config/systemd/user") if self.uid else SYSTEM_UNITS

    def control(self, *words: str, timeout_s: float = CALL_TIMEOUT_S) -> str:
        """Run systemctl."""
        return run("systemctl", "--no-ask-password", *self.options, *words, timeout_s=timeout_s, env=self.environment)

    def show(self, unit: str, name: str) -> str:
        """Return a unit's property."""
        return self.control("show", "--value", f"--property={name}", "--", unit)

    def read(self, name: str) -> str | None:
        """Return a file of `directory`; None if it does not exist."""
        path = self.directory / name
        try:
            return path.read_text(errors="replace")
        except FileNotFoundError:
            return None
        except OSError as exc:
            raise HostError(f"cannot read {path}: {exc.strerror}", hint="check the file's owner and mode") from exc

    def write(self, name: str, text: str | None, *, mode: int = 0o644) -> None:
        """Replace a file of `directory`, or remove it if `text` is None."""
        path = self.directory / name
        with host_errors(f"cannot change {path}", hint="check its directory's owner and mode"):
            if text is not None:
                path.parent.mkdir(parents=True, exist_ok=True)
                replace_durably(path, text.encode(errors="surrogateescape"), mode=mode)
                return
            path.unlink(missing_ok=True)
            if path.parent != self.directory and not any(path.parent.iterdir()):
                path.parent.rmdir()

    def is_ours(self, name: str) -> bool:
        """Whether `formation node install` wrote this file."""
        return (self.read(name) or "").startswith(MARK)


def service_of(pid: int) -> tuple[Manager, str] | None:
    """Return the service whose main process this is; None if there is none. Raises HostError."""
    try:
        groups = Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return None
    found = re.search(r"^(?:0:|\d+:name=systemd):(.*)/([^/\n]+\.service)$", groups, re.MULTILINE)
    if found is None or not has_systemd():
        return None
    manager = Manager(os.geteuid() if "/user@" in found[1] else 0)
    return (manager, found[2]) if manager.show(found[2], "MainPID") == str(pid) else None


def mounts_files(data_dir: Path, manifest: Path) -> dict[str, str]:
    """Return the drop-ins for a node with these absolute paths."""
    paths = (data_dir, manifest, PACKAGE_PREFIX if is_package() else Path(installation_root()))
    return dict.fromkeys(
        MOUNTS_FILES, mounts_text(Path(form(path)) for path in paths for form in (os.path.abspath, os.path.realpath))
    )


def follow_mounts(data_dir: Path, manifest: Path) -> None:
    """In Formation's own service, bring the drop-ins up to date with the node's settings. Raises FormationError."""
    manager = Manager(os.geteuid())
    is_handwritten = manager.read(NODE_UNIT) is not None and not manager.is_ours(NODE_UNIT)
    if is_handwritten or service_of(os.getpid()) != (manager, NODE_UNIT):
        return
    changed = {name: text for name, text in mounts_files(data_dir, manifest).items() if manager.read(name) != text}
    for name, text in changed.items():
        manager.write(name, text)
    if changed:
        manager.control("daemon-reload")


def is_lingering(uid: int) -> bool:
    """Whether the user's systemd starts at boot, and outlives the user's sessions."""
    import pwd

    return os.path.exists(f"/var/lib/systemd/linger/{pwd.getpwuid(uid).pw_name}")


def user_stop_s(uid: int) -> float:
    """Return how long a shutdown waits for all of a user's processes. Raises HostError."""
    parts = re.findall(r"([\d.]+)([a-z]+)", Manager(0).show(f"user@{uid}.service", "TimeoutStopUSec"))
    return sum(float(count) * _UNITS_S.get(unit, STOP_TIMEOUT_S) for count, unit in parts) if parts else float("inf")


def with_sudo(verb: str) -> str:
    """Return `formation node VERB` as a command for sudo, whose PATH lacks the user's own programs."""
    script = Path(sys.prefix, "bin/formation")
    program = (str(script),) if script.exists() else (sys.executable, "-P", "-m", "formation")
    return shlex.join(("sudo", *program, "node", verb))
