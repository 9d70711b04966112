"""WireGuard by the program wireguard-go, for machines whose kernel has none.

Rules: (1) the program outlives the node's process, as guests do, and the next one finds it by its socket; (2) it is in the
machine's own network, with the port that peers know, and only its interface is in the mesh's namespace: when that is removed,
the program ends; (3) older versions than `VERSION_MIN` are refused: they stop for ever while many peers change, and lose
packets.

Theory of operation. It is asked and told in lines `name=value`, up to an empty one, through a unix socket; a peer's lines
follow its key. It knows no way to take a single address from a peer but to give it to another: so what is removed goes to a
peer made for that, which is removed in the same breath. Source: wireguard.com/xplatform, "Cross-platform Userspace
Implementation".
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
from ipaddress import IPv6Address, IPv6Network, ip_address
from pathlib import Path

import structlog
import trio

from formation.core.errors import HostError
from formation.core.tunnel_key import KEY_SIZE_BYTES, public_of
from formation.net.netlink import Netlink
from formation.net.wireguard import KEEPALIVE_S, Device, Endpoint, Peer, PeerChange, PortTakenError

log = structlog.get_logger(__name__)

PROGRAM = "wireguard-go"
VERSION_MIN = 20230223
"""As it tells it; Debian's package of that is 0.0.20231211."""
INSTALL_HINT = "apt install wireguard-go; in Debian 12: apt install -t bookworm-backports wireguard-go"

_SOCKETS = Path("/var/run/wireguard")
# 10 ms when measured; the machine may be busy.
_START_DEADLINE_S = 15.0
_LOOK_PAUSE_S = 0.01
_ANSWER_DEADLINE_S = 10.0
# A peer takes 300 bytes and each of its addresses 50.
_ANSWER_SIZE_MAX_BYTES = 64 * 1024 * 1024
# It keeps buffers that it once needed, 330 MB after a fast transfer; with less than this it is slower (measured).
_MEMORY_LIMIT = "256MiB"
# Addresses of a large network: each look reads them all, and Python takes 15 us for one.
_KNOWN_COUNT = 16_384
_MS_PER_S = 1000


def find_program() -> str:
    """Path of a program that can be used. Blocks some milliseconds.

    Raises:
      HostError: there is none, or an old one; says how to mend that.
    """
    path = shutil.which(PROGRAM)
    if path is None:
        raise HostError(f"{PROGRAM} is not installed, and this node needs it", hint=INSTALL_HINT)
    said = subprocess.run((path, "--version"), capture_output=True, check=False).stdout.decode(errors="replace")
    version = re.search(r"v0\.0\.(\d{8})", said)
    if version is None or int(version[1]) < VERSION_MIN:
        raise HostError(f"{path} is too old: it can stop for ever while peers change", hint=INSTALL_HINT)
    return path


