"""Docker's JSON documents. Pure.

Each field is listed here, so nothing else of a record can reach a reader. Variables, health checks, their output and mounts are
always empty, and the command is a placeholder. Clients in Go dereference the nested objects without a check, so those are
always present.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import IPv4Network
from typing import Any

from formation import __version__
from formation.core.clock import NS_PER_MS, NS_PER_S
from formation.core.model.workload.container import docker_id
from formation.core.model.workload.host.access import HOST_GATEWAY
from formation.core.spec import Restart, VmSpec
from formation.core.spec.layout import options_of
from formation.core.spec.visitors import relayed_ports
from formation.core.units import MIB
from formation.node.features.docker_api.events import Event
from formation.node.features.docker_api.listing import CREATED, EXITED, PAUSED, RESTARTING, RUNNING, STARTING, Container

API_VERSION, API_VERSION_MIN = "1.45", "1.24"
ENGINE_VERSION = "26.1.0"
"""The engine that has this API. Some clients choose their requests by it."""
# No engine has a container without a command, and clients such as Glances fail on one.
_HIDDEN_COMMAND = "(hidden)"
_NEVER = "0001-01-01T00:00:00Z"
# The end of the year 9999. Other nodes write the times in a record.
_TIME_S_MAX = 253_402_300_799
_ANY_ADDRESS = "0.0.0.0"  # noqa: S104 - it is only shown
_RESTART_POLICIES = {Restart.ALWAYS: "always", Restart.ON_FAILURE: "on-failure", Restart.NEVER: "no"}
_UNITS_S = {"years": 365 * 86400, "months": 30 * 86400, "weeks": 7 * 86400, "days": 86400, "hours": 3600, "minutes": 60}

Document = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The machine that a reader takes its cluster for."""

    id: str
    name: str
    architecture: str
    cpu_count: int
    memory_bytes: int
    subnet: IPv4Network


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A container's use. Clients compute the share of CPU from two of these."""

    time_ns: int = 0
    cpu_ns: int = 0
    memory_bytes: int = 0


def version(host: Host) -> Document:
    """Return `SystemVersion`."""
    details = {"ApiVersion": API_VERSION, "MinAPIVersion": API_VERSION_MIN, "Os": "linux", "Arch": host.architecture}
    return {
        "Platform": {"Name": f"Formation {__version__} (read-only)"},
        "Components": [{"Name": "Engine", "Version": ENGINE_VERSION, "Details": details}],
        "Version": ENGINE_VERSION,
        **details,
    }


def info(host: Host, containers: Collection[Container], *, now_ms: int) -> Document:
    """Return `SystemInfo`."""
    counts = Counter(each.state for each in containers)
    return {
        "ID": host.id,
        "Name": host.name,
        "Containers": len(containers),
        "ContainersRunning": counts[RUNNING],
        "ContainersPaused": counts[PAUSED],
        "ContainersStopped": len(containers) - counts[RUNNING] - counts[PAUSED],
        "Images": len({each.record.spec.image for each in containers}),
        "ServerVersion": ENGINE_VERSION,
        "OperatingSystem": f"Formation {__version__}",
        "OSType": "linux",
        "Architecture": {"amd64": "x86_64", "arm64": "aarch64"}[host.architecture],
        "NCPU": host.cpu_count,
        "MemTotal": host.memory_bytes,
        "CgroupVersion": "2",
        "LoggingDriver": "json-file",
        "SystemTime": _time(now_ms),
        "Labels": [],
        "Swarm": {"NodeID": "", "NodeAddr": "", "LocalNodeState": "inactive", "ControlAvailable": False, "Error": ""},
    }


