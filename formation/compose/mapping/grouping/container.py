"""Maps the keys that only a container can honour, and reports them for a service with its own VM."""

from __future__ import annotations

import re

from msgspec.structs import replace

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.grouping.references import NAMESPACE_FIELDS
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.keys import HOOK_KEYS
from formation.compose.mapping.size import memory_limit_mib
from formation.compose.mapping.storage.docker_api import map_docker_sockets
from formation.core.model.workload.container import CAPABILITY_COUNT_MAX, MOUNT_COUNT_MAX, ContainerOptions, Hook

_PRIVILEGE_KEYS = ("cap_add", "cap_drop", "privileged", "security_opt")
_PIDS_KEYS = ("deploy", "resources", "limits", "pids")
# PID_MAX_LIMIT of Linux.
_PROCESS_COUNT_MAX = 4 * 1024 * 1024
_CAPABILITY = re.compile(r"[A-Z_]{1,32}")
_TMPFS_OPTION = re.compile(
    r"r[ow]|(no)?(exec|suid|dev|atime|diratime)|(rel|strict)atime|mode=[0-7]{1,5}|[ug]id=[0-9]{1,9}|size=[0-9]{1,3}%"
    r"|nr_(inodes|blocks)=[0-9]{1,9}[kmg]?"
)
_NO_TERMINAL = "the service has no terminal and no input, so a shell as its command ends at once"
_IGNORED_IN_VM = {
    "tty": _NO_TERMINAL,
    "stdin_open": _NO_TERMINAL,
}
_HINT = f"it applies in the app VM: `{EXTENSION}: {{vm: shared}}`"
# None of these opens another container's files or memory. A Compose file gives a sorted list, and therefore never this one.
_FORMER_CAPABILITIES = ("NET_ADMIN", "IPC_LOCK", "SYS_NICE", "SYS_RESOURCE")


def with_former_rights(options: ContainerOptions) -> ContainerOptions:
    """Add the capabilities on which a service may have relied as root in a VM of its own."""
    return replace(options, added_capabilities=_FORMER_CAPABILITIES)


def map_container(draft: Draft, *, was_vm: bool) -> ContainerOptions | None:
    """Return a container's options, and set its hooks. It keeps some rights of a former VM until its file states any."""
    if (node := draft.node.get("cap_add")) and not (draft.grouping.is_container or draft.needs_modules):
        draft.findings.no_effect("cap_add", node.location)
    docker_sockets = map_docker_sockets(draft)
    if not draft.grouping.is_container:
        _report_unused(draft)
        return None
    value = draft.node.value_at
    draft.private |= {key: tuple(map(_hook, draft.at(key).elements)) for key in HOOK_KEYS if value(key)}
    options = ContainerOptions(
        memory_limit_mib=memory_limit_mib(draft),
        process_count_max=min(max(0, value(*_PIDS_KEYS) or value("pids_limit", default=0)), _PROCESS_COUNT_MAX),
        needs_modules=draft.needs_modules,
        kernel_files=draft.kernel_files,
        lan=draft.lan,
        has_terminal=value("tty", default=False),
        has_open_input=value("stdin_open", default=False),
        tmpfs_options={path: text for path in draft.tmpfs_options if (text := _tmpfs_options(draft, path))},
        relayed_ports=tuple(draft.relayed_ports),
        docker_sockets=docker_sockets[:MOUNT_COUNT_MAX],
        nas_mounts=tuple(draft.nas_mounts),
        serial_devices=tuple(draft.serial_devices),
        unfilled_paths=tuple(draft.unfilled_paths)[:MOUNT_COUNT_MAX],
    )
    options = replace(options, **{NAMESPACE_FIELDS[key]: other.vm_name for key, other in draft.namespaces.items()})
    if was_vm and not draft.is_on_host and not any(draft.node.get(key) for key in _PRIVILEGE_KEYS):
        return with_former_rights(options)
    return _with_privileges(draft, options)


def _with_privileges(draft: Draft, options: ContainerOptions) -> ContainerOptions:
    for node in draft.at("security_opt").elements:
        match re.split("[:=]", node.value.lower(), maxsplit=1):
            case ["no-new-privileges", *value]:
                options = replace(options, may_gain_privileges=value in (["false"], ["0"]))
            case ["seccomp", profile]:
                options = replace(options, has_seccomp=profile == "builtin")
                if profile not in ("unconfined", "builtin"):
                    draft.warn(node, "its seccomp profile is not read, so its system calls are not filtered")
            case [name, *_]:
                draft.findings.no_effect(f"the security_opt {name[:40]}", node.location)
    if draft.node.value_at("privileged"):
        if not draft.is_on_host:
            draft.warn(draft.at("privileged"), "privileged applies only within the app VM, which has no device of the host")
        return replace(options, is_privileged=True)
    return replace(
        options, added_capabilities=_capabilities(draft, "cap_add"), dropped_capabilities=_capabilities(draft, "cap_drop")
    )


def _capabilities(draft: Draft, key: str) -> tuple[str, ...]:
    names = set()
    for node in draft.at(key).elements:
        if _CAPABILITY.fullmatch(name := node.value.upper().removeprefix("CAP_")):
            names.add(name)
        else:
            draft.warn(node, f"{key}: {node.value[:40]!r} is not a capability", "write a name such as NET_RAW")
    return tuple(sorted(names))[:CAPABILITY_COUNT_MAX]


def _tmpfs_options(draft: Draft, path: str) -> str:
    """Of two options that contradict each other, the later one counts."""
    usable = {}
    for option, node in draft.tmpfs_options[path].items():
        name = option.partition("=")[0]
        if _TMPFS_OPTION.fullmatch(option):
            usable[name.removeprefix("no")] = option
        else:
            draft.findings.no_effect(f"the tmpfs option {name}", node.location)
    return ",".join(usable.values())


def _hook(node: Node) -> Hook:
    return Hook(
        command=tuple(node.value_at("command", default=())),
        user=node.value_at("user", default=""),
        workdir=node.value_at("working_dir", default=""),
        env={name: text for name, text in node.value_at("environment", default={}).items() if text is not None},
        is_privileged=node.value_at("privileged", default=False),
    )


def _report_unused(draft: Draft) -> None:
    if draft.node.value_at("privileged"):
        draft.warn(draft.at("privileged"), "privileged applies only within its own VM, which has no device of the host")
    for key, effect in _IGNORED_IN_VM.items():
        if draft.node.value_at(key):
            draft.warn(draft.at(key), f"{key} has no effect: {effect}", _HINT)
    for mount in draft.unfilled_paths.values():
        draft.warn(mount, "volumes.volume.nocopy has no effect: a new volume is always filled from the image", _HINT)
    for keys in (("cap_drop",), ("security_opt",), ("pids_limit",), _PIDS_KEYS):
        if node := draft.node.get(*keys):
            draft.findings.no_effect(".".join(keys), node.location)
    for options in draft.tmpfs_options.values():
        for option in (each for each in options if each not in ("rw", "exec")):
            draft.findings.no_effect(f"the tmpfs option {option.partition('=')[0]}", options[option].location)
