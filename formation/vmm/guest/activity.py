"""Tells from a guest's kernel counters when it last had traffic. The parsing does no I/O.

Traffic is an IP packet from outside the guest. No counter has exactly those: the interfaces also count address resolution,
and IP also counts the loopback. So both must have grown. What arrives during the VM's own health check is not counted, because
a check may well query a database. The traffic between the containers of an app VM passes none of the counted interfaces.

The guest is untrusted, but it can only influence when it sleeps itself, and delay the next guest's reading by the timeout.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from formation.core.errors import FormationError
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.vmm.guest.agent import GuestAgent

READ_TIMEOUT_S = 10.0
# A client may be waiting for a slow response, but one that is silent for this long has gone. As for streams in the ingress.
SILENT_CLIENT_S_MAX = 3600.0

# The counters come last, because only the end of a long output is kept.
PROGRAM = (
    *(BUSYBOX_PROGRAM, "grep", "-hsE", " (01|0A) [0-9A-F]{8}:|^ *(eth|en)[^ :]*:|^Ip: [0-9]|^(Ip6InReceives|Icmp6InMsgs)"),
    *(f"/proc/net/{name}" for name in ("tcp", "tcp6", "dev", "snmp", "snmp6")),
)
# Prints nothing unless a container has a client from outside its app VM.
CLIENTS_PROGRAM = (AGENT_PROGRAM, "router", "clients")

_SOCKET = re.compile(rb"^ *[0-9]+: ([0-9A-F]+):([0-9A-F]{4}) ([0-9A-F]+):[0-9A-F]{4} (01|0A) ", re.MULTILINE)
_FRAMES = re.compile(rb"^ *(?:eth|en)[^ :]*: *[0-9]+ +([0-9]{1,20})", re.MULTILINE)
_PACKETS = re.compile(rb"^(?:Ip: [0-9]+ [0-9]+|Ip6InReceives)\s+([0-9]{1,20})", re.MULTILINE)
# Neighbour discovery is part of ICMPv6.
_ICMP6 = re.compile(rb"^Icmp6InMsgs\s+([0-9]{1,20})", re.MULTILINE)
# 127.0.0.0/8, also mapped to IPv6, in little-endian words.
_LOOPBACK = re.compile(rb"(0{16}F{4}0{4})?[0-9A-F]{6}7F")
_LISTENING = b"0A"


@dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """One reading."""

    frame_count: int
    packet_count: int
    has_clients: bool
    """Whether a TCP connection from outside the guest is open."""

    def has_traffic_since(self, earlier: Counters) -> bool:
        """Whether an IP packet arrived from outside between two readings."""
        return self.frame_count != earlier.frame_count and self.packet_count != earlier.packet_count


def parse_counters(output: bytes) -> Counters:
    """Parse the output of `PROGRAM`."""
    sockets = _SOCKET.findall(output)
    served = {port for _, port, _, state in sockets if state == _LISTENING}
    return Counters(
        frame_count=sum(map(int, _FRAMES.findall(output))),
        packet_count=sum(map(int, _PACKETS.findall(output))) - sum(map(int, _ICMP6.findall(output))),
        has_clients=any(
            state != _LISTENING and port in served and remote != local and not _LOOPBACK.fullmatch(remote)
            for local, port, remote, state in sockets
        ),
    )


class ActivityMeter:
    """Measures how long one guest has been idle. A guest that cannot be read counts as active."""

    def __init__(self, agent: GuestAgent, *, is_app_vm: bool = False) -> None:
        self._agent, self._is_app_vm = agent, is_app_vm
        self._last: Counters | None = None
        self._active_at_s = trio.current_time()
        self._lock = trio.Lock()

    def touch(self) -> None:
        """Count the present moment as activity."""
        self._active_at_s = trio.current_time()

    async def left_s(self, sleep_after_s: float) -> float:
        """Read the guest, and return how much longer it must be idle before it sleeps."""
        async with self._lock:
            await self._read(is_counted=True)
        is_due = trio.current_time() >= self._active_at_s + sleep_after_s
        if (self._last is not None and self._last.has_clients) or (is_due and await self._has_container_clients()):
            sleep_after_s = max(sleep_after_s, SILENT_CLIENT_S_MAX)
        return self._active_at_s + sleep_after_s - trio.current_time()

    @asynccontextmanager
    async def ignoring(self) -> AsyncIterator[None]:
        """Do not count the traffic of this block."""
        async with self._lock:
            await self._read(is_counted=True)
            yield
            await self._read(is_counted=False)

    async def _has_container_clients(self) -> bool:
        try:
            return self._is_app_vm and await self._agent.run(CLIENTS_PROGRAM, timeout_s=READ_TIMEOUT_S) != (0, b"")
        except (FormationError, trio.TooSlowError):
            return True

    async def _read(self, *, is_counted: bool) -> None:
        try:
            _, output = await self._agent.run(PROGRAM, timeout_s=READ_TIMEOUT_S)
        except (FormationError, trio.TooSlowError):
            self.touch()
            return
        earlier, self._last = self._last, parse_counters(output)
        if earlier is None or (is_counted and self._last.has_traffic_since(earlier)):
            self.touch()
