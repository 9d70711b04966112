"""Makes systemd-resolved forward the cluster's names to this node while the node runs.

systemd-resolved has per-interface DNS settings. The node creates a TUN interface that carries no traffic and routes the
cluster's suffix through it to the node's DNS server. The interface and its settings disappear with the process, even after a
crash, so no file changes and nothing needs cleaning up.

systemd-resolved ignores interfaces without a global address, so the interface gets the node's unique mesh address in
`fd00::/8`. The node does without the interface while it would disable fallback servers that the host needs (`resolved_config`).
"""

from __future__ import annotations

import fcntl
import os
import struct
from ipaddress import IPv6Interface, ip_address
from pathlib import Path

import structlog
import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.ids import NetworkId
from formation.core.linux.packages import install_hint
from formation.net.config.ipam import node_address
from formation.net.dns.server import Place
from formation.net.host.resolved_config import PLAIN_OUTPUT, link_settings, needed_fallbacks, suppressible_fallbacks
from formation.net.host.resolver import Resolver, find_resolver
from formation.net.linux.netlink import Netlink
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

_TUN = Path("/dev/net/tun")
# TUNSETIFF; IFF_TUN, IFF_NO_PI. The kernel replaces %d with a number, because a machine may run several nodes.
_SET_INTERFACE, _TUN_FLAGS = 0x400454CA, 0x0001 | 0x1000
_NAME = b"fmnames%d"
_REQUEST = struct.Struct("16sH22x")
_MTU = 1280
_COMMAND_TIMEOUT_S = 5.0
# The resolver notices a new interface after a short delay.
_TRY_COUNT, _TRY_PAUSE_S = 20, 0.1
# How long other names can fail after a host with fallback servers has lost its last regular server.
FALLBACK_POLL_S = 10.0
SETUP_HINT = "formation dns setup"


class HostDns:
    """Registers the node's DNS server with systemd-resolved.

    Args:
      is_wanted: if False, the resolver is left unchanged.
      program: the command that configures the resolver.
    """

    def __init__(
        self, *, is_wanted: bool, suffix: str, network_id: NetworkId, node_id: str, program: str = "resolvectl"
    ) -> None:
        self.lack: HostError | None = None
        """The reason that the registration failed; None if it succeeded or is not wanted."""
        self.interface = ""
        """The interface that holds the settings; empty if there is none."""
        self._is_wanted = is_wanted
        self._suffix = suffix
        self._address = node_address(network_id, node_id)
        self._program = program
        self._fd = -1

    async def run(self, places: tuple[Place, ...], *, task_status: TaskStatus[None]) -> None:
        """Hold the interface until cancelled. Reports started once the registration has succeeded or failed.

        Args:
          places: the DNS server's listen addresses.
        """
        place = next((each for each in places if ip_address(each[0]).is_loopback), None)
        if not self._is_wanted or place is None:
            task_status.started(None)
            return
        try:
            must_poll = await self._reconcile(place)
            task_status.started(None)
            while must_poll:
                await trio.sleep(FALLBACK_POLL_S)
                await self._reconcile(place)
            await trio.sleep_forever()
        finally:
            self._close()

    async def _reconcile(self, place: Place) -> bool:
        """Create or remove the interface. Return whether the decision can change with the host's other DNS servers."""
        must_poll = False
        try:
            resolver = find_resolver()
            if resolver is not Resolver.RESOLVED or os.geteuid():
                raise _unavailable(
                    "the node does not run as root" if resolver is Resolver.RESOLVED else f"the machine has {resolver}"
                )
            status, version = await self._resolvectl("status"), await self._resolvectl("--version")
            must_poll = bool(suppressible_fallbacks(status, version=version))
            if needed_fallbacks(status, version=version):
                raise _unavailable("systemd-resolved would stop using its fallback servers, and it has no others")
            if not self.interface:
                await self._set_up(place)
                log.info("dns.host_asks", interface=self.interface, suffix=self._suffix)
            self.lack = None
        except HostError as exc:
            self._close()
            if self.lack is None:
                log.info("dns.host_does_not_ask", reason=exc.message, hint=exc.hint)
            self.lack = exc
        return must_poll

    def _close(self) -> None:
        if self.interface:
            os.close(self._fd)
            self.interface = ""

    async def _set_up(self, place: Place) -> None:
        self._fd, self.interface = _open_interface()
        try:
            with Netlink() as kernel:
                index = (await kernel.links())[self.interface].index
                await kernel.add_address(index, IPv6Interface((self._address, 128)))
                await kernel.raise_link(index, mtu=_MTU)
        except HostError as exc:
            # IPv6 may be disabled, which the setup command can handle.
            raise _unavailable(exc.message) from exc
        for setting, value in link_settings(suffix=self._suffix, place=place):
            await self._resolvectl(setting, self.interface, value)

    async def _resolvectl(self, *arguments: str) -> str:
        said = ""
        for _ in range(_TRY_COUNT):
            try:
                with trio.fail_after(_COMMAND_TIMEOUT_S):
                    done = await trio.run_process(
                        [self._program, *arguments],
                        capture_stdout=True,
                        capture_stderr=True,
                        env=os.environ | PLAIN_OUTPUT,
                        check=False,
                    )
            except (OSError, trio.TooSlowError) as exc:
                raise HostError(f"cannot run {self._program}: {exc}", hint=install_hint("resolvectl")) from exc
            if not done.returncode:
                return done.stdout.decode(errors="replace")
            said = done.stderr.decode(errors="replace").strip()
            await trio.sleep(_TRY_PAUSE_S)
        raise HostError(f"resolvectl {arguments[0]} failed: {said[:200]}", hint=SETUP_HINT)


def _unavailable(why: str) -> HostError:
    return HostError(f"programs on this machine cannot resolve the cluster's names: {why}", hint=SETUP_HINT)


def _open_interface() -> tuple[int, str]:
    """Create the TUN interface, and return its file descriptor and name."""
    with host_errors("cannot create an interface for the resolver", hint=SETUP_HINT):
        fd = os.open(_TUN, os.O_RDWR | os.O_CLOEXEC)
        try:
            name, _ = _REQUEST.unpack(fcntl.ioctl(fd, _SET_INTERFACE, _REQUEST.pack(_NAME, _TUN_FLAGS)))
        except BaseException:
            os.close(fd)
            raise
    return fd, name.rstrip(b"\0").decode()
