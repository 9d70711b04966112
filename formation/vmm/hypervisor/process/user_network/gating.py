"""Closes and opens the gate of a running VM's user-mode network, without its guest or its hypervisor taking part.

The node copies libslirp's sockets out of the VM's processes. It blocks the listeners, so that new clients wait until the gate
opens, and shuts the connections down. All of this is kernel state, and outlasts the node's process. A file in the VM's
directory tells the next process that there is something to undo.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.model.workload.gate import Gate
from formation.net.linux.blocking import block, unblock
from formation.vmm.hypervisor.process.descriptors import ipv4_sockets
from formation.vmm.hypervisor.process.handle import ProcessHandle, find_processes_in
from formation.vmm.hypervisor.process.jail import find_jail
from formation.vmm.hypervisor.process.vm_directory import GATED_FILE
from formation.vmm.sandbox import egress
from formation.vmm.sandbox.limits import sandbox_group

# libslirp accepts a queued connection within milliseconds, unless the host is overloaded.
ACCEPT_TIMEOUT_S = 10.0
ACCEPT_POLL_S = 0.05

# A port that is added while the gate opens must not stay blocked.
_lock = threading.Lock()


def set_gate(vm_dir: Path, gate: Gate) -> None:
    """Apply a gate to a VM's processes, if it has any. Idempotent. Blocks. Raises `HostError`."""
    if gate is Gate.OPEN and not (vm_dir / GATED_FILE).exists():
        return
    with _lock, _processes_in(vm_dir) as processes:
        if gate is Gate.OPEN:
            _suspend_egress(vm_dir, is_suspended=False)
            for sock in filter(_is_published, _sockets(processes)):
                unblock(sock)
            (vm_dir / GATED_FILE).unlink(missing_ok=True)
        elif processes and gate is Gate.DRAINING:
            (vm_dir / GATED_FILE).touch()
            for sock in filter(_is_published, _sockets(processes)):
                block(sock)
        elif processes:
            (vm_dir / GATED_FILE).touch()
            _suspend_egress(vm_dir, is_suspended=gate is Gate.CLOSED)
            _close(vm_dir, processes, keeps_outbound=gate is Gate.OUTBOUND_ONLY)


def gate_new_ports(vm_dir: Path) -> None:
    """Extend a VM's closed gate to the ports that were added since. Blocks. Raises `HostError`."""
    with _lock:
        if (vm_dir / GATED_FILE).exists():
            with _processes_in(vm_dir) as processes:
                _close(vm_dir, processes, keeps_outbound=True)


def end_connections(vm_dir: Path, is_denied: Callable[[str, int], bool]) -> None:
    """Shut down a guest's outbound TCP connections to some addresses and ports. Blocks. Raises `HostError`."""
    with _processes_in(vm_dir) as processes:
        published = {(sock.type, sock.getsockname()[1]) for sock in filter(_is_published, _sockets(processes))}
        for sock in _sockets(processes):
            # Only a connection has a peer.
            with suppress(OSError):
                if (sock.type, sock.getsockname()[1]) not in published and is_denied(*sock.getpeername()):
                    sock.shutdown(socket.SHUT_RDWR)


@contextmanager
def _processes_in(vm_dir: Path) -> Iterator[Sequence[ProcessHandle]]:
    hint = "formation doctor; in a container, the node needs the capability SYS_PTRACE"
    with host_errors(f"cannot control the traffic of {vm_dir.name}", hint=hint), ExitStack() as stack:
        yield [stack.enter_context(closing(process)) for process in find_processes_in(vm_dir)]


def _suspend_egress(vm_dir: Path, *, is_suspended: bool) -> None:
    if find_jail().has_bpf:
        # A process that is still starting gets its gate afterwards.
        with suppress(FileNotFoundError):
            egress.suspend(sandbox_group(vm_dir), egress.read_servers(str(vm_dir)), is_suspended=is_suspended)
    elif is_suspended:
        (vm_dir / egress.SUSPENDED_FILE).touch()
    else:
        (vm_dir / egress.SUSPENDED_FILE).unlink(missing_ok=True)


def _close(vm_dir: Path, processes: Sequence[ProcessHandle], *, keeps_outbound: bool) -> None:
    ports, deadline_s = set(), time.monotonic() + ACCEPT_TIMEOUT_S
    for sock in filter(_is_published, _sockets(processes)):
        block(sock)
        if sock.type == socket.SOCK_STREAM:
            ports.add(sock.getsockname()[1])
            _await_empty_queue(sock, deadline_s)
    # A connection gets its descriptor just after it has left the queue.
    time.sleep(ACCEPT_POLL_S)
    # A service needs its NAS to stop cleanly, and to start.
    servers = {(str(IPv4Address(address)), port) for address, port in egress.read_servers(str(vm_dir))}
    for sock in _sockets(processes):
        is_connection = sock.type == socket.SOCK_STREAM and not _is_published(sock)
        if is_connection and (sock.getsockname()[1] in ports or not (keeps_outbound or _peer_of(sock) in servers)):
            # It may have ended already.
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)


def _peer_of(sock: socket.socket) -> object:
    try:
        return sock.getpeername()
    except OSError:
        return None


def _await_empty_queue(listener: socket.socket, deadline_s: float) -> None:
    queue = select.poll()
    queue.register(listener, select.POLLIN)
    while any(events & select.POLLIN for _, events in queue.poll(0)):
        if time.monotonic() >= deadline_s:
            raise HostError(
                "the hypervisor does not accept its queued connections", hint="check whether the host is overloaded"
            )
        time.sleep(ACCEPT_POLL_S)


def _sockets(processes: Sequence[ProcessHandle]) -> Iterator[socket.socket]:
    for process in processes:
        yield from ipv4_sockets(process)


def _is_published(sock: socket.socket) -> bool:
    """Among its UDP sockets, libslirp sets SO_REUSEADDR only on those of forwarded ports."""
    return bool(
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN if sock.type == socket.SOCK_STREAM else socket.SO_REUSEADDR)
    )
