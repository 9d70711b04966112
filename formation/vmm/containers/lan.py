"""Gives one app VM's containers their LAN links, and publishes their addresses and ports in their status."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping

import trio

from formation.core.event import LanReported
from formation.core.model.workload.host.access import HOST, LAN_ADDRESS
from formation.core.model.workload.host.lan import LanProblem, LanStatus, encode_problem
from formation.core.spec import VmRecord
from formation.core.spec.lan import lan_options
from formation.net.access import AllowedAccess
from formation.net.containers.lan_plan import OpenLink, link_line, loopback_lines, parse_report
from formation.net.containers.router_plan import Container
from formation.net.lan.service import LanService, Outcome
from formation.state.change_feed import Level
from formation.vmm.dependencies import State

# Many programs read their address only once, so a start waits this long for it. dnsmasq takes 3 s for a new client.
ADDRESS_WAIT_S_MAX = 30.0
ADDRESS_POLL_S = 1.0
# For this long after a link has changed, a missing address is no fault.
SETTLE_S = 20.0
# A service opens its ports soon after its start, so the pause between two readings is a part of the time since then. It also
# limits the status events that a guest can cause.
READING_PAUSE_S_MIN = 2.0
READING_PAUSE_S_MAX = 30.0
READING_PAUSE_DIVISOR = 10

_NO_DHCP = LanProblem(
    cause="no DHCP server answers", hint="set x-formation.lan_address to an address or to off, and see docs/reference/ports.md"
)
_NOT_CONFIGURED = LanProblem(cause="its interface has lost the address", hint="restart the app")
_PENDING = LanProblem(cause="it is still getting one")


class GuestLan:
    """The links of one hypervisor process. `run_router` runs `agent router` in its guest."""

    def __init__(
        self, *, state: State, access: AllowedAccess, lan: LanService | None, run_router: Callable[..., Awaitable[bytes]]
    ) -> None:
        self._state, self._access, self._lan, self._run_router = state, access, lan, run_router
        self._changed_at_s, self._read_at_s = trio.current_time(), -math.inf
        self._seen: object = None
        self._settled_at_s = math.inf

    def inputs(self, containers: Collection[str]) -> object:
        """Return a value that changes with the links and the permissions."""
        return self._access.changed, list(map(self._outcomes, containers))

    async def plan_lines(self, containers: Mapping[str, Container]) -> list[str]:
        """Open the host's side of the links, and return the guest's. Raises `FormationError`."""
        if self._lan is not None and any(lan_options(each.record.spec).links for each in containers.values()):
            await self._lan.reconcile()
        lines = [link_line(each.number, link) for vm_id, each in containers.items() for link in self._open_links(vm_id)]
        return [*lines, *loopback_lines(list(containers.values()), self._state.view.vms(), may_reach_host=self._may_reach_host)]

    async def wait_for_addresses(self, container: Container) -> None:
        """Give a container that is about to start the time to get its addresses. Raises `FormationError`."""
        spec = container.record.spec
        if self._lan is None or not lan_options(spec).links or spec.clone_of:
            return
        with trio.move_on_after(ADDRESS_WAIT_S_MAX):
            while not await self._has_addresses(container):  # noqa: ASYNC110 - only the guest knows
                await trio.sleep(ADDRESS_POLL_S)
        self._changed_at_s, self._read_at_s = trio.current_time(), -math.inf

    async def _has_addresses(self, container: Container) -> bool:
        vm_id = container.record.vm_id
        if not (links := list(self._open_links(vm_id))):
            return bool(self._outcomes(vm_id))
        addresses, _ = parse_report(await self._run_router("lan", str(container.number)))
        return all(link.position in addresses for link in links)

    async def report_if_due(self, containers: Mapping[str, Container]) -> None:
        """Bring the containers' status up to date. Raises `FormationError`."""
        now_s = trio.current_time()
        if (inputs := self.inputs(containers)) != self._seen:
            self._seen, self._changed_at_s, self._settled_at_s = inputs, now_s, now_s + SETTLE_S
        pause_s = min(max((now_s - self._changed_at_s) / READING_PAUSE_DIVISOR, READING_PAUSE_S_MIN), READING_PAUSE_S_MAX)
        if now_s < self._read_at_s + pause_s:
            return
        self._read_at_s = now_s
        allowed = (each for vm_id, each in containers.items() if self._outcomes(vm_id) and self._is_allowed(each.record))
        outputs = {number: await self._run_router("lan", str(number)) for number in {each.number for each in allowed}}
        for vm_id, each in containers.items():
            shown, status = self._state.view.vm(vm_id, Level.OBSERVED), self._status(vm_id, outputs.get(each.number, b""))
            if shown is not None and status != (shown.status.lan or LanStatus()):
                event = LanReported(trace_id=shown.trace_id, generation=shown.spec.generation, lan=status)
                self._state.append_event_nowait(event, vm_id)

    def _status(self, vm_id: str, output: bytes) -> LanStatus:
        if self._lan is None or not (outcomes := self._outcomes(vm_id)):
            return LanStatus()
        (addresses, ports), links = parse_report(output), list(self._open_links(vm_id))
        problems = [each for each in outcomes if isinstance(each, LanProblem)]
        for link in (link for link in links if link.position not in addresses):
            fault = _NOT_CONFIGURED if link.address else _NO_DHCP
            problems.append(fault if trio.current_time() >= self._settled_at_s else _PENDING)
        return LanStatus(
            addresses=tuple(addresses[link.position] for link in links if link.position in addresses),
            ports=ports if self._lan.holders[vm_id].vm_id == vm_id else (),
            problem=encode_problem(problems[0]) if problems else "",
        )

    def _outcomes(self, vm_id: str) -> tuple[Outcome, ...]:
        return () if self._lan is None else self._lan.outcomes(vm_id)

    def _open_links(self, vm_id: str) -> Iterator[OpenLink]:
        return (each for each in self._outcomes(vm_id) if isinstance(each, OpenLink))

    def _is_allowed(self, record: VmRecord) -> bool:
        return self._access.allows(record, LAN_ADDRESS)

    def _may_reach_host(self, record: VmRecord, port: int) -> bool:
        return self._access.allows(record, f"{HOST}:{port}")
