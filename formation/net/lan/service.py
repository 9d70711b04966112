"""Keeps the host's side of the LAN links in line with this node's containers, their permissions and their gates.

Rules: (1) nothing here waits for a guest, so a guest cannot delay a withdrawal or a gate; (2) a link is opened only after a
probe has found its addresses free, and is removed when its interface loses the carrier, so it is probed again; (3) a node
without such containers does not poll.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b

import trio

from formation.core.errors import HostError
from formation.core.model.workload.gate import gate_of
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.model.workload.host.lan import LanLink, LanProblem
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.core.spec.lan import lan_options
from formation.net.access import AllowedAccess
from formation.net.config.firewall import tap_of
from formation.net.containers.lan_plan import OpenLink
from formation.net.lan.choice import Uplink, check_any_uplink, choose_uplink, fixed_settings, lan_name, link_holders, link_mac
from formation.net.lan.devices import DEVICE_PREFIX, LanDevices, read_uplinks
from formation.net.lan.probe import find_holder
from formation.net.lan.rules import Patch
from formation.net.linux.namespace import is_namespace
from formation.net.linux.netlink import Link
from formation.net.mesh import MeshService

# How soon a cable, an address or a stopped guest is noticed. A check takes a few netlink requests.
POLL_S = 2.0
# The pause before an address that was in use, or a link that the kernel refused, is tried again.
RETRY_S = 10.0
# Jumbo frames would need larger buffers in the guest.
MTU_MAX = 1500

Outcome = OpenLink | LanProblem
"""A link, or why it is not open."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Wanted:
    """A link for which this host has an interface."""

    record: VmRecord
    position: int
    uplink: Uplink
    mac: str
    address: str
    gateway: str

    @property
    def tap(self) -> str:
        return tap_of(enclosing_vm_id(self.record))

    @property
    def fixed_address(self) -> str:
        return self.address.partition("/")[0]

    @property
    def device(self) -> str:
        """The macvlan's name. It changes with everything that needs a new probe."""
        return DEVICE_PREFIX + _digest(self.tap, self.uplink.index, self.mac, self.address)


