"""Carries out the network service's requests about a running VM's published ports."""

from __future__ import annotations

import structlog

from formation.core.errors import HostError
from formation.core.spec import PortMap
from formation.net.lease import TapAnswer, TapOffer
from formation.net.service import GUEST_TIMEOUT_S
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.interface import BootedVm

log = structlog.get_logger(__name__)

_AGENT_HOME = AGENT_PROGRAM.rpartition("/")[0]
# A link that exists only if the agent has the command. An older agent would take an unknown one as the order to start serving.
_PROGRAM = f"{AGENT_PROGRAM}-ports"
_REASON_LENGTH_MAX = 200


class GuestPorts:
    """Implements `RunningGuest`."""

    def __init__(self, vm: BootedVm, *, command: tuple[str, ...] = (_PROGRAM, "ports", _AGENT_HOME)) -> None:
        self._vm, self._command = vm, command

    async def offer_tap(self, offer: TapOffer, ports: tuple[PortMap, ...], *, is_repeated: bool) -> TapAnswer:
        """Run `agent ports` (see mesh.c). A guest without the command declines."""
        listed = dict.fromkeys(f"{port.transport}:{port.guest_port}" for port in ports)
        udp_rules = "keep" if is_repeated else str(int(offer.routes_udp))
        program = (*self._command, offer.address, udp_rules, *listed)
        status, output = await self._vm.agent.run(program, timeout_s=GUEST_TIMEOUT_S)
        if is_repeated and status > 1:
            # The guest could not run the check, as when it is out of memory. It has not declined.
            raise HostError(f"the guest's agent exited with status {status}", hint="see the VM's log")
        families = output.split()
        if status or b"ipv4" not in families:
            log.info("vm.ports_in_user_mode", vm_id=self._vm.vm_id, reason=printable(output[:_REASON_LENGTH_MAX]))
            return TapAnswer(is_accepted=False)
        return TapAnswer(is_accepted=True, has_ipv6=b"ipv6" in families)

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """Implements `RunningGuest`."""
        await self._vm.move_ports(ports, old=old, new=new)