def summary(host: Host, container: Container, *, now_ms: int) -> Document:
    """Return `ContainerSummary`."""
    ports: list[Document] = []
    for (number, transport), bindings in _bindings(container).items() if container.is_running else ():
        port = {"PrivatePort": number, "Type": transport}
        ports += [port | {"IP": each["HostIp"], "PublicPort": int(each["HostPort"])} for each in bindings] or [port]
    return {
        "Id": container.id,
        "Names": [f"/{container.name}"],
        "Image": container.record.spec.image_name,
        "ImageID": container.record.spec.image,
        "Command": _HIDDEN_COMMAND,
        "Created": container.record.created_ms // 1000,
        "Ports": ports,
        "Labels": container.labels,
        "State": container.state,
        "Status": _status_text(container, now_ms),
        "HostConfig": {"NetworkMode": container.network_mode},
        "NetworkSettings": {"Networks": _endpoints(host, container)},
        "Mounts": [],
    }


def inspection(host: Host, container: Container) -> Document:
    """Return `ContainerInspectResponse`."""
    spec, options = container.record.spec, options_of(container.record.spec)
    ports = {f"{number}/{transport}": bindings or None for (number, transport), bindings in _bindings(container).items()}
    return {
        "Id": container.id,
        "Name": f"/{container.name}",
        "Created": _time(container.record.created_ms),
        "Path": _HIDDEN_COMMAND,
        "Args": [],
        "State": _state(container),
        "Image": spec.image,
        "RestartCount": 0,
        "Platform": "linux",
        "HostConfig": {
            "NetworkMode": container.network_mode,
            "PortBindings": {port: bindings for port, bindings in ports.items() if bindings},
            "RestartPolicy": {"Name": _RESTART_POLICIES[spec.restart], "MaximumRetryCount": 0},
            "LogConfig": {"Type": "json-file", "Config": {}},
            "Memory": options.memory_limit_mib * MIB,
            "NanoCpus": spec.effective_sizing.cpu_limit_millis * NS_PER_MS,
        },
        "Mounts": [],
        "Config": {
            "Hostname": hostname(spec),
            "Image": spec.image_name,
            "Labels": container.labels,
            "ExposedPorts": {port: {} for port in ports},
            "Tty": options.has_terminal,
            "OpenStdin": options.has_open_input,
            "Env": [],
            "Cmd": [_HIDDEN_COMMAND],
            "Entrypoint": [],
        },
        "NetworkSettings": {
            "IPAddress": "",
            "Ports": ports if container.is_running else {},
            "Networks": _endpoints(host, container),
        },
    }


def hostname(spec: VmSpec) -> str:
    """Return the hostname that a container sees."""
    return (spec.guest and spec.guest.hostname) or spec.name


def network_id(name: str) -> str:
    """Return a network's id."""
    return docker_id(f"network/{name}")


def network(host: Host, name: str, containers: Collection[Container] = ()) -> Document:
    """Return `Network`, with those of the containers that run in it."""
    members = (each for each in containers if name in each.networks and each.address)
    return {
        "Name": name,
        "Id": network_id(name),
        "Created": _NEVER,
        "Scope": "local",
        "Driver": "bridge",
        "EnableIPv6": False,
        "IPAM": {"Driver": "default", "Options": {}, "Config": [{"Subnet": str(host.subnet)}]},
        "Internal": False,
        "Attachable": False,
        "Ingress": False,
        "Containers": {
            each.id: {"Name": each.name, "IPv4Address": f"{each.address}/{host.subnet.prefixlen}", "IPv6Address": ""}
            for each in members
        },
        "Options": {},
        "Labels": {},
    }


def event_message(event: Event) -> Document:
    """Return `EventMessage`, with the three older fields that the engine also sends."""
    container, image = event.container, event.container.record.spec.image_name
    attributes = {**container.labels, "image": image, "name": container.name}
    if event.action == "die":
        attributes["exitCode"] = str(container.record.status.exit_status or 0)
    return {
        "status": event.action,
        "id": container.id,
        "from": image,
        "Type": "container",
        "Action": event.action,
        "Actor": {"ID": container.id, "Attributes": attributes},
        "scope": "local",
        "time": event.time_ns // NS_PER_S,
        "timeNano": event.time_ns,
    }


