"""Gives a running guest its IPv4 mesh address if it lacks it, and publishes whether it has it.

A guest normally gets the address at boot, and then nothing is published. It lacks the address if it booted before the cluster
had one for it, was restored from such a snapshot, or the range has changed. Its agent is therefore asked once per process and
address. Other nodes send no IPv4 traffic to a guest that the state lists as unconfigured (`View.guest_ipv4_address`).

A container gets its address from `ContainerNetworks`, and is only checked. Nothing uses the address of an app VM itself.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.event import Ipv4Configured
from formation.core.spec import VmSpec
from formation.pack.guest import BUSYBOX_PROGRAM, configure_ipv4_program
from formation.state.change_feed import Level
from formation.vmm.dependencies import State
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.interface import BootedVm, BootRequest

log = structlog.get_logger(__name__)

# Addresses change only with an upgrade or a new range.
POLL_S = 2.0
# The pause doubles up to this while a guest cannot be configured.
RETRY_S_MAX = 300.0
# A dozen processes in an emulated guest on a busy host.
CONFIGURE_TIMEOUT_S = 60.0


def report_ipv4_at_boot(request: BootRequest, state: State) -> None:
    """Publish that a guest boots with its address, if the state says otherwise. Its service may need IPv4 to become ready."""
    mesh = request.nic.mesh if request.nic is not None else None
    if mesh is not None and mesh.ipv4 and request.snapshot is None and state.view.guest_ipv4_address(request.vm_id) is None:
        # `watch_ipv4` repeats a report that is lost.
        with suppress(FormationError):
            state.append_event_nowait(Ipv4Configured(address=mesh.ipv4, is_configured=True), request.vm_id)


async def watch_ipv4(vm: BootedVm, state: State, *, is_on_mesh: Callable[[], bool]) -> None:
    """Keep a ready guest's IPv4 address and the state's record of it current, until cancelled."""
    applied: tuple[IPv4Address, IPv4Network] | None = None
    retry_s = POLL_S
    while True:
        address, network = state.view.ipv4_address(vm.vm_id), state.view.ipv4_range()
        record = state.view.vm(vm.vm_id)
        if record is None or address is None or network is None or vm.is_paused or not is_on_mesh():
            await trio.sleep(POLL_S)
            continue
        try:
            if applied != (address, network):
                applied = (address, network) if await _configure(vm, record.spec, address, network) else None
            is_configured = applied is not None
            if (state.view.guest_ipv4_address(vm.vm_id) is not None) != is_configured:
                event = Ipv4Configured(address=str(address), is_configured=is_configured)
                await state.append_event(event, vm.vm_id, level=Level.FINAL)
        except (FormationError, trio.TooSlowError) as exc:
            # A busy guest is not evidence of a missing address, so the record stays.
            log.debug("vm.ipv4_unchecked", vm_id=vm.vm_id, error=str(exc))
            is_configured = False
        retry_s = POLL_S if is_configured else min(retry_s * 2, RETRY_S_MAX)
        await trio.sleep(retry_s)


async def _configure(vm: BootedVm, spec: VmSpec, address: IPv4Address, network: IPv4Network) -> bool:
    """Return whether the guest now serves on this address."""
    if spec.is_app_vm:
        return True
    check = (BUSYBOX_PROGRAM, "grep", "-qwF", str(address), "/proc/net/fib_trie")
    program = check if spec.runs_in else configure_ipv4_program(str(address), str(network))
    try:
        status, output = await vm.agent.run(program, timeout_s=CONFIGURE_TIMEOUT_S)
    except ConflictError as exc:
        status, output = 1, exc.message.encode()
    if status:
        log.warning("vm.no_ipv4", vm_id=vm.vm_id, reason=printable(output), hint="formation vm restart")
    return status == 0
