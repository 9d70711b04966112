"""Finds the published ports on which a running service cannot be reached."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from formation.client.node import Client
from formation.client.session import run_program
from formation.core.errors import FormationError
from formation.core.model.guest_exec import BUSYBOX, Program
from formation.core.model.workload.listeners import listeners_program, parse_listeners
from formation.core.spec import VmRecord
from formation.core.units import format_names

_NAMED_COUNT_MAX = 5
# grep's status for no match is 1.
_ANSWERS = (0, 1)


def port_warnings(api: Client, vm: VmRecord, permit: Callable[[str, str], bytes], *, is_serving: bool) -> list[str]:
    """Ask a guest about its published TCP ports. If it cannot be asked, its node's verdict on all of them counts."""
    if not (ports := sorted({each.guest_port for each in vm.spec.host_ports if each.transport == "tcp"})):
        return []
    vm_id, program = vm.vm_id, Program(arguments=listeners_program(BUSYBOX, *ports))
    try:
        done = run_program(api, vm_id, program, permit=permit("vm.exec", vm_id))
    except FormationError:
        done = None
    if done is not None and done.status in _ANSWERS:
        return list(closed_ports(done.output, ports))
    return [] if is_serving else ["it has not opened its published port, or listens only on 127.0.0.1"]


def closed_ports(table: bytes, ports: Collection[int]) -> Iterator[str]:
    """Yield a warning for the ports without a listener, and one for those that only the guest itself can reach."""
    listeners = parse_listeners(table)
    if unopened := [port for port in ports if port not in listeners]:
        yield f"it has not opened its {_named(unopened)} yet; it may still be starting, or be set to use another"
    if private := [port for port in ports if port in listeners and all(each.is_loopback for each in listeners[port])]:
        yield f"nobody can reach its {_named(private)}, where it listens only on its own loopback address; set it to 0.0.0.0"


def _named(ports: Collection[int]) -> str:
    noun = "ports" if len(ports) > 1 else "port"
    return f"published {noun} {format_names([str(port) for port in ports], count_max=_NAMED_COUNT_MAX)}"