class WireGuardGo:
    """A device of that program; see `WireGuard`.

    Args:
      name: of its interface, 15 letters at most, unique on this machine.
      namespace: where the interface is.
      sockets: where this process sees the folder of the program's sockets.
    """

    def __init__(self, name: str, namespace: Path, *, sockets: Path = _SOCKETS) -> None:
        self.name = name
        self.namespace = namespace
        self._socket = sockets / f"{name}.sock"
        self._child: subprocess.Popen[bytes] | None = None

    async def start(self) -> None:
        """Have the program run, and its interface in its place. Idempotent.

        Raises:
          HostError: it does not start.
        """
        if await self.is_running() and not await self._is_in_reach():
            # A service manager may show each start of a node other mounts, and with them other namespaces.
            log.warning("mesh.wireguard_out_of_reach", interface=self.name)
            await self._wait_for_end(is_to_end=True)
        if not await self.is_running():
            await self._run_program()
        with Netlink() as home:
            link = await home.link(self.name)
            if link is not None:
                await home.move_link(link.index, self.namespace)

    async def stop(self) -> None:
        """End it. Idempotent."""
        with contextlib.suppress(HostError, FileNotFoundError), Netlink(self.namespace) as inside:
            await inside.remove_link(self.name)
        # If a crash came before it was moved.
        with Netlink() as home:
            await home.remove_link(self.name)
        with trio.move_on_after(_ANSWER_DEADLINE_S):
            while await self.is_running():  # noqa: ASYNC110 - no event says so
                await trio.sleep(_LOOK_PAUSE_S)
            if self._child is not None:
                await trio.to_thread.run_sync(self._child.wait)

    async def ended(self) -> None:
        """Until the program has ended, whoever started it."""
        await self._wait_for_end(is_to_end=False)

    async def _is_in_reach(self) -> bool:
        """Whether its interface is where it belongs, or not yet moved there."""
        with Netlink() as home, Netlink(self.namespace) as inside:
            return await inside.link(self.name) is not None or await home.link(self.name) is not None

    async def _wait_for_end(self, *, is_to_end: bool) -> None:
        try:
            stream = await trio.open_unix_socket(str(self._socket))
        except OSError:
            return
        async with stream:
            # struct ucred: process, user, group of who listens.
            pid = struct.unpack("=iII", stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        # It has just ended, or there are too many files: then the next look finds out.
        with contextlib.suppress(OSError):
            pidfd = os.pidfd_open(pid)
            try:
                if is_to_end:
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                await trio.lowlevel.wait_readable(pidfd)
            finally:
                os.close(pidfd)

    async def read(self) -> Device:
        """See `WireGuard`."""
        return parse_device((await self._exchange("get=1\n\n")).decode("ascii", "replace"))

    async def set_own(self, private_key: bytes, port: int) -> None:
        """See `WireGuard`."""
        assert len(private_key) == KEY_SIZE_BYTES
        # Another key gives up all that is under way, so it is only told what is new.
        own = await self.read()
        if own.key != public_of(private_key):
            await self._set(f"private_key={private_key.hex()}\n", what="take a key")
        if own.port != port:
            await self._listen(port)

    async def _listen(self, port: int) -> None:
        """Take a port that nobody has, one node of this machine after the other: it has it only a moment later."""
        lock = await trio.to_thread.run_sync(_lock_ports)
        try:
            if _is_taken(port):
                raise PortTakenError(f"UDP port {port} is taken", hint="choose another with node.mesh_port")
            await self._set(f"listen_port={port}\n", what=f"listen on UDP port {port}")
            with trio.move_on_after(_ANSWER_DEADLINE_S):
                while not _is_taken(port):  # noqa: ASYNC110 - no event says so
                    await trio.sleep(_LOOK_PAUSE_S)
                return
            raise HostError(f"{PROGRAM} does not listen on UDP port {port}", hint="formation doctor")
        finally:
            os.close(lock)

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        """See `WireGuard`."""
        text = write_changes(changes, stand_in=os.urandom(KEY_SIZE_BYTES))
        if text:
            await self._set(text, what="change its peers")

    async def _set(self, text: str, *, what: str) -> None:
        answer = (await self._exchange(f"set=1\n{text}\n")).decode("ascii", "replace")
        number = re.search(r"^errno=-?(\d+)$", answer, re.MULTILINE)
        if number is None or int(number[1]):
            why = os.strerror(int(number[1])).lower() if number else "it ended"
            raise HostError(f"{PROGRAM} cannot {what}: {why}", hint="formation doctor")

    async def is_running(self) -> bool:
        """Whether the program runs, whoever started it."""
        try:
            stream = await trio.open_unix_socket(str(self._socket))
        except OSError:
            # None, or one that a killed process left.
            return False
        await stream.aclose()
        return True

    async def _run_program(self) -> None:
        program = await trio.to_thread.run_sync(find_program)
        log.info("mesh.wireguard_starts", interface=self.name)
        if self._child is not None:
            self._child.poll()
        environment = {"LOG_LEVEL": "silent", "GOMEMLIMIT": _MEMORY_LIMIT, "PATH": os.environ.get("PATH", os.defpath)}
        try:
            self._spawn((program, "-f", self.name), environment)
        except OSError as exc:
            raise HostError(f"cannot start {program}: {exc.strerror}", hint=INSTALL_HINT) from exc
        with trio.move_on_after(_START_DEADLINE_S):
            while self._child is None or self._child.poll() is None:
                if await self.is_running():
                    return
                await trio.sleep(_LOOK_PAUSE_S)
        if self._child is not None:
            self._child.kill()
            self._child.wait()
        raise HostError(f"{PROGRAM} does not start", hint="is there a /dev/net/tun?")

    def _spawn(self, arguments: tuple[str, ...], environment: dict[str, str]) -> None:
        null = subprocess.DEVNULL
        # trio's own would end with us.
        self._child = subprocess.Popen(
            arguments, cwd="/", env=environment, stdin=null, stdout=null, stderr=null, start_new_session=True
        )

    async def _exchange(self, question: str) -> bytes:
        """Its answer. A daemon that hangs must not hang us."""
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
                raise HostError(f"{PROGRAM} does not answer: {exc}", hint="the node starts it again") from exc
        raise HostError(f"{PROGRAM} does not answer within {_ANSWER_DEADLINE_S:.0f} s", hint="is the machine overloaded?")


def _lock_ports() -> int:
    """A descriptor; whoever has it may take a port."""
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
    """The lines that make these changes.

    Args:
      stand_in: a key that nobody has.
    """
    lines: list[str] = []
    changes = tuple(changes)
    added = {address for change in changes for address in change.added}
    removed = sorted({address for change in changes for address in change.removed} - added)
    for change in changes:
        assert len(change.key) == KEY_SIZE_BYTES
        lines.append(f"public_key={change.key.hex()}")
        if change.is_gone:
            lines.append("remove=true")
            continue
        if change.endpoint is not None:
            lines.append(f"endpoint={change.endpoint}")
        lines.append(f"persistent_keepalive_interval={KEEPALIVE_S}")
        lines += (f"allowed_ip={address}/128" for address in sorted(change.added))
    if removed:
        lines += (f"public_key={stand_in.hex()}", *(f"allowed_ip={address}/128" for address in removed))
        lines += (f"public_key={stand_in.hex()}", "remove=true")
    return "".join(f"{line}\n" for line in lines)


def parse_device(text: str) -> Device:
    """A device, as the program describes it.

    Raises:
      HostError: it does not.
    """
    own: dict[str, str] = {}
    peers: list[tuple[str, dict[str, str], list[IPv6Address]]] = []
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
        raise HostError(f"{PROGRAM} answers what nobody understands: {exc}", hint=INSTALL_HINT) from exc


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_address(text: str) -> IPv6Address:
    return IPv6Network(text).network_address


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_endpoint(text: str) -> Endpoint:
    host, _, port = text.rpartition(":")
    return Endpoint(ip_address(host.strip("[]")), int(port))


def _peer(about: dict[str, str], addresses: list[IPv6Address]) -> Peer:
    seconds, nanoseconds = int(about.get("last_handshake_time_sec", 0)), int(about.get("last_handshake_time_nsec", 0))
    return Peer(
        endpoint=_read_endpoint(about["endpoint"]) if "endpoint" in about else None,
        addresses=frozenset(addresses),
        heard_ms=seconds * _MS_PER_S + nanoseconds // 1_000_000,
        received_bytes=int(about.get("rx_bytes", 0)),
        sent_bytes=int(about.get("tx_bytes", 0)),
    )
