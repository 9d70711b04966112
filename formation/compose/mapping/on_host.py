"""Maps what a service needs of its host, for an app that runs on that host's kernel."""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec.structs import replace

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.host_paths import is_guest_device, is_video_accelerator
from formation.compose.mapping.kernel import map_kernel_file
from formation.compose.mapping.key_check import removal_hint
from formation.compose.mapping.network.lan_options import requires_lan
from formation.compose.mapping.network.lans import uses_host_network
from formation.compose.mapping.storage.mount import normalised
from formation.compose.mapping.storage.serial import is_serial_entry
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.access import (
    CAPABILITY_PREFIX,
    CDI_NAME_PATTERN,
    DEVICE_RULE_PATTERN,
    DEVICE_RULE_PREFIX,
    HOST_KERNEL,
    HOST_NETWORK,
    HOST_PIDS,
    PERMISSION_LENGTH_MAX,
    PRIVILEGED,
    READ_PREFIX,
    UNCONFINED,
    is_device,
)
from formation.core.model.workload.host.on_host import NEED_COUNT_MAX, HostDevice, HostMount
from formation.core.model.workload.host.rights import host_permissions, need_permissions

_NVIDIA = "nvidia.com/gpu="
# These reach a service at its address on the mesh or the LAN, which it does not have in the host's network.
_ADDRESS_SETTINGS = ("lan_address", "hostname", "tcp")
_KEYS = {
    READ_PREFIX: "volumes",
    DEVICE_RULE_PREFIX: "device_cgroup_rules",
    CAPABILITY_PREFIX: "cap_add",
    HOST_PIDS: "pid",
    HOST_NETWORK: "network_mode",
    UNCONFINED: "security_opt",
    PRIVILEGED: "privileged",
}
_RUN_DIRECTORIES = ("/run", "/var/run")


def map_host_needs(draft: Draft) -> None:
    """Map a service's devices and namespaces. Its mounts must have been mapped."""
    for node in draft.at("devices").elements:
        _map_device(draft, node)
    names = list(_reserved_devices(draft))
    rules = [" ".join(node.value.split()) for node in draft.at("device_cgroup_rules").elements]
    for rule in (each for each in rules if not re.fullmatch(DEVICE_RULE_PATTERN, each)):
        draft.error(draft.at("device_cgroup_rules"), f"{rule[:80]!r} is not a device rule", "write it like `c 189:* rmw`")
    draft.host = replace(
        draft.host,
        cdi_devices=tuple(dict.fromkeys((*draft.host.cdi_devices, *names))),
        device_rules=tuple(each for each in dict.fromkeys(rules) if re.fullmatch(DEVICE_RULE_PATTERN, each)),
        shares_pids=_outermost(draft, "pid").node.value_at("pid") == "host",
        shares_network=_has_host_network(_outermost(draft, "network_mode")),
    )
    needs = draft.host
    if max(map(len, (needs.devices, needs.mounts, needs.device_rules, needs.cdi_devices))) > NEED_COUNT_MAX:
        draft.error(draft.node, f"it has more than {NEED_COUNT_MAX} devices or system paths", "name their directory instead")


def add_host_device(draft: Draft, node: Node, *, source: str, target: str, access: str = "rwm") -> None:
    """Give a service a device file, or a directory of them."""
    if not re.fullmatch("[rwm]{1,3}", access):
        draft.error(node, f"{access[:40]!r} is not a device's permissions", "write some of r, w and m")
    elif _is_valid(draft, node, source, target):
        device = HostDevice(source=source, path=target, access=access, is_optional=is_video_accelerator(source))
        draft.host = replace(draft.host, devices=(*(each for each in draft.host.devices if each.path != target), device))


def add_host_mount(draft: Draft, node: Node, *, source: str, target: str) -> None:
    """Give a service a path of the host's system."""
    if target in _RUN_DIRECTORIES:
        # The runtime has its own files there. Such a mount is meant for the engine's socket.
        draft.docker_sockets[f"{target}/docker.sock"] = node
        draft.warn(node, f"of {source}, it gets only the Docker socket", "mount any other socket by its own path")
    elif _is_valid(draft, node, source, target):
        draft.host = replace(draft.host, mounts=(*draft.host.mounts, HostMount(source=source, path=target)))
        if not node.value_at("read_only") and not is_device(source) and not re.match(r"/(var/)?run/|.*\.sock", source):
            draft.warn(node, f"{source} is mounted read-only, like all of the host's system", "add :ro")


