"""Validates VM specs. The state machine applies these checks, so they are part of the replicated rules."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

from formation.core.errors import UsageError
from formation.core.health import check_health
from formation.core.ids import check_digest, check_label, is_vm_id
from formation.core.model.gpu import check_gpus
from formation.core.model.guest_path import check_volume_path
from formation.core.model.process import check_process
from formation.core.model.restriction import check_only_on
from formation.core.model.vm_networks import check_networks
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX, APP_VM_VOLUME_COUNT_MAX
from formation.core.model.workload.guest import check_guest_options
from formation.core.model.workload.member import DEPENDENCY_COUNT_MAX
from formation.core.model.workload.sleep import check_sleep_after
from formation.core.scaling import REPLICA_COUNT_MAX, check_scaling
from formation.core.share import SHARE_COUNT_MAX, check_shares
from formation.core.spec.architectures import check_architectures
from formation.core.spec.containers import check_containment
from formation.core.spec.records import (
    DISK_GIB_MAX,
    ENV_COUNT_MAX,
    ENV_SIZE_MAX_BYTES,
    FAILOVER_S_MAX,
    FAILOVER_S_MIN,
    LABEL_COUNT_MAX,
    LABEL_VALUE_LENGTH_MAX,
    MEMORY_MIB_MAX,
    MEMORY_MIB_MIN,
    PORT_MAX,
    PUBLISH_COUNT_MAX,
    ROOT_DISK,
    SNAPSHOT_COUNT_MAX,
    VCPUS_MAX,
    VOLUME_COUNT_MAX,
    VOLUME_NAME_LENGTH_MAX,
    PortMap,
    VmSpec,
    VolumeSpec,
    WhenCutOff,
)

_LABEL_VALUE = re.compile(r"[A-Za-z0-9._/-]+")
# The Compose specification's rule for the name of a service.
_SERVICE_NAME = re.compile(r"[A-Za-z0-9._-]{1,63}")


def check_vm_spec(spec: VmSpec) -> VmSpec:
    """Return `spec`, or raise UsageError naming the invalid field."""
    check_label(spec.name, what="name")
    check_digest(spec.image)
    check_architectures(spec)
    _check_ranges(spec)
    check_labels(spec.require, what="require")
    check_only_on(spec.only_on)
    check_gpus(spec.gpus, what="gpus")
    for field, group in (("apart", spec.apart), ("spread", spec.spread)):
        if group:
            check_label(group, what=field)
    if spec.scaling is not None:
        check_scaling(spec.scaling)
    if not (0 if spec.scaling is None else 1) <= spec.replica <= (0 if spec.scaling is None else REPLICA_COUNT_MAX):
        raise UsageError(
            f"replica: invalid replica number {spec.replica}",
            hint=f"use 1 to {REPLICA_COUNT_MAX} with a scaling policy, otherwise 0",
        )
    if len(spec.env) > ENV_COUNT_MAX or sum(_size_bytes(k) + _size_bytes(v) for k, v in spec.env.items()) > ENV_SIZE_MAX_BYTES:
        raise UsageError(
            f"env: more than {ENV_COUNT_MAX} variables or {ENV_SIZE_MAX_BYTES} bytes",
            hint="put large settings into the image with COPY",
        )
    for key, value in spec.env.items():
        if not key or "=" in key or "\0" in key + value or "\n" in key:
            raise UsageError(f"env: {key[:40]!r} cannot be an environment variable", hint="write NAME=value")
    if spec.process is not None:
        check_process(spec.process)
    _check_job(spec)
    _check_sleep(spec)
    if spec.guest is not None:
        check_guest_options(spec.guest)
    check_volumes(spec.volumes, count_max=APP_VM_VOLUME_COUNT_MAX if spec.is_app_vm else VOLUME_COUNT_MAX)
    if len({volume.name for volume in spec.volumes}.intersection(spec.named_volumes)) != len(spec.named_volumes):
        raise UsageError("named_volumes: a name is repeated, or is not in volumes", hint="list each named volume in both")
    share_count_max = APP_VM_SHARE_COUNT_MAX if spec.is_app_vm or spec.runs_in else SHARE_COUNT_MAX
    check_shares(spec.shares, volume_paths=[volume.path for volume in spec.volumes], count_max=share_count_max)
    if spec.health is not None:
        check_health(spec.health, what="health")
    if spec.source:
        vm_id, _, begun_with = spec.source.partition("/")
        if not is_vm_id(vm_id):
            raise UsageError(
                f"source: {spec.source[:80]!r} is not a valid snapshot reference",
                hint="use VM_ID/SNAPSHOT, or run formation vm clone",
            )
        check_label(begun_with, what="source: snapshot name")
    if spec.from_point is not None and (spec.source or not is_vm_id(spec.from_point.set_id)):
        raise UsageError(
            "from_point: not a valid backup point, or combined with a snapshot source", hint="use formation backup restore"
        )
    if spec.secrets:
        check_digest(spec.secrets)
    if len(spec.snapshots) > SNAPSHOT_COUNT_MAX:
        raise UsageError(
            f"snapshots: too many ({len(spec.snapshots)})", hint=f"a VM can have at most {SNAPSHOT_COUNT_MAX}; remove one first"
        )
    for snapshot in spec.snapshots:
        check_label(snapshot.name, what="snapshot")
    check_networks(spec.networks)
    if len(spec.expose) > PUBLISH_COUNT_MAX:
        raise UsageError(f"expose: more than {PUBLISH_COUNT_MAX} ports", hint="open the other ports with formation net allow")
    _check_ports(spec.host_ports)
    _check_membership(spec)
    check_containment(spec)
    return spec


def _check_ports(ports: Sequence[PortMap]) -> None:
    if len(ports) > PUBLISH_COUNT_MAX:
        raise UsageError(f"publish: more than {PUBLISH_COUNT_MAX} ports", hint="publish fewer ports")
    # A datagram from a guest port can leave through only one host port.
    guests = [(p.guest_port, p.transport) for p in ports if p.transport == "udp"]
    if len(set(guests)) != len(guests):
        raise UsageError("publish: duplicate guest port", hint="publish each UDP port of the guest once")
    hosts = [(p.host_port, p.transport) for p in ports if p.host_port]
    if len(set(hosts)) != len(hosts):
        raise UsageError("publish: duplicate host port", hint="publish each host port once")


def _check_membership(spec: VmSpec) -> None:
    if spec.app is not None:
        check_label(spec.app.app, what="app")
        if not _SERVICE_NAME.fullmatch(spec.app.service):
            raise UsageError(
                f"app: {spec.app.service[:80]!r} is not the name of a service",
                hint="use 1 to 63 characters from a-z, A-Z, 0-9 and ._-",
            )
    if spec.stands_in_for:
        check_label(spec.stands_in_for, what="stands_in_for")
    if len(spec.depends_on) > DEPENDENCY_COUNT_MAX:
        raise UsageError(f"depends_on: more than {DEPENDENCY_COUNT_MAX} dependencies", hint="list only the direct ones")
    names = [check_label(dependency.name, what="depends_on") for dependency in spec.depends_on]
    if len(set(names)) != len(names):
        raise UsageError("depends_on: a name is repeated", hint="list each dependency once")
    if spec.name in (*names, spec.stands_in_for):
        raise UsageError(f"{spec.name} cannot depend on itself or stand in for itself", hint="name another VM")


def repeats_guest_port(publish: Sequence[PortMap]) -> bool:
    """Whether a guest port is published more than once, which the events of version 0.1.0 cannot carry."""
    return len({(port.guest_port, port.transport) for port in publish}) != len(publish)


def check_distinct_guest_ports(publish: Sequence[PortMap]) -> None:
    """Raise `UsageError` for a repeated guest port in an event of version 0.1.0, whose nodes would void it."""
    if repeats_guest_port(publish):
        raise UsageError("publish: duplicate guest port", hint="that needs the event vm.submitted or vm.redefined")


def check_single_line_env(env: Mapping[str, str]) -> None:
    """Reject multi-line values in the events of version 0.1.0, whose nodes would void them.

    Raises:
      UsageError: names the variable.
    """
    for key, value in env.items():
        if "\n" in value:
            raise UsageError(
                f"env: {key[:40]!r} cannot be an environment variable",
                hint="a value with a newline needs the event vm.submitted or vm.reconfigured",
            )


def check_volumes(volumes: tuple[VolumeSpec, ...], *, count_max: int = VOLUME_COUNT_MAX) -> None:
    """Raise UsageError if a volume is invalid or there are too many."""
    if len(volumes) > count_max:
        raise UsageError(f"volumes: too many ({len(volumes)})", hint=f"a VM can have at most {count_max}")
    for volume in volumes:
        check_label(volume.name, what="volume")
        if len(volume.name) > VOLUME_NAME_LENGTH_MAX or volume.name == ROOT_DISK:
            raise UsageError(
                f"volume: name {volume.name!r} is too long or reserved",
                hint=f"use at most {VOLUME_NAME_LENGTH_MAX} characters, and not the name {ROOT_DISK}",
            )
        if not 1 <= volume.size_gib <= DISK_GIB_MAX:
            raise UsageError(f"volume {volume.name}: {volume.size_gib}GiB is out of range", hint=f"give 1 to {DISK_GIB_MAX}GiB")
        check_volume_path(volume.path, what=f"volume {volume.name}")
    for what, values in (("name", [v.name for v in volumes]), ("path", [v.path for v in volumes])):
        if len(set(values)) != len(values):
            raise UsageError(f"volumes: duplicate {what}", hint=f"give each volume a unique {what}")


def check_labels(labels: Mapping[str, str], *, what: str) -> dict[str, str]:
    """Return a copy of node labels or placement requirements, or raise UsageError if one is invalid."""
    if len(labels) > LABEL_COUNT_MAX:
        raise UsageError(f"{what}: too many labels ({len(labels)})", hint=f"give at most {LABEL_COUNT_MAX}")
    for key, value in labels.items():
        check_label(key, what=f"{what}: label name")
        if not value or len(value) > LABEL_VALUE_LENGTH_MAX or not _LABEL_VALUE.fullmatch(value):
            raise UsageError(
                f"{what}: {key}={value[:80]!r} is not a label",
                hint=f"a value has 1 to {LABEL_VALUE_LENGTH_MAX} characters from a-z, A-Z, 0-9 and ._/-",
            )
    return dict(labels)


def parse_labels(texts: Iterable[str], *, what: str) -> dict[str, str]:
    """Parse `NAME=VALUE` labels, or raise UsageError. The last value of a repeated name wins."""
    labels: dict[str, str] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator:
            raise UsageError(f"{what}: {text[:80]!r} is not a label", hint="write NAME=VALUE, such as region=eu")
        labels[name] = value
    return check_labels(labels, what=what)


def _check_job(spec: VmSpec) -> None:
    if spec.job is None:
        return
    if spec.scaling is not None:
        raise UsageError("a job cannot have replicas", hint="create several jobs")
    if spec.job.schedule and spec.job.remove_after_s:
        raise UsageError("a scheduled job cannot be removed after its run", hint="omit --rm")
    policy = spec.next_failover or spec
    if policy.failover_s and policy.when_cut_off is WhenCutOff.RUN:
        raise UsageError(
            "a job with failover cannot keep running when its node is cut off, because two runs could overlap",
            hint="use --when-cut-off stop, or --failover off",
        )


def why_cannot_sleep(spec: VmSpec) -> str:
    """Return what keeps a VM from sleeping, such as `it has GPUs`, or "" if nothing does."""
    obstacles = (
        (spec.job is not None, "it is a job"),
        (spec.gpus, "it has GPUs"),
        (spec.cpu_pin, "it has pinned CPUs"),
        (spec.shares, "it has shared host directories"),
    )
    return next((text for applies, text in obstacles if applies), "")


def _check_sleep(spec: VmSpec) -> None:
    """Raise UsageError if the VM is set to sleep but cannot."""
    if check_sleep_after(spec.sleep_after_s) and (why := why_cannot_sleep(spec)):
        raise UsageError(
            f"{spec.name} cannot sleep when idle, because {why}",
            hint="leave out --sleep-after or sleep_after, or set it to off",
        )


def _check_ranges(spec: VmSpec) -> None:
    """Check numeric limits, which msgspec enforces when decoding but not for a spec built from flags."""
    limits = (("vcpus", 1, VCPUS_MAX), ("memory_mib", MEMORY_MIB_MIN, MEMORY_MIB_MAX), ("disk_gib", 1, DISK_GIB_MAX))
    for field, low, high in limits:
        amount = getattr(spec, field)
        if not low <= amount <= high:
            raise UsageError(f"{field}: {amount} is out of range", hint=f"give {low} to {high}")
    for failover_s in (spec.failover_s, spec.next_failover.failover_s if spec.next_failover else 0):
        if failover_s and not FAILOVER_S_MIN <= failover_s <= FAILOVER_S_MAX:
            raise UsageError(
                f"failover_s: {failover_s} is out of range",
                hint=f"give {FAILOVER_S_MIN} to {FAILOVER_S_MAX}, or 0 to turn failover off",
            )
    for port in spec.host_ports:
        if not (1 <= port.guest_port <= PORT_MAX and 0 <= port.host_port <= PORT_MAX):
            raise UsageError(
                f"publish: {port.host_port}:{port.guest_port} has a port out of range",
                hint=f"a port is a number from 1 to {PORT_MAX}",
            )


def _size_bytes(text: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError as exc:
        raise UsageError("env: a name or value is not UTF-8", hint="check the terminal's encoding") from exc
