"""Network namespaces with names, as `ip netns` knows them: a network of their own on this machine.

The mesh lives in one: its interfaces, routes, rules and settings concern nothing else of the machine, no program of the machine
listens there, and when the namespace is removed all of it is gone. Rules: (1) a namespace is a thread's, so what is done
`within` one never awaits; (2) a socket stays in the namespace where it was made.
The namespace of a node that is not root has no name and cannot be entered: its place is the socket of its `keeper`.
`open_socket`, `open_tap`, `write_setting` and `serve_in` take either kind.
Source: network_namespaces(7), setns(2).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.interfaces import TUN, attach_tap
from formation.net.keeper_line import ask, connect

FOLDER = Path("/run/netns")

# A keeper that was lost is started again by the next look at the mesh.
_RETRY_S = 2.0
_CLONE_NEWNET = 0x40000000
_MS_BIND, _MNT_DETACH = 0x1000, 2

_libc = ctypes.CDLL(None, use_errno=True)


def make_namespace(name: str) -> Path:
    """Make a namespace, or find the one that has this name; it outlives this process. Blocks for some milliseconds.

    Raises:
      HostError: this process may not.
    """
    path = FOLDER / name
    if is_namespace(path):
        return path
    try:
        FOLDER.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o444)
        with _returning():
            _call("unshare", _CLONE_NEWNET)
            _call("mount", b"/proc/thread-self/ns/net", os.fsencode(path), b"none", _MS_BIND, None)
    except OSError as exc:
        with contextlib.suppress(OSError):
            path.unlink()
        raise HostError(
            f"cannot make a network namespace: {exc.strerror}", hint="it needs root, and a /run to write to"
        ) from exc
    return path


def remove_namespace(name: str) -> None:
    """Remove it with all interfaces in it. Idempotent.

    Raises:
      HostError: this process may not.
    """
    path = FOLDER / name
    try:
        while is_namespace(path):
            _call("umount2", os.fsencode(path), _MNT_DETACH)
        path.unlink(missing_ok=True)
    except OSError as exc:
        raise HostError(f"cannot remove {path}: {exc.strerror}", hint="it needs root") from exc


def is_namespace(path: Path) -> bool:
    """Whether a namespace has that place, and not only a file that a crash left."""
    try:
        return path.stat().st_dev == os.stat("/proc/self/ns/net").st_dev
    except FileNotFoundError:
        return False


def open_socket(namespace: Path | None, family: int, kind: int, protocol: int = 0) -> socket.socket:
    """A socket of that network; None: of the one where this thread is.

    Raises:
      OSError: there is none, or the kernel refuses.
      HostError: this process may not.
    """
    if namespace is not None and namespace.is_socket():
        return socket.socket(family, kind, protocol, ask(namespace, "socket", family, kind, protocol))
    with within(namespace) if namespace is not None else contextlib.nullcontext():
        return socket.socket(family, kind, protocol)


@contextlib.contextmanager
def open_tap(namespace: Path, tap: str, *, stays: bool = False) -> Iterator[int]:
    """A descriptor of an interface in that namespace, which is made if it is not there.

    Args:
      stays: whether the interface is still there when nobody has it open any more.

    Raises:
      HostError: the kernel refuses, or somebody else has it open.
    """
    with contextlib.ExitStack() as stack:
        try:
            if namespace.is_socket():
                stack.callback(os.close, fd := ask(namespace, "tap", tap, stays))
            else:
                with within(namespace):
                    stack.callback(os.close, fd := os.open(TUN, os.O_RDWR))
                attach_tap(fd, tap, stays=stays)
        except OSError as exc:
            raise HostError(f"cannot open the interface {tap}: {exc.strerror}", hint=f"is there a {TUN}?") from exc
        yield fd


def write_setting(namespace: Path, path: str, value: str) -> None:
    """Write a file below /proc/sys/net, as that network has it. Raises as `open_socket`."""
    if namespace.is_socket():
        ask(namespace, "set", path, value)
        return
    with within(namespace):
        Path(path).write_text(value)


async def serve_in(namespace: Path, serve: Callable[..., Awaitable[None]]) -> None:
    """Run a task that has sockets there until cancelled; anew whenever a keeper has ended, for its network goes with it.

    Args:
      serve: as `nursery.start` wants it; it opens its sockets before it has started.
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
    """This thread is in that namespace meanwhile. Nothing in the block may await.

    Raises:
      FileNotFoundError: there is none.
      HostError: this process may not.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError as exc:
        raise HostError(f"cannot open {path}: {exc.strerror}", hint="it needs root") from exc
    try:
        with _returning():
            try:
                _call("setns", fd, _CLONE_NEWNET)
            except OSError as exc:
                if exc.errno == errno.EINVAL:
                    # Somebody removes it: its name is a mere file already.
                    raise FileNotFoundError(errno.ENOENT, "the namespace is gone", str(path)) from exc
                raise HostError(f"cannot enter {path}: {exc.strerror}", hint="it needs root") from exc
            yield
    finally:
        os.close(fd)


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    """At the end this thread is where it was."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield
    finally:
        try:
            _call("setns", home, _CLONE_NEWNET)
        except OSError as exc:
            # A thread in the wrong network would do harm there, unseen.
            raise SystemError(f"this thread cannot return to its network: {exc.strerror}") from exc
        finally:
            os.close(home)


def _call(name: str, *arguments: object) -> None:
    if getattr(_libc, name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