def request_host_access(draft: Draft, container: ContainerOptions) -> ContainerOptions:
    """Ask for a container's permissions on the host. It waits only for those without which it cannot run in a VM either."""
    for permission in host_permissions(GuestOptions(container=container, on_host=draft.host)):
        if permission != HOST_KERNEL and all(each.permission != permission for each in draft.access):
            key = next((key for start, key in _KEYS.items() if permission.startswith(start)), "devices")
            draft.request_access(draft.at(key), permission, f"its key {key}", is_required=True)
    optional = {each.source for each in draft.host.devices if each.is_optional}
    awaited = {HOST_KERNEL, *need_permissions(draft.host)} - optional if draft.host.is_required else ()
    return replace(container, required_access=tuple(sorted({*container.required_access, *awaited})))


def _map_device(draft: Draft, node: Node) -> None:
    source = node.value_at("source", default="")
    target, access = node.value_at("target") or source, node.value_at("permissions") or "rwm"
    if re.fullmatch("[rwm]{1,3}", target):
        target, access = source, target
    if is_serial_entry(node) or map_kernel_file(draft, node, source=source, target=target):
        return
    if re.fullmatch(CDI_NAME_PATTERN, source):
        draft.host = replace(draft.host, cdi_devices=(*draft.host.cdi_devices, source))
    elif is_guest_device(source) and target == source:
        draft.findings.no_effect(f"the device {source}", node.location)
    elif is_device(normalised(source)):
        add_host_device(draft, node, source=normalised(source), target=normalised(target), access=access)
    elif source:
        draft.error(node, f"the device {source[:80]!r} is not below /dev", "write its path there, or a CDI name")
    else:
        draft.error(node, "one of its devices has no path on the host", "set the variable in it, or write the path")


def _reserved_devices(draft: Draft) -> Iterator[str]:
    """Yield the CDI names of the GPUs that other keys than `devices` ask for."""
    if "gpus" in draft.settings:
        return
    gpus = draft.node.get("gpus")
    requests = [*draft.at("deploy", "resources", "reservations", "devices").elements, *(gpus.elements if gpus else ())]
    if gpus and gpus.value and not gpus.elements:
        yield f"{_NVIDIA}all"
    for node in requests:
        ids, count = node.value_at("device_ids", default=()), str(node.value_at("count", default="all"))
        if node.value_at("driver") == "cdi":
            names = list(ids)
        elif "gpu" in node.value_at("capabilities", default=("gpu",)) or node.value_at("driver") == "nvidia":
            numbers = range(min(int(count), NEED_COUNT_MAX)) if count.isdecimal() else ("all",)
            names = [f"{_NVIDIA}{each}" for each in ids or numbers]
        else:
            names = [""]
        if all(re.fullmatch(CDI_NAME_PATTERN, each) for each in names):
            yield from names
        else:
            draft.error(node, "only GPUs and CDI devices can be reserved", removal_hint("devices"))
    if (runtime := draft.node.get("runtime")) and runtime.value != "nvidia":
        draft.findings.no_effect("runtime", runtime.location)
    elif runtime and not (requests or gpus):
        visible = str(draft.node.value_at("environment", "NVIDIA_VISIBLE_DEVICES") or "all").split(",")
        names = [_NVIDIA + each.strip() for each in visible if each not in ("none", "void")]
        yield from (each for each in names if re.fullmatch(CDI_NAME_PATTERN, each))


def _outermost(draft: Draft, key: str) -> Draft:
    """Return the service whose namespace this one has in the end."""
    seen = [draft]
    while (owner := seen[-1].namespaces.get(key)) is not None and owner not in seen:
        seen.append(owner)
    return seen[-1]


def _has_host_network(draft: Draft) -> bool:
    return uses_host_network(draft) and not requires_lan(draft) and not any(draft.setting(each) for each in _ADDRESS_SETTINGS)


def _is_valid(draft: Draft, node: Node, *paths: str) -> bool:
    invalid = [
        each for each in paths if not (each.startswith("/") and each.isprintable() and len(each) < PERMISSION_LENGTH_MAX)
    ]
    if invalid:
        draft.error(node, f"{invalid[0][:80]!r} is not a valid path", "write an absolute path")
    return not invalid