class LanService:
    """The LAN links of one node. `containers` returns those that are placed and attached here."""

    def __init__(
        self, *, mesh: MeshService, access: AllowedAccess, containers: Callable[[], Iterable[VmRecord]], vm_mbit: int
    ) -> None:
        self._mesh, self._access, self._containers, self._vm_mbit = mesh, access, containers, vm_mbit
        self._devices: LanDevices | None = None
        self._uplinks: Sequence[Uplink] | None = None
        """The host's interfaces, as `obstacle` has last read them."""
        self._lock = trio.Lock()
        self._needed = trio.Event()
        self._refusals: dict[str, tuple[float, LanProblem]] = {}
        """For each device that could not be opened, when to try again, and the reason."""
        self.holders: Mapping[str, VmRecord] = {}
        """As `link_holders` returns them."""
        self.attempted: frozenset[str] = frozenset()
        """The holders for which this host has a suitable interface."""
        self._outcomes: Mapping[tuple[str, int], Outcome] = {}

    def outcomes(self, vm_id: str) -> tuple[Outcome, ...]:
        """Return the state of each link in a container's namespace."""
        if (holder := self.holders.get(vm_id)) is None:
            return ()
        return tuple(self._outcomes[holder.vm_id, position] for position in range(len(lan_options(holder.spec).links)))

    async def obstacle(self) -> LanProblem | None:
        """Return why this node could open no link even if that were allowed; None if nothing is known."""
        try:
            self._find_devices()
            self._uplinks = await read_uplinks()
            check_any_uplink(self._uplinks)
        except (HostError, OSError) as exc:
            return _explain(exc)
        return None

    def lacks_uplink(self, link: LanLink) -> bool:
        """Whether this host is known to have no interface for a link, as when it is on another LAN."""
        if self._uplinks is None:
            return False
        try:
            choose_uplink(link, self._uplinks)
        except HostError:
            return True
        return False

    async def run(self) -> None:
        """Reconcile until cancelled. The links stay for the guests that keep running."""
        while True:
            self._needed, changed = trio.Event(), self._access.changed
            await self.reconcile()
            await self._needed.wait()
            with trio.move_on_after(POLL_S):
                await changed.wait()

    async def reconcile(self) -> None:
        """Return once the links match the present state. Raises `HostError` if an outdated one may still be open."""
        async with self._lock:
            holders = link_holders(self._containers())
            records = [holder for vm_id, holder in holders.items() if holder.vm_id == vm_id]
            try:
                outcomes = await self._apply(records)
            except (HostError, OSError) as exc:
                await self._close_all()
                outcomes = {(record.vm_id, position): _explain(exc) for record, position, _ in _links_of(records)}
            self.holders, self._outcomes = holders, outcomes
            if holders:
                self._needed.set()

    def _find_devices(self) -> LanDevices:
        if (namespace := self._mesh.namespace) is None or not is_namespace(namespace):
            raise HostError("the node does not run as root with the mesh", hint="install it as a system service")
        self._devices = self._devices or LanDevices(namespace, mbit=self._vm_mbit)
        return self._devices

    async def _close_all(self) -> None:
        if self._devices is not None:
            with suppress(FileNotFoundError):
                for name in _device_names(await self._devices.links()):
                    await self._devices.remove(name)

    async def _apply(self, records: Sequence[VmRecord]) -> dict[tuple[str, int], Outcome]:
        devices = self._find_devices()
        links = await devices.links()
        if not (records or _device_names(links)):
            return {}
        uplinks = await read_uplinks()
        wanted, outcomes = self._choose(records, uplinks, links)
        kept = {each.device for each in wanted if each.device in links and links[each.device].is_up}
        for name in _device_names(links) - kept:
            await devices.remove(name)
        self._refusals = {name: each for name, each in self._refusals.items() if each[0] > trio.current_time()}
        async with trio.open_nursery() as nursery:
            for each in wanted:
                if each.device not in kept and each.device not in self._refusals:
                    nursery.start_soon(self._create, devices, each)
        links = await self._connect(devices, wanted)
        for each in wanted:
            refusal = self._refusals.get(each.device)
            outcomes[each.record.vm_id, each.position] = refusal[1] if refusal else self._describe(each, links)
        return outcomes

    def _choose(
        self, records: Sequence[VmRecord], uplinks: Sequence[Uplink], links: Mapping[str, Link]
    ) -> tuple[list[_Wanted], dict[tuple[str, int], Outcome]]:
        """Return the links to open, and why each other one stays closed."""
        possible: list[_Wanted] = []
        reasons: dict[tuple[str, int], Outcome] = {}
        for record, position, link in _links_of(records):
            try:
                possible.append(self._resolve(record, position, link, uplinks))
            except HostError as exc:
                reasons[record.vm_id, position] = _explain(exc)
        self.attempted = frozenset(each.record.vm_id for each in possible)
        wanted: list[_Wanted] = []
        # A probe does not reach the host's own macvlans.
        for each in sorted(possible, key=lambda each: each.device not in links):
            taken = {text for other in wanted if other.uplink == each.uplink for text in (other.mac, other.fixed_address)}
            if each.tap not in links:
                reasons[each.record.vm_id, each.position] = LanProblem(cause="its VM is not running on the mesh")
            elif common := taken & {each.mac, each.fixed_address} - {""}:
                conflict = LanProblem(cause=f"another service has {min(common)}", hint="give this one another address")
                reasons[each.record.vm_id, each.position] = conflict
            else:
                wanted.append(each)
        return wanted, reasons

    def _resolve(self, record: VmRecord, position: int, link: LanLink, uplinks: Sequence[Uplink]) -> _Wanted:
        uplink = choose_uplink(link, uplinks)
        if not self._access.allows(record, LAN_ADDRESS):
            raise HostError("that is not allowed on its node", hint=self._access.command(record, LAN_ADDRESS))
        if record.owner not in self._access.owners and uplink != choose_uplink(LanLink(), uplinks):
            raise HostError(f"only the node's owner may use {uplink.name}", hint="use the node's main network")
        address, gateway = fixed_settings(link, uplink)
        mac = link_mac(record, position)
        return _Wanted(record=record, position=position, uplink=uplink, mac=mac, address=address, gateway=gateway)

    async def _create(self, devices: LanDevices, wanted: _Wanted) -> None:
        try:
            holder = await find_holder(wanted.uplink.name, mac=wanted.mac, address=wanted.fixed_address)
            if holder == wanted.mac:
                raise HostError(f"another instance of it is still on the LAN, as {holder}", hint="stop that one")
            if holder:
                raise HostError(f"the device {holder} has {wanted.fixed_address}", hint="give one of them another address")
            await devices.create(wanted.device, wanted.uplink, wanted.mac)
        except (HostError, OSError) as exc:
            self._refuse(wanted, _explain(exc))

    async def _connect(self, devices: LanDevices, wanted: Sequence[_Wanted]) -> dict[str, Link]:
        """Write the rules, and then bring the new devices up. Each link that stays closed gets a refusal."""
        links, gates = await devices.links(), self._mesh.gates()
        patches: dict[Patch, _Wanted] = {}
        for each in wanted:
            if each.device in links and each.tap in links:
                patches[Patch(device=each.device, tap=each.tap, mac=each.mac, gate=gate_of(each.record, gates))] = each
            elif each.device not in self._refusals:
                await devices.remove(each.device)
                self._refuse(each, LanProblem(cause="its interface has just been removed"))
        await devices.connect(list(patches), links)
        for each in (each for each in patches.values() if not links[each.device].is_up):
            try:
                await devices.bring_up(links[each.device])
            except HostError as exc:
                self._refuse(each, LanProblem(cause=exc.message, hint=f"check that nothing else on the machine has {each.mac}"))
        return links

    def _refuse(self, wanted: _Wanted, reason: LanProblem) -> None:
        self._refusals[wanted.device] = trio.current_time() + RETRY_S, reason

    def _describe(self, wanted: _Wanted, links: Mapping[str, Link]) -> OpenLink:
        return OpenLink(
            position=wanted.position,
            mac=wanted.mac,
            address=wanted.address,
            gateway=wanted.gateway,
            mtu=min(wanted.uplink.mtu, MTU_MAX),
            hostname=lan_name(wanted.record),
            host_addresses=tuple(sorted(str(each.ip) for each in wanted.uplink.addresses)),
            epoch=_digest(self._mesh.node_id, links[wanted.device].index),
        )


def _links_of(records: Iterable[VmRecord]) -> Iterator[tuple[VmRecord, int, LanLink]]:
    for record in records:
        yield from ((record, position, link) for position, link in enumerate(lan_options(record.spec).links))


def _device_names(links: Iterable[str]) -> set[str]:
    return {name for name in links if name.startswith(DEVICE_PREFIX)}


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=6).hexdigest()


def _explain(error: HostError | OSError) -> LanProblem:
    if isinstance(error, HostError):
        return LanProblem(cause=error.message, hint=error.hint)
    return LanProblem(cause=str(error))
