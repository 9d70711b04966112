"""Implements `WireGuard` with wireguard-go, for kernels without WireGuard.

Rules: (1) the process outlives the node, which finds it again by its socket; (2) it runs in the host's network with only its
interface in the mesh namespace, and exits when that is removed; (3) versions before `VERSION_MIN` are rejected, because they
deadlock while many peers change, and lose packets.

The control protocol is `name=value` lines on a Unix socket, ended by an empty line (wireguard.com/xplatform). It cannot remove
a single allowed IP, so removed addresses are moved to a temporary peer that is deleted in the same request.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address, ip_network
from pathlib import Path

import structlog
import trio

from formation.core.crypto.wireguard_key import KEY_SIZE_BYTES, public_of
from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.packages import install_hint
from formation.core.linux.syscalls import OwnedFd, pidfd_open, pidfd_send_signal
from formation.net.linux.fragments import let_routers_fragment_for
from formation.net.linux.netlink import Netlink
from formation.net.wireguard.device import (
    KEEPALIVE_S,
    Address,
    Device,
    Endpoint,
    NoWireGuardError,
    Peer,
    PeerChange,
    PortTakenError,
    in_order,
)

log = structlog.get_logger(__name__)

PROGRAM = "wireguard-go"
VERSION_MIN = 20230223
"""The oldest supported version, as reported by `--version`. Debian packages this version as 0.0.20231211."""
INSTALL_HINT = install_hint(PROGRAM)

_SOCKETS = Path("/var/run/wireguard")
# Measured at 10 ms, but the machine may be busy.
_START_DEADLINE_S = 15.0
_LOOK_PAUSE_S = 0.01
_ANSWER_DEADLINE_S = 10.0
# A peer takes 300 bytes and each of its addresses 50.
_ANSWER_SIZE_MAX_BYTES = 64 * 1024 * 1024
# wireguard-go keeps its buffers, 330 MB after a fast transfer. A lower limit measurably slows it down.
_MEMORY_LIMIT = "256MiB"
# Each reconciliation reads all addresses of a large cluster, and parsing one takes 15 us.
_KNOWN_COUNT = 32_768
_MS_PER_S = 1000


def find_program() -> str:
    """Return the path of a usable wireguard-go. Blocks for a few milliseconds.

    Raises:
      NoWireGuardError: it is missing or too old.
    """
    path = shutil.which(PROGRAM)
    if path is None:
        raise NoWireGuardError(f"{PROGRAM} is not installed", hint=INSTALL_HINT)
    said = subprocess.run((path, "--version"), capture_output=True, check=False).stdout.decode(errors="replace")
    version = re.search(r"v0\.0\.(\d{8})", said)
    if version is None or int(version[1]) < VERSION_MIN:
        raise NoWireGuardError(f"{path} is too old and can deadlock when peers change", hint=INSTALL_HINT)
    return path


class WireGuardGo:
    """A wireguard-go device.

    Args:
      name: the interface name; unique on this machine, at most 15 characters.
      namespace: the namespace that holds the interface.
      sockets: the directory of the control sockets, as this process sees it.
    """

    def __init__(self, name: str, namespace: Path, *, sockets: Path = _SOCKETS) -> None:
        self.name = name
        self.namespace = namespace
        self._socket = sockets / f"{name}.sock"
        self._may_fragment = False
        self._child: subprocess.Popen[bytes] | None = None

    async def start(self) -> None:
        """Start the process and move its interface into the namespace. Idempotent.

        Raises:
          HostError: the process failed to start.
        """
        if await self.is_running() and not await self._is_in_reach():
            # A service manager may give each node start its own mounts, and therefore different namespaces.
            log.warning("mesh.wireguard_out_of_reach", interface=self.name)
            await self._wait_for_end(is_to_end=True)
        if not await self.is_running():
            await self._run_program()
        with Netlink() as home:
            link = await home.link(self.name)
            if link is not None:
                await home.move_link(link.index, self.namespace)

    async def stop(self) -> None:
        """Stop the process. Idempotent."""
        with contextlib.suppress(HostError, FileNotFoundError), Netlink(self.namespace) as inside:
            await inside.remove_link(self.name)
        # A crash may have left the interface in the host's namespace.
        with Netlink() as home:
            await home.remove_link(self.name)
        with trio.move_on_after(_ANSWER_DEADLINE_S):
            while await self.is_running():  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(_LOOK_PAUSE_S)
            if self._child is not None:
                await trio.to_thread.run_sync(self._child.wait)

    async def ended(self) -> None:
        """Wait until the process exits, even if another process started it."""
        await self._wait_for_end(is_to_end=False)

    async def _is_in_reach(self) -> bool:
        """Return whether the interface is in the mesh namespace or still in the host's."""
        with Netlink() as home, Netlink(self.namespace) as inside:
            return await inside.link(self.name) is not None or await home.link(self.name) is not None

    async def _pid(self) -> int:
        """Return the id of the process. Raises OSError if it is not running."""
        async with await trio.open_unix_socket(str(self._socket)) as stream:
            # struct ucred: the listener's pid, uid and gid.
            return int(struct.unpack("=iII", stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])

    async def _wait_for_end(self, *, is_to_end: bool) -> None:
        # The process has just exited, or descriptors ran out. The next reconciliation finds out.
        with contextlib.suppress(OSError), OwnedFd(pidfd_open(await self._pid())) as pidfd:
            if is_to_end:
                pidfd_send_signal(pidfd, signal.SIGKILL)
            await trio.lowlevel.wait_readable(pidfd)

    async def read(self) -> Device:
        """Implements `WireGuard`."""
        return parse_device((await self._exchange("get=1\n\n")).decode("ascii", "replace"))

    async def set_own(self, private_key: bytes, port: int) -> None:
        """Implements `WireGuard`."""
        assert len(private_key) == KEY_SIZE_BYTES
        # Setting a key drops the current sessions, so set only what has changed.
        own = await self.read()
        if own.key != public_of(private_key):
            await self._set(f"private_key={private_key.hex()}\n", what="set the private key")
        if own.port != port:
            await self._listen(port)
        if own.port != port or not self._may_fragment:
            await self._allow_fragments()

    async def _allow_fragments(self) -> None:
        """Send as the kernel's WireGuard does; the program has no option for it. On failure, it relies on ICMP errors."""
        self._may_fragment = True
        with contextlib.suppress(OSError):
            await trio.to_thread.run_sync(let_routers_fragment_for, await self._pid())

    async def _listen(self, port: int) -> None:
        """Bind a free port under a machine-wide lock, because wireguard-go binds it only after a delay."""
        with OwnedFd(await trio.to_thread.run_sync(_lock_ports)):
            if _is_taken(port):
                raise PortTakenError(f"UDP port {port} is already in use", hint="choose another port with node.mesh_port")
            await self._set(f"listen_port={port}\n", what=f"listen on UDP port {port}")
            with trio.move_on_after(_ANSWER_DEADLINE_S):
                while not _is_taken(port):  # noqa: ASYNC110 - there is no event to wait for
                    await trio.sleep(_LOOK_PAUSE_S)
                return
            raise HostError(f"{PROGRAM} failed to listen on UDP port {port}", hint="formation doctor")

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        """Implements `WireGuard`."""
        text = write_changes(changes, stand_in=os.urandom(KEY_SIZE_BYTES))
        if text:
            await self._set(text, what="update the WireGuard peers")

    async def _set(self, text: str, *, what: str) -> None:
        answer = (await self._exchange(f"set=1\n{text}\n")).decode("ascii", "replace")
        number = re.search(r"^errno=-?(\d+)$", answer, re.MULTILINE)
        if number is None or int(number[1]):
            why = os.strerror(int(number[1])).lower() if number else "the process exited"
            raise HostError(f"{PROGRAM} cannot {what}: {why}", hint="formation doctor")

    async def is_running(self) -> bool:
        """Return whether the process is running, even if another process started it."""
        try:
            stream = await trio.open_unix_socket(str(self._socket))
        except OSError:
            # The socket is missing, or was left by a killed process.
            return False
        await stream.aclose()
        return True

    async def _run_program(self) -> None:
        program = await trio.to_thread.run_sync(find_program)
        log.info("mesh.wireguard_starts", interface=self.name)
        if self._child is not None:
            self._child.poll()
        environment = {"LOG_LEVEL": "silent", "GOMEMLIMIT": _MEMORY_LIMIT, "PATH": os.environ.get("PATH", os.defpath)}
        with host_errors(f"cannot start {program}", hint=INSTALL_HINT):
            self._spawn((program, "-f", self.name), environment)
        with trio.move_on_after(_START_DEADLINE_S):
            while self._child is None or self._child.poll() is None:
                if await self.is_running():
                    return
                await trio.sleep(_LOOK_PAUSE_S)
        if self._child is not None:
            self._child.kill()
            self._child.wait()
        raise HostError(f"{PROGRAM} failed to start", hint="check that /dev/net/tun exists")

    def _spawn(self, arguments: tuple[str, ...], environment: dict[str, str]) -> None:
        null = subprocess.DEVNULL
        # Not a trio process, because it must outlive the node.
        self._child = subprocess.Popen(
            arguments, cwd="/", env=environment, stdin=null, stdout=null, stderr=null, start_new_session=True
        )

    async def _exchange(self, question: str) -> bytes:
        """Send a request and return the response, with a timeout in case the process hangs."""
        answer = bytearray()
        with trio.move_on_after(_ANSWER_DEADLINE_S):
            try:
                async with await trio.open_unix_socket(str(self._socket)) as stream:
                    await stream.send_all(question.encode())
                    while not answer.endswith(b"\n\n") and len(answer) < _ANSWER_SIZE_MAX_BYTES:
                        data = await stream.receive_some()
                        if not data:
                            break
                        answer += data
                    return bytes(answer)
            except (OSError, trio.BrokenResourceError) as exc:
                raise HostError(f"{PROGRAM} is not responding: {exc}", hint="the node restarts it automatically") from exc
        raise HostError(
            f"{PROGRAM} did not respond within {_ANSWER_DEADLINE_S:.0f} s", hint="check whether the machine is overloaded"
        )


