"""Maps what a service needs of its host, for an app that runs on that host's kernel."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator

from msgspec.structs import replace

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.host_paths import is_gpu_device, is_guest_device
from formation.compose.mapping.kernel import map_kernel_file
from formation.compose.mapping.key_check import removal_hint
from formation.compose.mapping.keys import HOOK_KEYS
from formation.compose.mapping.known_images import needs_many_mappings
from formation.compose.mapping.network.lan_options import requires_lan
from formation.compose.mapping.network.lans import uses_host_network
from formation.compose.mapping.storage.host_system import add_host_device
from formation.compose.mapping.storage.mount import normalised
from formation.compose.mapping.storage.serial import is_serial_entry
from formation.core.model.guest_path import is_at_or_below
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
    PRIVILEGED,
    READ_PREFIX,
    UNCONFINED,
    is_device,
)
from formation.core.model.workload.host.on_host import NEED_COUNT_MAX
from formation.core.model.workload.host_rights import host_permissions, need_permissions

_NVIDIA = "nvidia.com/gpu="
# The start of a device's CDI name, by the driver of its reservation.
_CDI_PREFIXES = {"": _NVIDIA, "nvidia": _NVIDIA, "amd": "amd.com/gpu=", "cdi": ""}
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
# As in pack/guest/on_host/kernel.c: the settings of the IPC and UTS namespaces.
_OWN_SYSCTL = re.compile(r"fs\.mqueue\..*|kernel\.((host|domain)name|msg(max|mnb|mni)|sem|shm(all|max|mni|_rmid_forced))")


def map_host_needs(draft: Draft) -> None:
    """Map a service's devices and namespaces. Its mounts must have been mapped."""
    for node in draft.at("devices").elements:
        _map_device(draft, node)
    names = list(_reserved_devices(draft))
    draft.host = replace(
        draft.host,
        cdi_devices=tuple(dict.fromkeys((*draft.host.cdi_devices, *names))),
        device_rules=tuple(dict.fromkeys(_device_rules(draft))),
        shares_pids=draft.namespaces.get("pid", draft).node.value_at("pid") == "host",
        shares_network=_has_host_network(draft.namespaces.get("network_mode", draft)),
    )
    needs = draft.host
    if max(map(len, (needs.devices, needs.mounts, needs.device_rules, needs.cdi_devices))) > NEED_COUNT_MAX:
        draft.error(draft.node, f"it has more than {NEED_COUNT_MAX} devices or system paths", "name their directory instead")
    _report_hidden_mounts(draft)
    _report_withheld_rights(draft)
    _report_needed_settings(draft)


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
    if "gpus" in draft.settings and is_gpu_device(source):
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


def _device_rules(draft: Draft) -> Iterator[str]:
    for node in draft.at("device_cgroup_rules").elements:
        if re.fullmatch(DEVICE_RULE_PATTERN, rule := " ".join(node.value.split())):
            yield rule
        else:
            draft.error(node, f"{rule[:80]!r} is not a device rule", "write it like `c 189:* rmw`")


def _reserved_devices(draft: Draft) -> Iterator[str]:
    """Yield the CDI names of the GPUs that other keys than `devices` ask for."""
    if "gpus" in draft.settings:
        return
    gpus = draft.node.get("gpus")
    requests = [*draft.at("deploy", "resources", "reservations", "devices").elements, *(gpus.elements if gpus else ())]
    if gpus and gpus.value and not gpus.elements:
        yield f"{_NVIDIA}all"
    for node in requests:
        yield from _reservation_names(draft, node)
    if (runtime := draft.node.get("runtime")) and runtime.value != "nvidia":
        draft.findings.no_effect("runtime", runtime.location)
    elif runtime and not (requests or gpus):
        visible = str(draft.node.value_at("environment", "NVIDIA_VISIBLE_DEVICES") or "all").split(",")
        names = [_NVIDIA + each.strip() for each in visible if each not in ("none", "void")]
        yield from (each for each in names if re.fullmatch(CDI_NAME_PATTERN, each))


def _reservation_names(draft: Draft, node: Node) -> list[str]:
    driver, ids = node.value_at("driver") or "", node.value_at("device_ids", default=())
    count = str(node.value_at("count", default="all"))
    if driver not in _CDI_PREFIXES or not (driver or "gpu" in node.value_at("capabilities", default=("gpu",))):
        draft.error(node, "only NVIDIA's and AMD's GPUs and CDI devices can be reserved", removal_hint("devices"))
        return []
    numbers = range(min(int(count), NEED_COUNT_MAX)) if count.isdecimal() else ("all",)
    names = [f"{_CDI_PREFIXES[driver]}{each}" for each in ids or numbers]
    if not all(re.fullmatch(CDI_NAME_PATTERN, each) for each in names):
        draft.error(node, "its device_ids are missing or invalid", f"write a GPU's number, or for cdi a name like {_NVIDIA}0")
        return []
    return names


def _report_hidden_mounts(draft: Draft) -> None:
    """The runtime mounts the host's system paths last."""
    outer = {each.path: each.source for each in draft.host.mounts[:NEED_COUNT_MAX] if not is_device(each.path)}
    for node in draft.at("volumes").elements:
        target = normalised(node.value_at("target", default=""))
        for path, source in outer.items() if target not in outer else ():
            is_same = normalised(node.value_at("source") or "") == posixpath.join(source, target.removeprefix(f"{path}/"))
            if is_at_or_below(target, path) and not is_same:
                message = f"the host's {source} hides its mount at {target}"
                draft.warn(node, message, f"move that mount out of {path}", is_limitation=True)


def _report_withheld_rights(draft: Draft) -> None:
    """Report what a service may do to a VM's kernel, but not to the host's."""
    for name in draft.node.value_at("sysctls", default={}):
        if not (_OWN_SYSCTL.fullmatch(name) or (name.startswith("net.") and not draft.host.shares_network)):
            message = f"the sysctl {name[:80]} is not set, because it would change the whole host"
            draft.warn(draft.at("sysctls", name), message, "set it in the host's /etc/sysctl.d", is_limitation=True)
    for hook in (each for key in HOOK_KEYS for each in draft.at(key).elements):
        if hook.value_at("privileged") and not draft.node.value_at("privileged"):
            message = "on the host, a privileged hook has only the rights of its service"
            draft.warn(hook, message, "give the service what the hook needs with cap_add", is_limitation=True)


def _report_needed_settings(draft: Draft) -> None:
    """A guest has the kernel settings that images ask for, but the host's are its operator's."""
    if needs_many_mappings(draft.image_name) and not draft.node.get("sysctls", "vm.max_map_count"):
        message = "on the host, it may refuse to start if that machine's vm.max_map_count is below 262144, as on Debian 12"
        draft.warn(draft.at("image"), message, "set vm.max_map_count=1048576 in the host's /etc/sysctl.d")


def _has_host_network(draft: Draft) -> bool:
    return uses_host_network(draft) and not requires_lan(draft) and not any(draft.setting(each) for each in _ADDRESS_SETTINGS)
