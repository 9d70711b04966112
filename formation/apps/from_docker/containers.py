"""Stops a project's containers in Docker for good, and starts them again as they were."""

from __future__ import annotations

import errno
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from formation.apps.deploy.data.move_record import FormerContainer
from formation.apps.from_docker.engine import Docker
from formation.apps.from_docker.objects import Container
from formation.apps.from_docker.survey import start_order
from formation.client.polling import poll
from formation.compose.definition import AppDefinition
from formation.core.errors import HostError

# How long a node gets to close a port, and a dependency to become healthy. After that, the start is tried anyway.
WAIT_S_MAX = 60.0
_POLL_INTERVAL_S = 1.0
# With these policies, Docker starts even a stopped container at the next boot. With their substitutes it does not.
_SUBSTITUTES = {"always": "unless-stopped", "on-failure": "no"}


def has_lasting_restart(policy: str) -> bool:
    """Whether a move changes a restart policy."""
    return policy.partition(":")[0] in _SUBSTITUTES


@dataclass(slots=True)
class Containers:
    """The containers of one project."""

    docker: Docker
    project: str
    app: AppDefinition
    _stopping: list[str] = field(default_factory=list)

    def read(self) -> list[Container]:
        """Return them as they are now."""
        return [each for each in self.docker.containers() if each.project == self.project]

    def stop(self) -> None:
        """Stop them, each before its dependencies."""
        containers = self.read()
        for each in containers:
            if has_lasting_restart(each.restart):
                self.docker.run("update", f"--restart={_SUBSTITUTES[each.host_config.restart_policy.name]}", each.id)
        for group in reversed(start_order(self.app, [each for each in containers if each.state.running])):
            self._stopping = [each.id for each in group]
            self._finish_stop()

    def restore(self, former: Mapping[str, FormerContainer]) -> None:
        """Give them their restart policies back, and start those that ran. One failure does not stop the others."""
        with suppress(HostError):
            self._finish_stop()
        failures: list[HostError] = []
        groups = start_order(self.app, [each for each in self.read() if each.id in former])
        for group in groups:
            for container in group:
                try:
                    self._restore(container, former[container.id])
                except HostError as exc:
                    failures.append(exc)
            if group is not groups[-1]:
                self.await_health(group)
        if failures:
            raise failures[0]

    def _finish_stop(self) -> None:
        """The engine goes on with a stop whose client was interrupted, and a start meanwhile would have no effect."""
        if self._stopping:
            self.docker.run("stop", *self._stopping, may_miss=True)
        self._stopping = []

    def _restore(self, container: Container, former: FormerContainer) -> None:
        if container.restart != former.restart:
            self.docker.run("update", f"--restart={former.restart}", container.id)
        if former.was_running and not container.state.running:
            await_ports(container.ports)
            self.docker.run("start", container.id)

    def await_health(self, group: Sequence[Container]) -> None:
        """Wait until none of these is in the start period of its health check."""
        ids = {each.id for each in group}
        for containers in poll(self.read, timeout_s=WAIT_S_MAX, interval_s=_POLL_INTERVAL_S):
            if not any(each.health == "starting" for each in containers if each.id in ids):
                return


def await_ports(ports: Sequence[tuple[str, int, str]]) -> None:
    """Wait until the node has closed these ports."""
    for is_taken in poll(lambda: any(_is_taken(*port) for port in ports), timeout_s=WAIT_S_MAX):
        if not is_taken:
            return


def _is_taken(address: str, port: int, transport: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, transport != "udp")
            probe.bind((address, port))
    except OSError as exc:
        return exc.errno == errno.EADDRINUSE
    return False