def _lock_ports() -> int:
    """Acquire the machine-wide port lock and return its descriptor."""
    fd = os.open(_SOCKETS, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    fcntl.flock(fd, fcntl.LOCK_EX)
    return fd


def _is_taken(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(("", port))
        except OSError as exc:
            return exc.errno == errno.EADDRINUSE
    return False


def write_changes(changes: Iterable[PeerChange], *, stand_in: bytes) -> str:
    """Return the protocol lines for these changes.

    Args:
      stand_in: an unused key for the temporary peer.
    """
    lines: list[str] = []
    changes = tuple(changes)
    added = {address for change in changes for address in change.added}
    removed = {address for change in changes for address in change.removed} - added
    for change in changes:
        assert len(change.key) == KEY_SIZE_BYTES
        lines.append(f"public_key={change.key.hex()}")
        if change.is_gone:
            lines.append("remove=true")
            continue
        if change.endpoint is not None:
            lines.append(f"endpoint={change.endpoint}")
        lines.append(f"persistent_keepalive_interval={KEEPALIVE_S}")
        lines += _write_addresses(change.added)
    if removed:
        lines += (f"public_key={stand_in.hex()}", *_write_addresses(removed))
        lines += (f"public_key={stand_in.hex()}", "remove=true")
    return "".join(f"{line}\n" for line in lines)


def _write_addresses(addresses: Iterable[Address]) -> list[str]:
    return [f"allowed_ip={address}/{address.max_prefixlen}" for address in in_order(addresses)]


def parse_device(text: str) -> Device:
    """Parse the response to a `get` request.

    Raises:
      HostError: the response is invalid or reports an error.
    """
    own: dict[str, str] = {}
    peers: list[tuple[str, dict[str, str], list[Address]]] = []
    try:
        for line in filter(None, text.split("\n")):
            name, value = line.split("=", 1)
            if name == "public_key":
                peers.append((value, {}, []))
            elif name == "allowed_ip":
                peers[-1][2].append(_read_address(value))
            else:
                (peers[-1][1] if peers and name != "errno" else own)[name] = value
        if own.get("errno") != "0":
            raise ValueError(f"error {own.get('errno')}")
        return Device(
            key=public_of(bytes.fromhex(own["private_key"])) if "private_key" in own else b"",
            port=int(own.get("listen_port", 0)),
            peers={bytes.fromhex(key): _peer(about, addresses) for key, about, addresses in peers},
        )
    except (ValueError, IndexError) as exc:
        raise HostError(f"{PROGRAM} sent an invalid response: {exc}", hint=INSTALL_HINT) from exc


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_address(text: str) -> Address:
    return ip_network(text).network_address


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_endpoint(text: str) -> Endpoint:
    host, _, port = text.rpartition(":")
    return Endpoint(ip_address(host.strip("[]")), int(port))


def _peer(about: dict[str, str], addresses: list[Address]) -> Peer:
    seconds, nanoseconds = int(about.get("last_handshake_time_sec", 0)), int(about.get("last_handshake_time_nsec", 0))
    return Peer(
        endpoint=_read_endpoint(about["endpoint"]) if "endpoint" in about else None,
        addresses=frozenset(addresses),
        heard_ms=seconds * _MS_PER_S + nanoseconds // 1_000_000,
        received_bytes=int(about.get("rx_bytes", 0)),
        sent_bytes=int(about.get("tx_bytes", 0)),
    )