def statistics(host: Host, container: Container, *, sample: Sample, previous: Sample) -> Document:
    """Return one document of `ContainerStats`."""

    def cpu(each: Sample) -> Document:
        return {
            "cpu_usage": {"total_usage": each.cpu_ns, "usage_in_kernelmode": 0, "usage_in_usermode": each.cpu_ns},
            # It counts from the container's creation, so that it fits into 64 bits.
            "system_cpu_usage": max(0, each.time_ns - container.record.created_ms * NS_PER_MS) * host.cpu_count,
            "online_cpus": host.cpu_count,
        }

    limit_bytes = options_of(container.record.spec).memory_limit_mib * MIB or host.memory_bytes
    return {
        "id": container.id,
        "name": f"/{container.name}",
        "read": _time(sample.time_ns // NS_PER_MS),
        "preread": _time(previous.time_ns // NS_PER_MS),
        "cpu_stats": cpu(sample),
        "precpu_stats": cpu(previous),
        "memory_stats": {"usage": sample.memory_bytes, "limit": limit_bytes, "stats": {"inactive_file": 0}},
        "pids_stats": {},
        "blkio_stats": {"io_service_bytes_recursive": []},
        "networks": {},
    }


def _state(container: Container) -> Document:
    status = container.record.status
    state = {
        "Status": container.state,
        "Running": container.is_running,
        "Paused": container.state == PAUSED,
        "Restarting": container.state == RESTARTING,
        "OOMKilled": False,
        "Dead": False,
        "Pid": 0,
        "ExitCode": status.exit_status or 0,
        "Error": "",
        "StartedAt": _time(container.started_ms),
        "FinishedAt": _time(status.since_ms) if container.state == EXITED else _NEVER,
    }
    if container.health:
        state["Health"] = {"Status": container.health, "FailingStreak": 0, "Log": []}
    return state


def _bindings(container: Container) -> dict[tuple[int, str], list[dict[str, str]]]:
    """Return the host's side of each port. Clients read it at the `start` event, when the status may not have it yet."""
    spec, status = container.record.spec, container.record.status
    published = [(address or _ANY_ADDRESS, port) for address, port in relayed_ports(spec)]
    published += ((_ANY_ADDRESS, port) for port in status.ports or spec.publish)
    published += (("127.0.0.1", port) for port in status.local_ports or spec.local_ports)
    bindings: dict[tuple[int, str], list[dict[str, str]]] = {port: [] for port in container.ports}
    for address, port in published:
        if port.host_port:
            binding = {"HostIp": address, "HostPort": str(port.host_port)}
            bindings.setdefault((port.guest_port, port.transport), []).append(binding)
    return bindings


def _endpoints(host: Host, container: Container) -> Document:
    member = container.record.spec.app
    assert member is not None
    return {
        name: {
            "NetworkID": network_id(name),
            "EndpointID": docker_id(f"{container.id}/{name}"),
            "Aliases": [container.name, member.service],
            "IPAddress": container.address,
            "IPPrefixLen": host.subnet.prefixlen if container.address else 0,
            # Clients take this for the host, where they find published ports.
            "Gateway": str(HOST_GATEWAY) if container.address else "",
            "MacAddress": "",
            "GlobalIPv6Address": "",
        }
        for name in container.networks
    }


def _status_text(container: Container, now_ms: int) -> str:
    status = container.record.status
    if container.state == CREATED:
        return "Created"
    if not container.is_running:
        return f"{container.state.title()} ({status.exit_status or 0}) {_duration(now_ms - status.since_ms)} ago"
    remark = "Paused" if container.state == PAUSED else "health: starting" if container.health == STARTING else container.health
    return f"Up {_duration(now_ms - container.started_ms)}" + (f" ({remark})" if remark else "")


def _duration(duration_ms: int) -> str:
    duration_s = max(0, duration_ms // 1000)
    texts = (f"{duration_s // unit_s} {unit}" for unit, unit_s in _UNITS_S.items() if duration_s >= 2 * unit_s)
    return next(texts, "1 second" if duration_s == 1 else f"{duration_s} seconds")


def _time(time_ms: int) -> str:
    if time_ms <= 0:
        return _NEVER
    return datetime.fromtimestamp(min(time_ms / 1000, _TIME_S_MAX), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
