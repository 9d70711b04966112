"""Applies the gates of `formation.core.model.workload.gate` to the VMs that already run on this node.

A new process or interface needs nothing from here, because the hypervisor and the mesh read the gates before its guest runs.

A gate first holds only new connections, while the app VM ends the present ones between two requests.

On a host without an egress filter, an app VM refuses its containers' outbound connections itself. Each gets the router's plan
before it starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress

import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.model.workload.gate import Gate, Gates, gate_of, gates_of
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.hypervisor.process.jail import why_no_egress_filter
from formation.vmm.lifecycle.context import LifecycleContext

log = structlog.get_logger(__name__)

# A runner does not wait for this, because its request for a confirmation applies the gates too.
POLL_S = 1.0
RETRY_S = 5.0
# The guest gives up after 3 s. One before version 0.5.0 fails at once, and the gate then cuts its connections.
DRAIN_TIMEOUT_S = 5.0
DRAIN_PROGRAM = (AGENT_PROGRAM, "router", "drain")


class GateKeeper:
    """Closes and opens the gates on both of a VM's interfaces."""

    def __init__(self, context: LifecycleContext, apply_firewalls: Callable[[], Awaitable[None]]) -> None:
        self._state, self._hypervisor, self._apply_firewalls = context.state, context.hypervisor, apply_firewalls
        self._runtimes = context.observer.runtimes
        self._lock = trio.Lock()
        self._drained: set[tuple[str, str]] | None = None
        """The apps whose gates may close. None until the first reading: the gates of that may be closed already."""
        self._applied: Gates = {}
        self._seen: Gates = {}
        self._serial = 0
        """Counts the changes of `_seen`. A new process may get a gate that is gone again by the next poll."""
        self._applied_serial = -1
        """An earlier node process may have left any gate closed."""
        self._hypervisor.follow_gates(self._wanted)
        self._apps = context.apps
        self._apps.networks.is_cut_off = lambda vm_id: bool(why_no_egress_filter()) and self._wanted(vm_id) is Gate.CLOSED

    def is_closed(self, vm_id: str) -> bool:
        """Whether this node has closed the gate of a VM's app."""
        record = self._state.view.vm(vm_id)
        return record is not None and gate_of(record, self._applied).is_closed

    def check_blocks_outbound(self, owner: str, app: str) -> None:
        """Raise `HostError` if a closed gate would leave one of an app's VMs on this node its outbound connections."""
        if not (why := why_no_egress_filter()):
            return
        for record in filter(None, map(self._state.view.vm, self._runtimes)):
            spec = record.spec
            if spec.app and (record.owner, spec.app.app) == (owner, app) and not (spec.is_app_vm or spec.runs_in):
                message = f"it cannot block the outbound connections of {own_name(spec.name)}, which has a VM of its own: {why}"
                raise HostError(message, hint="formation doctor")

    async def run(self) -> None:
        """Follow the workflows until cancelled."""
        while True:
            try:
                await self.apply()
            except FormationError as exc:
                log.warning("app.gate_not_applied", error=exc.message, hint=exc.hint)
                await trio.sleep(RETRY_S)
            await trio.sleep(POLL_S)

    async def apply(self) -> None:
        """Return when the gates of the present state are in force. Raises `HostError` after applying all that it can."""
        async with self._lock:
            while draining := {app for app, gate in self.wanted_gates().items() if gate is Gate.DRAINING}:
                # The same error returns when the gates close.
                with suppress(HostError):
                    await self._apply_changes()
                await self._drain(draining)
            await self._apply_changes()

    async def _apply_changes(self) -> None:
        gates, serial = self.wanted_gates(), self._serial
        if serial != self._applied_serial:
            await self._apply_all()
            self._applied, self._applied_serial = gates, serial
            log.debug("app.gates_applied", closed=sorted(app for _, app in gates))

    async def _drain(self, apps: Collection[tuple[str, str]]) -> None:
        async with trio.open_nursery() as nursery:
            for record, vm in self._running_app_vms():
                if record.spec.app and (record.owner, record.spec.app.app) in apps:
                    nursery.start_soon(_end_connections, vm)
        self._drained = {*(self._drained or ()), *apps}

    def _running_app_vms(self) -> Iterator[tuple[VmRecord, BootedVm]]:
        for vm_id, runtime in list(self._runtimes.items()):
            record, vm = self._state.view.vm(vm_id), runtime.live_vm
            if record is not None and record.spec.is_app_vm and vm is not None and not (vm.is_paused or runtime.is_asleep):
                yield record, vm

    async def _apply_all(self) -> None:
        failures = []
        # This comes first, or a connection could replace one that the hypervisor's gate ends.
        for record, vm in self._running_app_vms() if why_no_egress_filter() else ():
            if record.vm_id in self._apps.guests and (gate_of(record, self._seen).is_closed or self.is_closed(record.vm_id)):
                try:
                    await self._apps.networks.update(vm)
                except FormationError as exc:
                    failures.append(HostError(exc.message, hint=exc.hint))
        # A deleted VM keeps its gate until its process has ended.
        for vm_id in filter(self._state.view.vm, self._hypervisor.inventory()):
            try:
                await self._hypervisor.apply_gate(vm_id)
            except HostError as exc:
                failures.append(exc)
        if self._serial:
            await self._apply_firewalls()
        if failures:
            raise failures[0]

    def wanted_gates(self) -> Gates:
        """Return the gates of the present state. Whoever applies them must read them here."""
        closed = gates_of(self._state.view.workflows())
        self._drained = set(closed) if self._drained is None else self._drained.intersection(closed)
        gates = {app: gate if app in self._drained else Gate.DRAINING for app, gate in closed.items()}
        if gates != self._seen:
            self._seen, self._serial = gates, self._serial + 1
        return gates

    def _wanted(self, vm_id: str) -> Gate:
        gates, record = self.wanted_gates(), self._state.view.vm(vm_id)
        if record is None:
            # A deleted VM is woken to shut down, and its app is no longer known.
            return Gate.OUTBOUND_ONLY if gates else Gate.OPEN
        return gate_of(record, gates)


async def _end_connections(app_vm: BootedVm) -> None:
    with suppress(FormationError, trio.TooSlowError):
        await app_vm.agent.run(DRAIN_PROGRAM, timeout_s=DRAIN_TIMEOUT_S)
