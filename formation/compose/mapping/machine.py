"""Maps the VM around a service: its devices, guest options, placement and protection."""

from __future__ import annotations

import math

from formation.compose.definition import Omission
from formation.compose.load.model import Node
from formation.compose.mapping.draft import REFERENCE_PREFIXES, Draft
from formation.compose.mapping.host_paths import is_gpu_device, is_guest_device, is_video_accelerator
from formation.compose.mapping.kernel import map_kernel_file
from formation.compose.mapping.key_check import EXTENSION, removal_hint
from formation.compose.mapping.storage.serial import is_serial_entry
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.host.access import HOST_GATEWAY
from formation.core.spec import FAILOVER_S_DEFAULT, WhenCutOff
from formation.core.spec.merged_settings import COPY_FIELDS
from formation.core.units import MIB

_RESOURCES = ("deploy", "resources")


def map_devices(draft: Draft) -> None:
    """Request GPUs, and refuse the host's other devices."""
    if draft.is_on_host:
        return
    requests: list[Node] = [node for node in (draft.node.get("gpus"),) if node and node.value]
    if runtime := draft.node.get("runtime"):
        if runtime.value == "nvidia":
            requests.append(runtime)
        else:
            draft.findings.no_effect("runtime", runtime.location)
    for node in draft.at(*_RESOURCES, "reservations", "devices").elements:
        if "gpu" in node.value_at("capabilities", default=()) or node.value_at("driver") == "nvidia":
            requests.append(node)
        else:
            draft.error(node, "of the host's devices, only GPUs can be reserved", removal_hint("devices"))
    accelerators = []
    for node in draft.at("devices").elements:
        source = node.value_at("source", default="")
        if is_serial_entry(node) or map_kernel_file(draft, node, source=source, target=node.value_at("target") or source):
            continue
        if not source:
            draft.error(node, "one of its devices has no path on the host", "set the variable in it, or write the path")
        elif is_gpu_device(source):
            requests.append(node)
        elif is_video_accelerator(source):
            accelerators.append(node)
        elif is_guest_device(source) and node.value_at("target", default=source) == source:
            draft.findings.no_effect(f"the device {source}", node.location)
        else:
            draft.refuse(node, f"the device {source} is not available in a VM", Omission(draft.name, "without", source))
    for node in accelerators if "gpus" not in draft.settings else ():
        omission = Omission(draft.name, "without", node.value_at("source"))
        draft.omit(node, f"a VM has no {omission.name}, so it runs without hardware acceleration for video", omission)
    if "gpus" in draft.settings:
        draft.fields["gpus"] = draft.setting("gpus")
        if requests and draft.fields["gpus"]:
            draft.warn(requests[0], "its image must contain the GPU's kernel driver, because a VM does not use the host's")
    elif requests:
        draft.refuse(
            requests[0],
            "it asks for a GPU of the host, but a VM gets a whole GPU of a given model",
            Omission(draft.name, "gpus", "a GPU"),
            alternative=f"name the model with `{EXTENSION}: {{gpus: RTX5090}}`",
        )


def map_isolation(draft: Draft) -> None:
    """Report the keys that reach out of a container."""
    for key in ("pid", "ipc"):
        node = draft.node.get(key)
        if (
            node is None
            or not node.value
            or node.value.startswith(REFERENCE_PREFIXES)
            or (key == "pid" and draft.host.shares_pids)
        ):
            continue
        if ":" in node.value or (key, node.value) == ("pid", "host"):
            why = "" if draft.is_on_host else ": each VM has its own kernel"
            draft.refuse(node, f"{key}: {node.value} is not supported{why}", Omission(draft.name, "without", key))
        elif node.value == "host":
            draft.warn(node, "ipc: host has no effect: the service shares memory with no process outside its app")
        elif not (draft.grouping.is_container and node.value in ("shareable", "private")):
            draft.findings.no_effect(key, node.location)


def map_guest(draft: Draft) -> None:
    """Set the options of the guest that have a key of their own."""
    value = draft.node.value_at
    hosts, owner = [], draft.namespaces.get("network_mode")
    # The host has no interface with the gateway's address.
    gateway = "127.0.0.1" if draft.host.shares_network else str(HOST_GATEWAY)
    for name, node in draft.at("extra_hosts").entries.items() if draft.node.get("extra_hosts") else ():
        hosts += [(name, gateway if address == "host-gateway" else address) for address in node.plain()]
    draft.guest |= {
        "hostname": owner.node.value_at("hostname", default=owner.vm_name) if owner else value("hostname", default=""),
        "extra_hosts": tuple(hosts),
        "sysctls": value("sysctls", default={}),
        "shm_size_mib": math.ceil(value("shm_size", default=0) / MIB),
        "groups": tuple(dict.fromkeys(filter(None, value("group_add", default=())))),
        "is_root_read_only": value("read_only", default=False),
        "has_init": value("init", default=False),
    }
    if limits := value("ulimits", default={}):
        draft.guest["ulimits"] = tuple((name, each["soft"], each["hard"]) for name, each in sorted(limits.items()))


def map_placement(draft: Draft) -> None:
    """Set where the VM may run, and what protects its data. The mounts must have been mapped."""
    draft.fields |= {name: draft.setting(name) for name in ("require", "only_on", "apart", "spread") if name in draft.settings}
    if node := draft.node.get("deploy", "placement", "max_replicas_per_node"):
        if node.value == 1:
            draft.fields.setdefault("apart", draft.vm_name)
        else:
            draft.findings.no_effect("deploy.placement.max_replicas_per_node", node.location)

    policy = {field: draft.setting(name) for name, field in COPY_FIELDS.items() if name in draft.settings}
    is_asked = any(draft.own_setting(name) is not None for name in COPY_FIELDS)
    # The top level's policy is for data. A root disk is replaced by each release.
    if policy and (is_asked or draft.fields.get("volumes") or policy.get("count") == 0):
        draft.fields["copies"] = CopyPolicy(**policy)

    has_data = draft.fields.get("volumes") or draft.fields.get("shares")
    failover_s = draft.setting("failover", 0 if has_data else FAILOVER_S_DEFAULT)
    if has_data or "failover" in draft.settings:
        draft.fields["failover_s"] = failover_s
    if failover_s and "when_cut_off" in draft.settings:
        draft.fields["when_cut_off"] = WhenCutOff(draft.setting("when_cut_off"))
    elif draft.own_setting("when_cut_off") == WhenCutOff.STOP:
        draft.error(draft.settings["when_cut_off"].node, "when_cut_off: stop needs failover, which is off", "add failover: 2m")
    if failover_s and draft.fields.get("volumes") and policy.get("count") == 0:
        draft.warn(draft.settings["failover"].node, "with copies: 0, a failover may start it without its data", "set copies: 1")
