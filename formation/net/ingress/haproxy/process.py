"""Starts, finds and talks to one HAProxy process.

Each process has a directory with its configuration, its control socket and a record for later node processes. HAProxy binds
nothing and opens no key file: it inherits its sockets, and its first certificates as files in memory.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import select
import shutil
import signal
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError
from formation.core.linux.syscalls import OwnedFd, memfd_create, pidfd_getfd, pidfd_open, pidfd_send_signal
from formation.net.ingress.control import Listening
from formation.net.ingress.haproxy.config import BACKLOG, CONFIG_FILE, FIRST_LISTENER_FD, INTERNAL_SOCKET
from formation.net.ingress.haproxy.plan import HOME
from formation.net.ingress.haproxy.statistics import Statistics, parse_statistics
from formation.net.linux.namespace import enter_command, hold_namespace

DIRECTORY = "ingress"
"""The directory of all processes, in the node's `net` directory."""
# HAProxy answers in a millisecond, but the machine may be overloaded.
ANSWER_TIMEOUT_S = 30.0
# Statistics have about 400 bytes per server.
ANSWER_SIZE_MAX_BYTES = 32 * 1024 * 1024
_ERROR_SIZE_MAX_BYTES = 4_096
_EXIT_TIMEOUT_S = 5.0
_PREFIX, _RECORD_FILE, _CONTROL_SOCKET = "haproxy-", "process.json", "control.sock"


class _Record(msgspec.Struct, frozen=True):
    pid: int
    listeners: tuple[Listening, ...]


class Process:
    """A running HAProxy.

    Raises:
      ProcessLookupError: the process does not exist.
    """

    def __init__(self, folder: Path, record: _Record) -> None:
        self.folder = folder
        self.pid = record.pid
        self._listeners = record.listeners
        self._pidfd = pidfd_open(record.pid)

    async def ask(self, command: str, payload: str = "") -> str:
        """Run a command of the runtime API and return its output.

        Raises:
          HostError: the process does not answer.
        """
        text = f"{command} <<\n{payload.strip()}\n\n" if payload else f"{command}\n"
        answer = bytearray()
        try:
            with trio.fail_after(ANSWER_TIMEOUT_S), short_path(self.folder / _CONTROL_SOCKET) as path:
                async with await trio.open_unix_socket(path) as stream:
                    await stream.send_all(text.encode())
                    async for data in stream:
                        answer += data
                        if len(answer) > ANSWER_SIZE_MAX_BYTES:
                            raise HostError("HAProxy's answer is too long", hint="see the node's log")
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as exc:
            raise HostError(f"HAProxy does not answer: {str(exc) or 'timed out'}", hint="see the node's log") from exc
        return answer.decode("ascii", errors="replace").strip()

    async def statistics(self, *, with_servers: bool) -> Statistics:
        """Return the process's state. Raises as `ask` does."""
        try:
            return parse_statistics(await self.ask(f"show stat -1 {7 if with_servers else 3} -1"))
        except ValueError as exc:
            raise HostError(str(exc), hint="see the node's log") from exc

    def copy_listeners(self) -> dict[Listening, socket.socket]:
        """Return the sockets on which the process still listens.

        Raises:
          PermissionError: the kernel does not let this process copy them.
        """
        found = {}
        for number, listener in enumerate(self._listeners, FIRST_LISTENER_FD):
            try:
                fd = pidfd_getfd(self._pidfd, number)
            except OSError as exc:
                if exc.errno in (errno.EBADF, errno.ESRCH):
                    continue
                raise PermissionError(exc.errno, exc.strerror) from exc
            # The process may have closed the listener and reused its number.
            try:
                copy = socket.socket(fileno=fd)
            except OSError:
                os.close(fd)
                continue
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and copy.getsockname()[:2] == listener[1:]:
                found[listener] = copy
            else:
                copy.close()
        return found

    def has_exited(self, *, timeout_s: float = 0) -> bool:
        """Return whether the process has exited, blocking for at most `timeout_s`."""
        poller = select.poll()
        poller.register(self._pidfd, select.POLLIN)
        return bool(poller.poll(timeout_s * 1_000))

    def kill(self) -> None:
        """End the process and remove its files. Blocks until it has exited, which takes milliseconds."""
        self._signal(signal.SIGKILL)
        if self.has_exited(timeout_s=_EXIT_TIMEOUT_S):
            # An adopted process is not a child.
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG)
        shutil.rmtree(self.folder, ignore_errors=True)
        self.close()

    def orphan(self) -> None:
        """Let the process serve for `Limits.orphan_s` more, as it does when the node dies."""
        self._signal(signal.SIGUSR1)
        self.close()

    def close(self) -> None:
        """Release the handle, and leave the process running."""
        os.close(self._pidfd)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, number)


