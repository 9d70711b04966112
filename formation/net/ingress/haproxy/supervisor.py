"""Keeps HAProxy running with the wanted listeners, routes and certificates.

Rules:

1. The node owns the listening sockets. Connections wait in their queues while HAProxy is replaced or restarted.
2. Routes and certificates change through the runtime API. Only a new `Layout`, program or namespace starts a new process.
3. A replaced process stops accepting, but gets all further changes until its last connection has closed. It answers the next
   request on an idle connection, and only then closes it.
4. HAProxy outlives the node by `Limits.orphan_s`. The next node process takes its listeners and replaces it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import socket
import stat
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from formation.core.errors import HostError
from formation.core.linux.packages import find_program, install_hint
from formation.net.ingress.control import Listening, Report
from formation.net.ingress.haproxy import plan, process
from formation.net.ingress.haproxy.config import BACKLOG, Layout, Limits, port_frontend, render
from formation.net.ingress.haproxy.plan import HTTP, TCP, Certificate, Wanted
from formation.net.ingress.haproxy.runtime import Runtime
from formation.net.ingress.haproxy.statistics import INTERNAL_FRONTEND, Statistics
from formation.net.linux.namespace import open_socket, write_setting

log = structlog.get_logger(__name__)

PROGRAM = "haproxy"
# A replaced process costs about 15 MiB. At this count the one with the fewest clients is ended, but not before `RETIRED_S_MIN`:
# the change waits instead, so that an account cannot cut everyone's streams by publishing one port after another.
RETIRED_COUNT_MAX = 16
RETIRED_S_MIN = 600.0
# A process starts with twice the slots that it needs, and at least this many of each kind.
SLOT_COUNT_MIN = 64
# Disabled servers cost about 5 KiB each, and only a new process is rid of them.
DISABLED_COUNT_MAX = 4_096
# Prevents a busy loop when HAProxy cannot start.
RESTART_S = 2.0
THREAD_COUNT_MAX = 8
# A connection to a guest on a dead node fails after about 13 s instead of 15 minutes. Visitors' sockets are not affected.
_RETRANSMISSIONS = ("/proc/sys/net/ipv4/tcp_retries2", "5")
# These say that the node is short of resources, and nothing about HAProxy.
_OWN_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})


@dataclass(slots=True, kw_only=True)
class _Current:
    runtime: Runtime
    layout: Layout
    environment: object
    """The result of `_identify` when the process started."""
    listeners: set[Listening]
    """Those of the layout that are still open."""


class Supervisor:
    """Runs the HAProxy processes of one node. Calls must not overlap.

    Args:
      root: the directory for their files.
    """

    def __init__(self, root: Path, limits: Limits) -> None:
        self._root = root
        self._limits = limits
        self._listeners: dict[Listening, socket.socket] = {}
        self._current: _Current | None = None
        self._retired: dict[Runtime, float] = {}
        """The replaced processes, oldest first, and when each was replaced."""
        self._totals: Counter[str] = Counter()
        self._bind_problems: dict[str, str] = {}
        self._start_problem = ""
        self._start_at_s = float("-inf")
        self._challenges: tuple[str, ...] = ()

    @property
    def is_running(self) -> bool:
        """Whether there is any process."""
        return bool(self._runtimes())

    def adopt(self) -> None:
        """Take over the processes and listeners that an earlier node process left."""
        for found in process.find_all(self._root):
            try:
                copies = found.copy_listeners()
            except PermissionError as exc:
                log.warning("ingress.not_adopted", reason=exc.strerror)
                found.kill()
                continue
            for listener, copy in copies.items():
                if self._listeners.setdefault(listener, copy) is not copy:
                    copy.close()
            self._retired[Runtime(found)] = trio.current_time()
            log.info("ingress.adopted", pid=found.pid)

    def close(self, *, keeps_serving: bool) -> None:
        """End the processes, or leave them serving for the next node process."""
        for runtime in self._runtimes():
            if keeps_serving:
                runtime.process.orphan()
            else:
                runtime.process.kill()
        for listener in self._listeners.values():
            listener.close()
        self._current, self._retired, self._listeners = None, {}, {}

    async def apply(
        self,
        listeners: Sequence[Listening],
        wanted: Wanted,
        certificates: Mapping[str, Certificate],
        namespace: Path | None,
        *,
        mesh_host: str = "",
    ) -> None:
        """Bring all processes up to date. This is cheap if nothing has changed. Failures appear in `report`.

        Args:
          namespace: the network namespace in which HAProxy connects to guests; None is the node's own.
          mesh_host: the node's address in that namespace. Listeners with this address are opened there.
        """
        for runtime in self._runtimes():
            if runtime.process.has_exited():
                self._remove(runtime, "it exited")
        program = find_program(PROGRAM)
        self._listen(listeners if program is not None or self.is_running else (), {mesh_host: namespace})
        if self._current is not None:
            await self._sync(self._current.runtime, wanted, certificates)
        if program is None:
            self._note_start(f"not installed: {install_hint(PROGRAM)}")
        elif not self._is_outdated(wanted, _identify(program, namespace)):
            self._note_start("")
        elif trio.current_time() >= self._start_at_s:
            await self._replace(program, wanted, certificates, namespace)
        for runtime in self._runtimes():
            await self._sync(runtime, wanted, certificates)
        self._challenges = tuple(wanted.maps["acme"]) if self._current is not None else ()

    async def poll(self) -> None:
        """Read the counters, and end the replaced processes that have no connections left."""
        for runtime in self._runtimes():
            try:
                self._totals += await runtime.poll()
                if runtime in self._retired and self._current is not None:
                    await self._retire(runtime)
            except HostError as exc:
                self._fail(runtime, exc)

    def report(self) -> Report:
        """Return the status as of the last `apply` and `poll`."""
        problems = self._bind_problems | ({"HAProxy": self._start_problem} if self._start_problem else {})
        return Report(
            lacks=problems | (self._current.runtime.rejected if self._current is not None else {}),
            challenges=self._challenges,
            connection_count=self._totals["connections"],
            open_count=sum(runtime.seen.client_count + runtime.seen.guest_count for runtime in self._runtimes()),
            request_count=self._totals["requests"],
            refused_count=self._totals["refused"],
        )

    async def request_count(self, vm_id: str, *, is_relayed: bool) -> int:
        """Return `plan.request_count` over all processes. This call may overlap with others."""
        count = 0
        for runtime in self._runtimes():
            with contextlib.suppress(HostError):
                count += plan.request_count(await runtime.process.statistics(with_servers=True), vm_id, is_relayed=is_relayed)
        return count

    async def last_visit_s(self) -> int:
        """Return `Runtime.last_visit_s` for the current process, or 0. This call may overlap with others."""
        with contextlib.suppress(HostError):
            if self._current is not None:
                return await self._current.runtime.last_visit_s()
        return 0

    def _runtimes(self) -> list[Runtime]:
        return [*([self._current.runtime] if self._current is not None else []), *self._retired]

    def _listen(self, listeners: Sequence[Listening], namespaces: Mapping[str, Path | None]) -> None:
        for listener in self._listeners.keys() - set(listeners):
            # Unlike closing, this also ends the listening for the processes that share the socket.
            with self._listeners.pop(listener) as unwanted, contextlib.suppress(OSError):
                unwanted.shutdown(socket.SHUT_RD)
        self._bind_problems = {}
        for listener in listeners:
            kind, host, port = listener
            try:
                if listener not in self._listeners:
                    self._listeners[listener] = _open_listener(host, port, namespaces.get(host))
            except HostError as exc:
                self._bind_problems[f"{kind} port {port}"] = exc.message
            except OSError as exc:
                self._bind_problems[f"{kind} port {port}"] = exc.strerror or str(exc)

    def _is_outdated(self, wanted: Wanted, environment: object) -> bool:
        current = self._current
        return (
            current is None
            or current.environment != environment
            or not current.listeners >= self._listeners.keys()
            or (bool(wanted.maps["tls"]) and not current.layout.passes_tls)
            or current.runtime.is_full
            or current.runtime.disabled_count > DISABLED_COUNT_MAX
        )

    async def _replace(
        self, program: str, wanted: Wanted, certificates: Mapping[str, Certificate], namespace: Path | None
    ) -> None:
        if len(self._retired) >= RETIRED_COUNT_MAX:
            quietest, since_s = min(self._retired.items(), key=lambda item: item[0].seen.client_count)
            if self._current is not None and trio.current_time() < since_s + RETIRED_S_MIN:
                self._note_start("new ports and routes wait until the connections from before earlier changes have closed")
                return
            self._remove(quietest, "too many replaced processes still have connections")
        counts = {kind: max(SLOT_COUNT_MIN, 2 * wanted.pool_count(kind)) for kind in (HTTP, TCP)}
        layout = Layout(
            listeners=tuple(self._listeners),
            slots=tuple(f"{kind}{index}" for kind, count in counts.items() for index in range(count)),
            passes_tls=bool(wanted.maps["tls"]),
            # Leave a processor for the node's votes and leases during a flood.
            thread_count=max(1, min(THREAD_COUNT_MAX, len(os.sched_getaffinity(0)) - 1)),
            file_count=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        )
        environment = _identify(program, namespace)
        rejected = {name for runtime in self._runtimes() for name in runtime.rejected_names}
        certificates = {name: certificate for name, certificate in certificates.items() if name not in rejected}
        if namespace is not None:
            # A container may have a read-only /proc/sys.
            with contextlib.suppress(HostError, OSError):
                write_setting(namespace, *_RETRANSMISSIONS)
        try:
            started = await self._start(program, layout, wanted, certificates, namespace)
        except (HostError, OSError) as exc:
            self._start_at_s = trio.current_time() + RESTART_S
            self._note_start(exc.message if isinstance(exc, HostError) else f"cannot start: {exc}")
            return
        if self._current is not None:
            self._retired[self._current.runtime] = trio.current_time()
        self._current = _Current(
            runtime=Runtime(started), layout=layout, environment=environment, listeners=set(layout.listeners)
        )
        self._note_start("")
        log.info("ingress.haproxy_started", pid=started.pid, retired_count=len(self._retired))
        await self.poll()

    async def _start(
        self, program: str, layout: Layout, wanted: Wanted, certificates: Mapping[str, Certificate], namespace: Path | None
    ) -> process.Process:
        process.make_directory(self._root)
        try:
            return await process.start(
                self._root,
                program,
                files=render(layout, self._limits, wanted, certificates),
                pems={name: certificate.pem for name, certificate in certificates.items()},
                listeners=self._listeners,
                namespace=namespace,
            )
        except (HostError, OSError):
            if not certificates:
                raise
        # One certificate that HAProxy rejects prevents its start. The runtime API then adds them one by one.
        return await self._start(program, layout, wanted, {}, namespace)

    async def _sync(self, runtime: Runtime, wanted: Wanted, certificates: Mapping[str, Certificate]) -> None:
        try:
            if (current := self._current) is not None and runtime is current.runtime:
                for listener in current.listeners - self._listeners.keys():
                    current.listeners.remove(listener)
                    await runtime.process.ask(f"shutdown frontend {port_frontend(current.layout.listeners.index(listener))}")
            await runtime.sync(wanted, certificates)
        except HostError as exc:
            self._fail(runtime, exc)

    async def _retire(self, runtime: Runtime) -> None:
        frontends = runtime.seen.frontends
        # A connection that was accepted earlier may still be on its way to the internal frontend.
        if trio.current_time() < self._retired[runtime] + self._limits.head_s:
            frontends = frontends - {INTERNAL_FRONTEND}
        for name in frontends:
            await runtime.process.ask(f"shutdown frontend {name}")
        if not frontends and not runtime.seen.client_count:
            self._remove(runtime, "")

    def _fail(self, runtime: Runtime, error: HostError) -> None:
        """Handle a process that does not answer."""
        if runtime in self._retired and isinstance(error.__cause__, ConnectionRefusedError):
            # An adopted process closes its control socket after `Limits.orphan_s`, and exits when its streams have ended.
            runtime.seen = Statistics()
        elif not (isinstance(error.__cause__, OSError) and error.__cause__.errno in _OWN_ERRORS):
            self._remove(runtime, error.message)

    def _remove(self, runtime: Runtime, reason: str) -> None:
        if reason:
            log.warning("ingress.haproxy_ended", pid=runtime.process.pid, reason=reason)
        if self._retired.pop(runtime, None) is None:
            self._current = None
        runtime.process.kill()

    def _note_start(self, problem: str) -> None:
        if problem and problem != self._start_problem:
            log.warning("ingress.haproxy_unavailable", reason=problem)
        self._start_problem = problem


def _identify(program: str, namespace: Path | None) -> object:
    """Return a value that changes when HAProxy is upgraded or the namespace is replaced."""
    try:
        states = [os.stat(path) for path in (program, namespace) if path is not None]
    except OSError:
        return None
    # A namespace's own times are not stable.
    return [(state.st_ino, state.st_mtime_ns if state.st_size or stat.S_ISSOCK(state.st_mode) else 0) for state in states]


def _open_listener(host: str, port: int, namespace: Path | None) -> socket.socket:
    """Open a listening socket that does not share its port, or raise OSError or HostError."""
    with open_socket(namespace, socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if ":" in host:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind((host, port))
        listener.listen(BACKLOG)
        return socket.socket(fileno=listener.detach())
