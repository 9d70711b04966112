"""Finds out what an app serves, and compares that between two versions.

A file need not name a port, because a proxy finds its services by labels, and services find each other by name. So a port
counts if a service listens on it, on more than its loopback address.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from http import HTTPStatus

from formation.apps.clones.data import present_release
from formation.apps.clones.target import routed_ports
from formation.apps.engine.http_status import AnswerKind, probe_http
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import ObservedVm
from formation.client.session import run_program
from formation.core.app import ServiceRelease, is_auxiliary
from formation.core.errors import DeniedError
from formation.core.model.guest_exec import Program
from formation.core.model.workload.listeners import ALL_LISTENERS_PROGRAM, OWN_LISTENERS_PROGRAM, parse_open_ports
from formation.core.spec import Desired, VmPhase
from formation.core.spec.lan import is_on_host_network, shares_host_network

NOT_HTTP = 0
"""The status of a port that is open, but speaks another protocol."""
# They are stored in a journal.
FOUND_PORT_COUNT_MAX = 16
# From here on, the kernel chooses ports at random.
EPHEMERAL_PORT_MIN = 32768
# These servers would log a request as an attack, or print it: FTP, SSH, mail, DNS, LDAP, SMB, MQTT, databases, printers.
_WITHOUT_HTTP = frozenset({21, 22, 25, 53, 143, 389, 445, 465, 587, 993, 1883, 3306, 5432, 5672, 6379, 9100, 11211, 27017})
_UDP = "/udp"

Statuses = Mapping[str, int | None]
"""The HTTP status of `/` by `SERVICE:PORT` or `SERVICE:PORT/udp`. None: the port is closed."""


def is_lasting(vm: ObservedVm) -> bool:
    """Whether a VM is meant to run all the time."""
    return vm.spec.desired is Desired.RUNNING and vm.spec.job is None and not vm.is_standby


def port_statuses(session: AppSession, *, like: Statuses | None = None, skipped: Collection[str] = ()) -> dict[str, int | None]:
    """Try the ports of all but the `skipped` services: those of an earlier result, or else all that are open or published."""
    observed = session.observe()
    statuses: dict[str, int | None] = {}
    for service in present_release(observed).services:
        vms = [vm for vm in observed.members(service.name) if is_lasting(vm)]
        if vms and not is_auxiliary(service.spec) and service.name not in skipped:
            statuses |= _service_statuses(session, service, vms[0], like)
    return statuses


def service_at(port: str) -> str:
    """Return the service in a key of `Statuses`."""
    return port.partition(":")[0]


def is_http(status: int | None) -> bool:
    """Whether a status is that of an HTTP response."""
    return status not in (None, NOT_HTTP)


def works(status: int | None) -> bool:
    """Whether a port is open, and gives no server error."""
    return status is not None and (status < HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.NOT_IMPLEMENTED)


def worse_ports(*, before: Statuses, after: Statuses) -> dict[str, str]:
    """Return the ports whose response has become worse, each with a sentence."""
    worse = {}
    for port, status in after.items():
        if _rank(status) >= _rank(before.get(port)):
            continue
        if before[port] == NOT_HTTP:
            worse[port] = f"{port} is closed, and was open before"
        else:
            worse[port] = f"{port} gives {_status_text(status)}, and gave {_status_text(before[port])} before"
    return worse


def silent_ports(statuses: Statuses) -> dict[str, str]:
    """Return the ports of the services that work on none of theirs, each with a sentence."""
    working = {service_at(port) for port, status in statuses.items() if works(status)}
    silent = {}
    for port, status in statuses.items():
        if service_at(port) not in working:
            silent[port] = f"nothing answers on {port}" if status is None else f"{port} answers with HTTP status {status}"
    return silent


def _service_statuses(
    session: AppSession, service: ServiceRelease, vm: ObservedVm, like: Statuses | None
) -> dict[str, int | None]:
    prefix = f"{service.name}:"
    earlier = {port.removeprefix(prefix): status for port, status in (like or {}).items() if port.startswith(prefix)}
    if like is not None and not earlier:
        return {}
    named = _named_ports(service)
    found = _open_ports(session, vm) if vm.phase is VmPhase.RUNNING else []
    statuses: dict[str, int | None] = {}
    for port in earlier or dict.fromkeys((*named, *_fixed(found or []))):
        status = None
        # A request comes from the guest itself, so it also reaches a loopback address, which only the host network offers.
        if found is None or (port in named and is_on_host_network(vm.spec) and vm.phase is VmPhase.RUNNING):
            status = earlier.get(port) if port.endswith(_UDP) else _request(session, vm, int(port))
        elif port in found and _may_speak_http(port, earlier):
            status = _request(session, vm, int(port))
        statuses[prefix + port] = NOT_HTTP if status is None and port in (found or ()) else status
    return statuses


def _may_speak_http(port: str, earlier: Statuses) -> bool:
    return not port.endswith(_UDP) and int(port) not in _WITHOUT_HTTP and earlier.get(port) != NOT_HTTP


def _named_ports(service: ServiceRelease) -> list[str]:
    published = {each.guest_port for each in service.spec.host_ports if each.transport == "tcp"}
    return [str(port) for port in sorted(published.union(routed_ports(service)))]


def _fixed(ports: list[str]) -> list[str]:
    return [port for port in ports if int(port.removesuffix(_UDP)) < EPHEMERAL_PORT_MIN][:FOUND_PORT_COUNT_MAX]


def _open_ports(session: AppSession, vm: ObservedVm) -> list[str] | None:
    """Return None if the VM's node is too old to list them for this workflow."""
    vm_id = vm.record.vm_id
    program = Program(arguments=OWN_LISTENERS_PROGRAM if shares_host_network(vm.spec) else ALL_LISTENERS_PROGRAM)
    try:
        done = run_program(session.api, vm_id, program, permit=session.permit("vm.exec", vm_id))
    except DeniedError:
        return None
    return [f"{port}{_UDP if transport == 'udp' else ''}" for transport, port in parse_open_ports(done.output)]


def _request(session: AppSession, vm: ObservedVm, port: int) -> int | None:
    answer = probe_http(session, vm.record.vm_id, port)
    return {AnswerKind.HTTP: answer.status, AnswerKind.NOT_HTTP: NOT_HTTP}.get(answer.kind)


def _rank(status: int | None) -> int:
    """A redirect is as good as a page, because a new version may move its start page."""
    if status is None:
        return 0
    if status == NOT_HTTP or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return 1
    return 2 if status >= HTTPStatus.BAD_REQUEST else 3


def _status_text(status: int | None) -> str:
    return {None: "no response", NOT_HTTP: "no HTTP response"}.get(status, f"HTTP status {status}")
