"""Restarts this machine's node in the way in which it was started. Its VMs keep running."""

from __future__ import annotations

import os
import resource
import signal
import stat
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Protocol

from formation.cli.framework.context import Cli
from formation.cli.service import plan
from formation.core.config import load_settings
from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.files.os_errors import host_errors
from formation.packaging.manager import Manager, run, service_of
from formation.packaging.units import NODE_UNIT

# A node stops within 8 s, and a user's systemd starts within one.
WAIT_S = 60.0
# As in the service's unit.
_STOP_S = 20.0
_POLL_S = 0.1
_LOG_LINE_COUNT = 40
_LOG_SIZE_MAX_BYTES = 16 * 1024
# These start the node again by themselves, and the others end their container with it.
_SUPERVISORS = ("runsv", "s6-supervise", "supervise", "supervise-daemo", "supervisord")
_CONTAINER_INITS = ("catatonit", "docker-init", "dumb-init", "podman-init", "tini")


class Runner(Protocol):
    """Methods raise HostError."""

    def restart(self) -> None:
        """Stop the node if it runs, and start it without waiting until it is ready."""

    def has_failed(self) -> bool:
        """Whether the node has ended since `restart`."""

    def last_error(self) -> str:
        """Return the error with which it has ended, if its log has one."""


@dataclass(slots=True)
class ServiceRunner:
    """A node that systemd runs."""

    manager: Manager
    unit: str = NODE_UNIT
    _since_s: float = 0.0

    @property
    def journal(self) -> tuple[str, ...]:
        """The command that shows the log."""
        return ("journalctl", *self.manager.options, "-u", self.unit.removesuffix(".service"))

    def restart(self) -> None:
        """See `Runner`."""
        self.manager.control("stop", self.unit)
        self.prepare_start()
        self.manager.control("start", "--no-block", self.unit)

    def prepare_start(self) -> None:
        """Forget earlier failures, which could make systemd refuse the start."""
        self._since_s = time.time()
        with suppress(HostError):
            self.manager.control("reset-failed", self.unit)

    def has_failed(self) -> bool:
        """See `Runner`."""
        is_over = self.manager.show(self.unit, "SubState") in ("failed", "auto-restart")
        return is_over or self.manager.show(self.unit, "NRestarts") not in ("", "0")

    def last_error(self) -> str:
        """See `Runner`."""
        with suppress(HostError):
            options = ("--quiet", "--output=cat", f"--lines={_LOG_LINE_COUNT}", f"--since=@{int(self._since_s)}")
            return _error_in(run(*self.journal, *options, env=self.manager.environment))
        return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Inheritance:
    """What a restarted node would otherwise take from the command, which cron or sudo may have started."""

    umask: int
    limits: dict[int, tuple[int, int]]
    niceness: int
    cpus: set[int]

    @classmethod
    def of(cls, pid: int) -> Inheritance:
        """Read that of a process. Raises OSError."""
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
        kinds = {getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}
        return cls(
            umask=int(status.partition("\nUmask:")[2].partition("\n")[0] or "022", 8),
            limits={kind: resource.prlimit(pid, kind) for kind in kinds},
            niceness=os.getpriority(os.PRIO_PROCESS, pid),
            cpus=os.sched_getaffinity(pid),
        )

    def adopt(self) -> None:
        """Give it to this process, as far as its privileges allow."""
        os.umask(self.umask)
        for kind, limits in self.limits.items():
            with suppress(OSError, ValueError):
                resource.setrlimit(kind, limits)
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, self.niceness)
        with suppress(OSError):
            os.sched_setaffinity(0, self.cpus)


@dataclass(slots=True, kw_only=True)
class ProcessRunner:
    """A node that was started by hand. It gets the same arguments, environment, limits, directory and log again."""

    command: Sequence[str]
    environment: dict[str, str]
    inheritance: Inheritance
    directory: str
    outputs: Sequence[int]
    """Its standard output and error."""
    is_supervised: bool
    lock: Path
    _child: subprocess.Popen[bytes] | None = field(default=None, init=False)
    _log_start: int = field(default=0, init=False)

    @classmethod
    def of(cls, pid: int, *, launcher: Path, data_dir: Path) -> ProcessRunner:
        """Record how this process was started. Raises ConflictError if that cannot be repeated."""
        with host_errors(f"cannot inspect the node (pid {pid})", hint="run the command as the user that runs the node"):
            words = _words_of(pid)
            parent = _parent_name(pid)
            if pid == 1 or parent in _CONTAINER_INITS:
                raise ConflictError("the node is the main process of a container", hint="replace the container's image")
            if "node" not in words or not os.path.samefile(f"/proc/{pid}/ns/net", "/proc/self/ns/net"):
                raise ConflictError(
                    f"the node (pid {pid}) cannot be started again from here",
                    hint="run the command in the node's network namespace, or stop the node first",
                )
            directory = os.readlink(f"/proc/{pid}/cwd")
            return cls(
                command=(str(launcher), *words[words.index("node") :]),
                environment=plan.environment_of(pid),
                inheritance=Inheritance.of(pid),
                # After su, the node may be in a directory that its user cannot enter.
                directory=directory if os.access(directory, os.X_OK) else "/",
                outputs=[_open_output(pid, fd, data_dir / "node.log") for fd in (1, 2)],
                is_supervised=parent in _SUPERVISORS,
                lock=data_dir / "lock",
            )

    def restart(self) -> None:
        """See `Runner`."""
        # A child that hangs at its start may not have the lock yet.
        child_pid = self._child.pid if self._child and self._child.poll() is None else None
        for pid in {plan.lock_holder(self.lock), child_pid}:
            if pid is not None:
                stop_process(pid)
        if self.is_supervised:
            return
        self._log_start = os.fstat(self.outputs[1]).st_size
        with host_errors("cannot start the node", hint="start it with formation node &"):
            self._child = subprocess.Popen(
                self.command,
                env=self.environment,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=self.outputs[0],
                stderr=self.outputs[1],
                start_new_session=True,
                preexec_fn=self.inheritance.adopt,
            )

    def has_failed(self) -> bool:
        """See `Runner`."""
        return self._child is not None and self._child.poll() is not None

    def last_error(self) -> str:
        """See `Runner`."""
        status = os.fstat(self.outputs[1])
        if stat.S_ISREG(status.st_mode):
            with suppress(OSError), Path(f"/proc/self/fd/{self.outputs[1]}").open("rb") as log:
                log.seek(max(self._log_start, status.st_size - _LOG_SIZE_MAX_BYTES))
                return _error_in(log.read(_LOG_SIZE_MAX_BYTES).decode(errors="replace"))
        return ""


