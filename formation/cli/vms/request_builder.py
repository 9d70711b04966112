"""Validates the flags of `formation vm create` and builds the request from them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from formation.cli.actions.flags import disk_size_gib, parse_ports, size_in_units, vcpu_count
from formation.client.vm_request import request_of
from formation.client.volumes import Volume, size_fields
from formation.core.errors import UsageError
from formation.core.event import VmRequested
from formation.core.health import HealthCheck, check_health, parse_health
from formation.core.ids import check_label
from formation.core.model.gpu import parse_gpus
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.member import Condition, Dependency
from formation.core.share import ShareSpec, check_shares
from formation.core.spec import MEMORY_MIB_MAX, MEMORY_MIB_MIN, Desired, Restart, VolumeSpec, check_volumes, parse_labels
from formation.core.units import MIB, parse_duration_s

_HEALTH_FLAGS = {
    "interval_s": "--health-interval",
    "timeout_s": "--health-timeout",
    "start_period_s": "--health-start-period",
}


def _parse_dependency(text: str) -> Dependency:
    name, separator, condition = text.partition(":")
    if separator and condition not in set(Condition):
        raise UsageError(f"--depends-on: {condition[:40]!r} is not a condition", hint=f"give {', '.join(Condition)}")
    return Dependency(name=check_label(name, what="--depends-on"), condition=Condition(condition or Condition.STARTED))


class RequestBuilder:
    """Collects the flags of one request. Each method raises a UsageError that names the bad flag."""

    def __init__(
        self,
        name: str | None,
        cpus: int | None,
        memory: str | None,
        disk: str | None,
        publish: Sequence[str],
        no_publish: bool,
        env: dict[str, str],
        restart: str,
        no_start: bool,
    ) -> None:
        """Validate the flags that need no node."""
        if publish and no_publish:
            raise UsageError("--publish and --no-publish exclude each other", hint="use only one of them")
        self.fields: dict[str, Any] = {"env": env, "desired": Desired.STOPPED if no_start else Desired.RUNNING}
        """The request's fields. Those that are missing come from the image."""
        if name is not None:
            self.fields["name"] = check_label(name, what="NAME")
        if cpus is not None:
            self.fields["vcpus"] = vcpu_count(cpus)
        if memory is not None:
            self.fields["memory_mib"] = size_in_units(memory, "--memory", MIB, "MiB", MEMORY_MIB_MIN, MEMORY_MIB_MAX)
        if disk is not None:
            disk_gib = disk_size_gib(disk, "--disk")
            self.fields |= {"is_root_growing": True} if disk_gib is None else {"disk_gib": disk_gib}
        public, self.fields["local_ports"] = parse_ports(publish)
        if publish or no_publish:
            self.fields["publish"] = public
        if restart not in set(Restart):
            raise UsageError(f"--restart: {restart[:40]!r} is not a restart policy", hint=f"give {', '.join(Restart)}")
        self.fields["restart"] = Restart(restart)

    def set_dependencies(self, texts: Sequence[str]) -> None:
        """Set the VMs and services that each boot waits for."""
        by_name = {each.name: each for each in map(_parse_dependency, texts)}
        if self.fields.get("name") in by_name:
            raise UsageError("--depends-on: a VM cannot depend on itself", hint="name another VM or service")
        self.fields["depends_on"] = tuple(by_name.values())

    def set_placement(self, require: Sequence[str], *, apart: str, spread: str) -> None:
        """Set the placement constraints."""
        self.fields["require"] = parse_labels(require, what="--require")
        self.fields["apart"] = check_label(apart, what="--apart") if apart else ""
        self.fields["spread"] = check_label(spread, what="--spread") if spread else ""

    def set_devices(self, gpus: Sequence[str] | None, *, cpu_pin: bool, volumes: Sequence[str], shares: Sequence[str]) -> None:
        """Set GPUs, CPU pinning, volumes and shares."""
        if gpus is not None:
            self.fields["gpus"] = {} if list(gpus) == ["none"] else parse_gpus(gpus, what="--gpu")
        self._volumes = tuple(parse_volume(text) for text in volumes)
        self.named_volumes = tuple(one.name for one, text in zip(self._volumes, volumes, strict=True) if _is_named(text))
        self.fields |= {"cpu_pin": cpu_pin, "named_volumes": self.named_volumes, "shares": tuple(map(parse_share, shares))}

    def size_named_volumes(self, find: Callable[[str], Volume]) -> None:
        """Give the named volumes the names and sizes that they have."""
        found = {name: find(name) for name in self.named_volumes}
        self._volumes = tuple(
            found[one.name].mounted_at(one.path, is_read_only=one.is_read_only) if one.name in found else one
            for one in self._volumes
        )
        self.named_volumes = self.fields["named_volumes"] = tuple(volume.name for volume in found.values())

    def set_health(self, text: str | None, times: Mapping[str, str | None], *, retries: int | None) -> None:
        """Set the health check. Without `text` the image's check applies, with any of `times` and `retries` overridden."""
        given = {name: round(parse_duration_s(value, what=_HEALTH_FLAGS[name])) for name, value in times.items() if value}
        self._health_changes = given if retries is None else given | {"retries": retries}
        self._wants_health = text != "none"
        if text == "none" and self._health_changes:
            raise UsageError("--health none disables the health check", hint="omit the other --health options")
        self._health = None if text is None or text == "none" else parse_health(text, what="--health")

    def _health_of(self, image: Mapping[str, Any]) -> HealthCheck | None:
        if not self._wants_health or "job" in self.fields:
            return None
        check = self._health or (msgspec.convert(image["health"], HealthCheck) if image.get("health") else None)
        if check is None and self._health_changes:
            raise UsageError("the image defines no health check", hint="specify one: --health http:80/healthz")
        return None if check is None else check_health(msgspec.structs.replace(check, **self._health_changes), what="--health")

    def build(self, image: Mapping[str, Any], process: ProcessSpec) -> VmRequested:
        """Build the `vm.requested` event. Raises UsageError if the resulting spec is invalid."""
        return request_of(image, **self.fields, process=process, volumes=self._volumes, health=self._health_of(image))