async def start(
    root: Path,
    program: str,
    *,
    files: Mapping[str, str],
    pems: Mapping[str, str],
    listeners: Mapping[Listening, socket.socket],
    namespace: Path | None,
) -> Process:
    """Start HAProxy and wait until it serves.

    Args:
      root: the directory of all processes.
      files, pems: the contents of its configuration files and of its certificates, by path.
      namespace: its network namespace; None is the node's own.

    Raises:
      HostError: HAProxy did not start.
      OSError: its files or sockets cannot be created.
    """
    folder = root / f"{_PREFIX}{secrets.token_hex(6)}"
    with contextlib.ExitStack() as undo, contextlib.ExitStack() as stack:
        make_directory(folder)
        undo.callback(shutil.rmtree, folder, ignore_errors=True)
        for name, text in files.items():
            (folder / name).write_bytes(text.encode())
            (folder / name).chmod(0o644)
        errors, errors_sink = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        stack.callback(os.close, errors)
        # The node closes its copies at once, so that a connection to the control socket fails if HAProxy exits.
        with contextlib.ExitStack() as inherited:
            inherited.callback(os.close, errors_sink)
            null = inherited.enter_context(open(os.devnull, "r+b")).fileno()  # noqa: ASYNC230 - does not block
            control = inherited.enter_context(listen_at(folder / _CONTROL_SOCKET, mode=0o600))
            internal = inherited.enter_context(listen_at(folder / INTERNAL_SOCKET, mode=0o666))
            inherited.callback(os.close, home := os.open(folder, os.O_PATH))
            fds = [null, null, errors_sink, control.fileno(), internal.fileno(), home]
            fds += [listener.fileno() for listener in listeners.values()]
            for name, pem in pems.items():
                inherited.callback(os.close, fd := memfd_create("certificate"))
                os.write(fd, pem.encode())
                (folder / Path(name).name).symlink_to(f"/proc/self/fd/{len(fds)}")
                fds.append(fd)
            if namespace is not None:
                inherited.callback(os.close, fd := hold_namespace(namespace))
                fds.append(fd)
            prefix = () if namespace is None else enter_command(namespace)
            # `-L` only names the instance. It puts the directory into the command line, which identifies the process.
            arguments = (os.path.realpath(program), "-db", "-L", str(folder), "-f", f"{HOME}/{CONFIG_FILE}")
            sandbox = (sys.executable, "-P", "-m", "formation.net.ingress.haproxy.sandbox", str(os.getpid()), str(folder))
            record = _Record(_spawn((*prefix, *sandbox, str(len(fds)), *arguments), fds), tuple(listeners))
        process = Process(folder, record)
        undo.callback(process.kill)
        (folder / _RECORD_FILE).write_bytes(msgspec.json.encode(record))
        try:
            await process.statistics(with_servers=False)
        except HostError as exc:
            raise HostError(f"HAProxy did not start: {_first_error(errors) or exc.message}", hint=exc.hint) from exc
        undo.pop_all()
    return process


def find_all(root: Path) -> list[Process]:
    """Return the processes that earlier node processes left running, oldest first, and remove the files of the others."""
    found = []
    for folder in sorted(root.glob(f"{_PREFIX}*"), key=os.path.getmtime):
        with contextlib.suppress(OSError, msgspec.DecodeError):
            process = Process(folder, msgspec.json.decode((folder / _RECORD_FILE).read_bytes(), type=_Record))
            with contextlib.ExitStack() as undo:
                undo.callback(process.close)
                # The process id may have been reused.
                if folder.name.encode() in Path(f"/proc/{process.pid}/cmdline").read_bytes():
                    undo.pop_all()
                    found.append(process)
                    continue
        shutil.rmtree(folder, ignore_errors=True)
    return found


def stop_all(data_dir: Path) -> None:
    """End the HAProxy processes of a stopped node, given its `net` directory."""
    for process in find_all(data_dir / DIRECTORY):
        process.kill()


def make_directory(path: Path) -> None:
    """Create a directory that HAProxy's user can use from within. The node's data directory keeps all others out."""
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o711)


def listen_at(path: Path, *, mode: int) -> socket.socket:
    """Return a listening Unix socket, which replaces any file at its path."""
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, short_path(path) as address:
        listener.bind(address)
        path.chmod(mode)
        listener.listen(BACKLOG)
        return socket.socket(fileno=listener.detach())


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an alias that fits in the 107 bytes of a Unix socket's address."""
    with OwnedFd(os.open(path.parent, os.O_PATH)) as fd:
        yield f"/proc/self/fd/{fd}/{path.name}"


def _spawn(command: Sequence[str], fds: Sequence[int]) -> int:
    """Start a program with `fds` as its descriptors 0, 1, 2 and so on.

    trio would start it from a worker thread, whose exit would send the parent-death signal.
    """
    spare = max(*fds, len(fds)) + 1
    actions: list[tuple[int, ...]] = [(os.POSIX_SPAWN_DUP2, fd, spare + index) for index, fd in enumerate(fds)]
    actions += [(os.POSIX_SPAWN_DUP2, spare + index, index) for index in range(len(fds))]
    return os.posix_spawnp(command[0], list(command), os.environ, file_actions=actions)


def _first_error(errors: int) -> str:
    try:
        lines = os.read(errors, _ERROR_SIZE_MAX_BYTES).decode("ascii", errors="replace").splitlines()
    except BlockingIOError:
        return ""
    return printable(next((line for line in lines if "[ALERT]" in line), lines[-1] if lines else ""))


def printable(text: str) -> str:
    """Return HAProxy's text as one short line that is safe to log and show."""
    return " ".join("".join(each if each.isprintable() else " " for each in text[:300]).split())
