"""Recognises the services that need TUN, WireGuard, netfilter or FUSE. These are the guest's own."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence

from formation.compose.history import History
from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.core.model.workload.container import MOUNT_COUNT_MAX
from formation.core.model.workload.host.access import HOST, LAN
from formation.core.model.workload.kernel_modules import KERNEL_FILES
from formation.core.model.workload.vpn import VPN_SYSCTL, is_known_vpn, needs_no_tunnel
from formation.releases import Capability

_CAPABILITY = re.compile(r"(CAP_)?(NET_ADMIN|SYS_ADMIN|SYS_MODULE|ALL)", re.IGNORECASE)
_NETWORK_CAPABILITY = re.compile(r"(CAP_)?(NET_ADMIN|ALL)", re.IGNORECASE)
_RULE_FOR_TUN_OR_FUSE = re.compile(r"[ac] (10|\*):(200|229|\*) [rwm]+")
# The UDP ports of WireGuard and OpenVPN.
_SERVER_PORTS = (51820, 1194)


def map_kernel_file(draft: Draft, node: Node, *, source: str, target: str) -> bool:
    """Handle a device or a mount that the guest's kernel provides, and return whether this is one."""
    source, target = posixpath.normpath(source), posixpath.normpath(posixpath.join("/", target))
    if source == "/dev/net":
        source, target = f"{source}/tun", posixpath.join(target, "tun")
    if source not in KERNEL_FILES:
        return False
    if len(draft.kernel_files) < MOUNT_COUNT_MAX:
        draft.kernel_files[target] = KERNEL_FILES[source]
    else:
        draft.error(node, f"it has more than {MOUNT_COUNT_MAX} paths for {source} and the like", "remove some")
    return True


def map_modules(draft: Draft, *, older_nodes: Sequence[str]) -> None:
    """Decide whether a service gets the optional modules. Its devices and mounts must have been mapped."""
    has_rule = False
    for rule in draft.at("device_cgroup_rules").elements:
        if _RULE_FOR_TUN_OR_FUSE.fullmatch(rule.value):
            has_rule = True
        elif not draft.is_on_host:
            draft.findings.no_effect("device_cgroup_rules", rule.location)
    has_capability = any(_CAPABILITY.fullmatch(node.value) for node in draft.at("cap_add").elements)
    if not (has_rule or has_capability or draft.kernel_files or draft.node.value_at("privileged")):
        return
    if older_nodes:
        message = f"TUN, WireGuard, netfilter and FUSE need version {Capability.APP_VMS.since}, which {older_nodes[0]} lacks"
        report = draft.error if draft.kernel_files else draft.warn
        report(draft.node, message, "upgrade it; formation node list shows the versions")
        return
    draft.needs_modules = True
    _request_lan(draft)
    _report_propagation(draft)
    for path, name in () if draft.grouping.is_container else draft.kernel_files.items():
        if KERNEL_FILES.get(path) != name:
            draft.warn(draft.node, f"{path} is not created: in a VM of its own, the kernel's files have their usual paths")


def mark_vpn(draft: Draft, history: History) -> None:
    """Take a new service with the TUN device for a VPN. One that has run unmarked may be none, and others may rely on that."""
    if "tun" in draft.kernel_files.values() and _is_undecided(draft) and draft.name not in history.unmarked_services:
        draft.guest["sysctls"] = draft.guest["sysctls"] | {VPN_SYSCTL: "1"}


def check_vpn(draft: Draft) -> None:
    """Warn if a service is behind one that may be a VPN, but is not known as one."""
    if (owner := draft.namespaces.get("network_mode")) is not None and _is_undecided(owner):
        message = f"{owner.name} is not known as a VPN, so until its tunnel has worked once, the internet is reached without it"
        draft.warn(draft.at("network_mode"), message, f"add `{VPN_SYSCTL}=1` to its sysctls if it is a VPN, or else `=0`")


def _is_undecided(draft: Draft) -> bool:
    """Whether a service could be a VPN, and nothing says whether it is one. The LAN must have been mapped."""
    if not (draft.needs_modules and draft.grouping.is_container) or draft.lan is not None or draft.host.shares_network:
        return False
    sysctls = draft.guest["sysctls"]
    if "network_mode" in draft.namespaces or VPN_SYSCTL in sysctls:
        return False
    may_change_network = any(_NETWORK_CAPABILITY.fullmatch(node.value) for node in draft.at("cap_add").elements)
    is_known = needs_no_tunnel(draft.image_name) or is_known_vpn(draft.image_name, sysctls)
    return bool(may_change_network or draft.node.value_at("privileged")) and not is_known


def _request_lan(draft: Draft) -> None:
    """A VPN server at home leads its peers to the LAN and to the apps on its host, which none of its settings has to name."""
    if any(port.transport == "udp" and port.guest_port in _SERVER_PORTS for port in draft.fields.get("publish", ())):
        node, origin = draft.at("ports"), "the peers of its VPN"
    elif draft.node.value_at("environment", "TS_ROUTES"):
        node, origin = draft.at("environment", "TS_ROUTES"), "the variable TS_ROUTES"
    else:
        return
    for permission in (LAN, HOST):
        draft.request_access(node, permission, origin)


def _report_propagation(draft: Draft) -> None:
    for mount in draft.at("volumes").elements:
        if mount.value_at("bind", "propagation") in ("shared", "rshared"):
            message = f"what it mounts below {mount.value_at('target')} is not visible to other services or to the host"
            draft.warn(mount, message, "let them use the storage directly, as over WebDAV", is_limitation=True)