def _is_named(text: str) -> bool:
    return "=" not in text.partition(":")[0]


def parse_volume(text: str) -> VolumeSpec:
    """Parse `NAME[=SIZE][:PATH[:ro]]`. Without a size the result has the smallest one. Raises UsageError if it is invalid."""
    from formation.compose.names import volume_name

    source, _, place = text.partition(":")
    name, equals, size = source.partition("=")
    path, _, access = place.partition(":")
    if not name or access not in ("", "ro"):
        raise UsageError(f"--volume: {text[:80]!r} is not a volume", hint="write data=10GiB, or data=10GiB:/var/lib/data:ro")
    size_gib = disk_size_gib(size, "--volume") if equals else 1
    volume = VolumeSpec(name=name, **size_fields(size_gib), path=path or f"/mnt/{name}", is_read_only=bool(access))
    # An existing volume may be given by its name in Docker, which need not be valid here.
    check_volumes((volume if equals else msgspec.structs.replace(volume, name=volume_name(name)),))
    return volume


def parse_share(text: str) -> ShareSpec:
    """Parse `NAME[:PATH[:rw]]`. Raises UsageError if it is invalid."""
    name, _, place = text.partition(":")
    path, _, access = place.partition(":")
    if not name or access not in ("", "ro", "rw"):
        raise UsageError(f"--share: {text[:80]!r} is not a share", hint="write media, media:/srv/media or scratch:/scratch:rw")
    share = ShareSpec(name=name, path=path or f"/mnt/{name}", is_read_only=access != "rw")
    check_shares((share,), volume_paths=())
    return share
