"""Runs the election of one home address on this host, and carries out its actions."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Protocol

import structlog
import trio

from formation.core.errors import HostError
from formation.net.home_address.arp import ArpSocket
from formation.net.home_address.choice import Attachment, attachment_for
from formation.net.home_address.election import (
    LEASE_S,
    PROBE_S,
    ROUND_S,
    Action,
    Election,
    Rank,
    Report,
    Round,
    lease_s,
    successors,
)
from formation.net.home_address.kernel import KernelAddresses
from formation.net.lan.devices import read_uplinks

log = structlog.get_logger(__name__)

STARTING = Report(obstacle="its node is starting")
CUT_OFF = "the router does not answer it"
# Probes that are older say nothing about the present.
STALL_S = 2.0
STOP_TIMEOUT_S = 1.0
_OBSTACLE_LENGTH_MAX = 200


class Home(Protocol):
    """What the node knows about the owner's apps and machines."""

    def check_able(self) -> None:
        """Raise `HostError` if this node must not hold the address on any LAN."""

    def rank(self, *, router_mac: str, is_wired: bool) -> Rank:
        """Return this node's rank."""

    def reports(self) -> Sequence[Report]:
        """Return the recent reports of the other nodes."""

    def hears_all_nodes(self) -> bool:
        """Return whether each of them has one."""

    def needs_process(self) -> bool:
        """Return whether a port would close if this node's process stopped."""

    def on_held(self) -> None:
        """Open the ports that are bound to the address."""


class Candidate:
    """This node's bid for one address."""

    def __init__(self, address: IPv4Address, home: Home, kernel: KernelAddresses) -> None:
        self._address, self._home, self._kernel = address, home, kernel
        self.report = STARTING
        self.user = ""
        """The MAC address of another machine that has the address."""
        self._hands_over_at_stop = False

    async def run(self) -> None:
        """Run until cancelled. The address then stays for the rest of its lease, unless another node would serve it better."""
        while True:
            try:
                await self._take_part(*await self._find_lan())
            except (HostError, OSError) as exc:
                cause = exc.message if isinstance(exc, HostError) else f"its network interface has failed: {exc.strerror}"
                self._publish(Report(obstacle="".join(each for each in cause if " " <= each <= "~")[:_OBSTACLE_LENGTH_MAX]))
                self.user = ""
                await self._kernel.drop(self._address)
                await trio.sleep(ROUND_S)

    async def _find_lan(self) -> tuple[Attachment, set[str]]:
        self._home.check_able()
        uplinks = await read_uplinks()
        return attachment_for(self._address, uplinks), {each.mac for each in uplinks}

    async def _take_part(self, lan: Attachment, own_macs: set[str]) -> None:
        """Return when the host's connection to the LAN has changed."""
        await self._kernel.drop(self._address, except_on=lan.uplink.index)
        election, action = Election(), Action.WATCH
        with ArpSocket(lan, self._address, own_macs) as arp:
            try:
                while True:
                    seen = await self._listen(arp, lan, own_macs, action)
                    if seen is None:
                        await self._move_behind_own_address(lan)
                        return
                    action = election.step(seen)
                    await self._apply(action, arp, lan, seen)
                    self._note(action, seen, is_cut_off=election.is_cut_off)
            except trio.Cancelled:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + STOP_TIMEOUT_S), suppress(HostError, OSError):
                    if self._hands_over_at_stop:
                        await self._kernel.drop(self._address)
                        arp.say_farewell()
                raise

    async def _move_behind_own_address(self, lan: Attachment) -> None:
        """An interface's first address is the source of its multicasts, and DHCP adds a new one last."""
        if (lan.uplink.index, self._address) in await self._kernel.held():
            await self._kernel.drop(self._address)
            await self._kernel.hold(lan.uplink.index, self._address, lease_s=LEASE_S)

    async def _listen(self, arp: ArpSocket, lan: Attachment, own_macs: set[str], action: Action) -> Round | None:
        started_s, is_holding = trio.current_time(), action in (Action.ANNOUNCE, Action.HOLD)
        arp.ask_router()
        if action in (Action.PROBE, Action.ANNOUNCE):
            arp.probe()
        elif not is_holding:
            arp.ask_user()
        heard = await arp.listen(PROBE_S if action is Action.PROBE else ROUND_S, until_farewell=action is Action.WATCH)
        now, macs = await self._find_lan()
        if (now.uplink.index, now.uplink.mac, now.own, now.router) != (lan.uplink.index, lan.uplink.mac, lan.own, lan.router):
            return None
        own_macs.clear()
        own_macs.update(macs)
        return Round(
            mac=lan.uplink.mac,
            rank=self._home.rank(router_mac=arp.router_mac, is_wired=not lan.uplink.is_wireless),
            has_address=(lan.uplink.index, self._address) in await self._kernel.held(),
            heard=heard,
            reports=self._home.reports(),
            hears_all_nodes=self._home.hears_all_nodes(),
            was_stalled=trio.current_time() - started_s > STALL_S,
        )

    async def _apply(self, action: Action, arp: ArpSocket, lan: Attachment, seen: Round) -> None:
        if action is Action.ANNOUNCE:
            await self._kernel.hold(lan.uplink.index, self._address, lease_s=lease_s(seen.rank, seen.reports))
            self._home.on_held()
            arp.announce()
        elif action in (Action.DROP, Action.HAND_OVER):
            await self._kernel.drop(self._address)
            if action is Action.HAND_OVER:
                arp.say_farewell()

    def _note(self, action: Action, seen: Round, *, is_cut_off: bool) -> None:
        is_holding = action in (Action.ANNOUNCE, Action.HOLD)
        self.user = seen.heard.user
        # While the process stops, the other services can no longer tell.
        self._hands_over_at_stop = is_holding and bool(successors(seen.rank, seen.reports)) and self._home.needs_process()
        rank, obstacle = (None, CUT_OFF) if is_cut_off else (seen.rank, "")
        self._publish(Report(mac=seen.mac, rank=rank, obstacle=obstacle, is_holding=is_holding))

    def _publish(self, report: Report) -> None:
        if report.is_holding != self.report.is_holding:
            event = "net.home_address_taken" if report.is_holding else "net.home_address_released"
            log.info(event, address=str(self._address), obstacle=report.obstacle, other_user=self.user)
        self.report = report