def find_runner(cli: Cli, launcher: Path) -> Runner | None:
    """Return what runs the node of these settings; None if it is stopped, and no service is meant to run it.

    Raises:
      ConflictError, HostError: the node cannot be restarted.
    """
    data_dir, manager = cli.path("node.data_dir").absolute(), Manager(os.geteuid())
    if (pid := plan.running_node(cli)) is not None:
        service = service_of(pid)
        return ServiceRunner(*service) if service else ProcessRunner.of(pid, launcher=launcher, data_dir=data_dir)
    return ServiceRunner(manager) if plan.has_service(cli) and manager.show(NODE_UNIT, "ActiveState") != "inactive" else None


def own_socket(cli: Cli) -> Path:
    """Return the socket of this machine's node. A running one may have options and variables that the command lacks."""
    with suppress(OSError, FormationError):
        if (pid := plan.lock_holder(cli.path("node.data_dir") / "lock")) and (environment := plan.environment_of(pid)):
            directory = Path(f"/proc/{pid}/cwd").readlink()
            options = dict(pairwise(part for word in _words_of(pid) for part in _split_option(word)))
            config = options.get("--config") or environment.get("FORMATION_CONFIG")
            flags = {"node.api_socket": options.get("--api-socket")}
            settings = load_settings(flags, env=environment, config=directory / config if config else None, is_client=True)
            return directory / Path(settings["node.api_socket"].value).expanduser()
    return cli.path("node.api_socket")


def stop_process(pid: int) -> None:
    """End a node, by force if it hangs. Its store survives that. Raises HostError."""
    kill_s = time.monotonic() + _STOP_S

    def has_exited() -> bool:
        with suppress(OSError):
            if time.monotonic() > kill_s:
                os.kill(pid, signal.SIGKILL)
            # A zombie has no open files, unlike a process that is still exiting.
            return not os.listdir(f"/proc/{pid}/fd")
        return True

    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        # The shell may have suspended it.
        os.kill(pid, signal.SIGCONT)
    wait_until(has_exited, what=f"the running node (pid {pid}) has not stopped")


def wait_until(is_done: Callable[[], bool], *, what: str) -> None:
    """Poll for `WAIT_S`. Raises HostError."""
    deadline_s = time.monotonic() + WAIT_S
    while not is_done():
        if time.monotonic() > deadline_s:
            raise HostError(f"{what} after {WAIT_S:.0f} s", hint="see journalctl -n 50, then run the command again")
        time.sleep(_POLL_S)


def _words_of(pid: int) -> list[str]:
    return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")[:-1]


def _split_option(word: str) -> list[str]:
    return word.split("=", 1) if word.startswith("--") else [word]


def _parent_name(pid: int) -> str:
    with suppress(OSError):
        parent_pid = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1]
        # A container's init also adopts a node that was started in the background.
        if parent_pid != "1" or os.getsid(pid) <= 1:
            return Path(f"/proc/{parent_pid}/comm").read_text(errors="replace").strip()
    return ""


def _open_output(pid: int, fd: int, fallback: Path) -> int:
    """A socket, a closed terminal and a pipe without a reader cannot be opened again."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK
    try:
        opened = os.open(f"/proc/{pid}/fd/{fd}", flags)
    except OSError:
        opened = os.open(fallback, flags | os.O_CREAT, 0o600)
    os.set_blocking(opened, True)
    return opened


def _error_in(log: str) -> str:
    """Find the last error of the command line, or the last line of a traceback."""
    found = ""
    for line in log.splitlines():
        if line.partition(":")[0].endswith(("Error", "Exception")) and not line.startswith(" "):
            found = line
        elif found and line.startswith("Hint:"):
            found += f"; {line}"
    return found
