"""Named network namespaces, compatible with `ip netns`.

The mesh lives in one, so its interfaces, routes and rules do not affect the host and disappear with the namespace. A namespace
is a property of a thread, so code inside `within` must never await. A socket stays in the namespace that it was created in.

An unprivileged node's namespace has no name and cannot be entered, so its path is the namespace helper's control socket.
`open_socket`, `open_tap`, `write_setting`, `enter_command` and `serve_in` accept both kinds. Sources: network_namespaces(7),
setns(2).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.interfaces import TUN, attach_tap
from formation.core.linux.syscalls import CLONE_NEWNET, MNT_DETACH, MS_BIND, libc
from formation.net.linux.netns_client import connect, request_helper

NETNS_DIRECTORY = Path("/run/netns")

# The next mesh reconciliation restarts a helper that has exited.
_RETRY_S = 2.0


def make_namespace(name: str) -> Path:
    """Create a persistent namespace unless it exists, and return its path. Blocks for a few milliseconds.

    Raises:
      HostError: this process lacks permission.
    """
    path = NETNS_DIRECTORY / name
    if is_namespace(path):
        return path
    try:
        NETNS_DIRECTORY.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o444)
        with _returning():
            _call("unshare", CLONE_NEWNET)
            _call("mount", b"/proc/thread-self/ns/net", os.fsencode(path), b"none", MS_BIND, None)
    except OSError as exc:
        with contextlib.suppress(OSError):
            path.unlink()
        raise HostError(f"cannot create a network namespace: {exc.strerror}", hint="run as root, with a writable /run") from exc
    return path


def remove_namespace(name: str) -> None:
    """Remove a namespace and all of its interfaces. Idempotent.

    Raises:
      HostError: this process lacks permission.
    """
    path = NETNS_DIRECTORY / name
    with host_errors(f"cannot remove {path}", hint="run as root"):
        while is_namespace(path):
            _call("umount2", os.fsencode(path), MNT_DETACH)
        path.unlink(missing_ok=True)


def is_namespace(path: Path) -> bool:
    """Return whether a path is a mounted namespace, and not just a file left by a crash."""
    try:
        return path.stat().st_dev == os.stat("/proc/self/ns/net").st_dev
    except FileNotFoundError:
        return False


def open_socket(namespace: Path | None, family: int, kind: int, protocol: int = 0) -> socket.socket:
    """Open a socket in a namespace, or in the current one if `namespace` is None.

    Raises:
      OSError: the namespace does not exist, or the kernel rejected the socket.
      HostError: this process lacks permission.
    """
    if namespace is not None and namespace.is_socket():
        return socket.socket(family, kind, protocol, request_helper(namespace, "socket", family, kind, protocol))
    with within(namespace) if namespace is not None else contextlib.nullcontext():
        return socket.socket(family, kind, protocol)


@contextlib.contextmanager
def open_tap(namespace: Path, tap: str, *, stays: bool = False) -> Iterator[int]:
    """Open a tap in a namespace, creating it if necessary, and yield its descriptor.

    Args:
      stays: whether the tap persists after its last descriptor is closed.

    Raises:
      HostError: the kernel rejected the request, or the tap is in use.
    """
    with contextlib.ExitStack() as stack:
        with host_errors(f"cannot open interface {tap}", hint=f"check that {TUN} exists"):
            if namespace.is_socket():
                stack.callback(os.close, fd := request_helper(namespace, "tap", tap, stays))
            else:
                with within(namespace):
                    stack.callback(os.close, fd := os.open(TUN, os.O_RDWR))
                attach_tap(fd, tap, stays=stays)
        yield fd


def write_setting(namespace: Path, path: str, value: str) -> None:
    """Write a file under /proc/sys/net in a namespace. Raises as `open_socket` does."""
    if namespace.is_socket():
        request_helper(namespace, "set", path, value)
        return
    with within(namespace):
        Path(path).write_text(value)


def enter_command(namespace: Path) -> tuple[str, ...]:
    """Return the prefix that runs a command in a namespace, with the same process id and descriptors.

    The command has all capabilities over the namespace, even without root, and must drop them to be bound by its firewall.

    Raises:
      OSError: the namespace helper is not running.
    """
    if not namespace.is_socket():
        return ("nsenter", f"--net={namespace}", "--")
    pid = request_helper(namespace, "about")["pid"]
    return ("nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials", "--")


def hold_namespace(namespace: Path) -> int:
    """Return a descriptor that marks a namespace as in use, even without a node or VMs, until its last copy is closed.

    The descriptor grants no other right, so it can be passed to a sandboxed process.

    Raises:
      OSError: the namespace does not exist.
    """
    if namespace.is_socket():
        with connect(namespace) as line:
            # A connection serves one request, and this uses it up. An older helper rejects it and closes the connection.
            line.send(b'["hold"]')
            return line.detach()
    fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    fcntl.flock(fd, fcntl.LOCK_SH)
    return fd


async def serve_in(namespace: Path, serve: Callable[..., Awaitable[None]]) -> None:
    """Run a task with sockets in a namespace until cancelled, restarting it whenever the namespace helper exits.

    Args:
      serve: a task for `nursery.start`, which must open its sockets before it reports started.
    """
    if not namespace.is_socket():
        await serve(task_status=trio.TASK_STATUS_IGNORED)
        return
    while True:
        async with trio.open_nursery() as nursery:
            with contextlib.suppress(OSError), connect(namespace) as line:
                await nursery.start(serve)
                await trio.lowlevel.wait_readable(line.fileno())
            nursery.cancel_scope.cancel()
        await trio.sleep(_RETRY_S)


@contextlib.contextmanager
def within(path: Path) -> Iterator[None]:
    """Move this thread into a namespace for the duration of the block, which must not await.

    Raises:
      FileNotFoundError: the namespace does not exist.
      HostError: this process lacks permission.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError as exc:
        raise HostError(f"cannot open {path}: {exc.strerror}", hint="run as root") from exc
    try:
        with _returning():
            try:
                _call("setns", fd, CLONE_NEWNET)
            except OSError as exc:
                if exc.errno == errno.EINVAL:
                    # The namespace is being removed, and only the file is left.
                    raise FileNotFoundError(errno.ENOENT, "the namespace no longer exists", str(path)) from exc
                raise HostError(f"cannot enter {path}: {exc.strerror}", hint="run as root") from exc
            yield
    finally:
        os.close(fd)


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    """Return this thread to its current namespace when the block exits."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield
    finally:
        try:
            _call("setns", home, CLONE_NEWNET)
        except OSError as exc:
            # A thread left in the wrong namespace would silently misbehave.
            raise SystemError(f"cannot return to the original network namespace: {exc.strerror}") from exc
        finally:
            os.close(home)


def _call(name: str, *arguments: object) -> None:
    if getattr(libc, name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
