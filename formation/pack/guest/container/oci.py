"""The configuration of crun for one container, with Docker's defaults.

`crun.c` adds what only the guest knows: the user's ids, the cgroup and the namespaces. The command and its variables bypass
crun, so that no secret is in its files or messages. Source: OCI runtime specification 1.0, config.md and config-linux.md.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Mapping

import msgspec

from formation.core.errors import UsageError
from formation.core.linux.architecture import Architecture
from formation.core.model.workload.container import DEFAULT_CAPABILITIES, ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.units import MIB
from formation.pack.guest import VmGuestConfig, cpu_max
from formation.pack.guest.container.attached import SERIAL_MAJOR, serial_minor
from formation.pack.guest.container.host_access import HOST_MOUNTS, DeviceFile, DeviceRule, HostView, mount_name
from formation.pack.guest.container.seccomp import seccomp_filter

CAPABILITIES = (
    *("CHOWN", "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "KILL", "SETGID", "SETUID", "SETPCAP", "LINUX_IMMUTABLE"),
    *("NET_BIND_SERVICE", "NET_BROADCAST", "NET_ADMIN", "NET_RAW", "IPC_LOCK", "IPC_OWNER", "SYS_MODULE", "SYS_RAWIO"),
    *("SYS_CHROOT", "SYS_PTRACE", "SYS_PACCT", "SYS_ADMIN", "SYS_BOOT", "SYS_NICE", "SYS_RESOURCE", "SYS_TIME"),
    *("SYS_TTY_CONFIG", "MKNOD", "LEASE", "AUDIT_WRITE", "AUDIT_CONTROL", "SETFCAP", "MAC_OVERRIDE", "MAC_ADMIN", "SYSLOG"),
    *("WAKE_ALARM", "BLOCK_SUSPEND", "AUDIT_READ", "PERFMON", "BPF", "CHECKPOINT_RESTORE"),
)
"""In the order of Linux's numbers for them."""
_ALL = "ALL"
_MASKED_PATHS = ("/proc/acpi", "/proc/kcore", "/proc/keys", "/proc/timer_list", "/sys/firmware")
# The rest of Docker's list. A guest has nothing to hide there.
_MASKED_ON_HOST = (
    *("/proc/asound", "/proc/interrupts", "/proc/latency_stats", "/proc/timer_stats", "/proc/sched_debug", "/proc/scsi"),
    "/sys/devices/virtual/powercap",
)
_READ_ONLY_PATHS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
# As in container.h.
_ROOT, _OWN_DEV, _TOOLS = "/run/formation/newroot", "/run/formation/dev", "/run/formation/crun/tools"
# As in setup/modules.c.
_MODULES = "/run/formation/modules"
_DEVICES = {"tun": {"type": "c", "major": 10, "minor": 200}, "fuse": {"type": "c", "major": 10, "minor": 229}}
# The modules that scripts expect in `lsmod` or /proc before anything has used them, by the capability that such scripts have.
# The kernel never requests the two of iptables-legacy.
_PRELOADED = {"NET_ADMIN": "tun wireguard nf_conntrack ip_tables ip6_tables", "SYS_ADMIN": "fuse"}
_SHM = "/dev/shm"  # noqa: S108 - in the guest
_UNLIMITED = 2**64 - 1
# The kernel's fs.nr_open.
_OPEN_FILE_COUNT_MAX = 1024 * 1024


def oci_values(
    config: VmGuestConfig, options: GuestOptions, architecture: Architecture, host: HostView | None = None
) -> dict[str, bytes]:
    """Return the files that restrict a container, by name. Raises UsageError for an unknown capability."""
    container = options.container or ContainerOptions()
    capabilities = capabilities_of(container)
    if host is not None:
        capabilities = frozenset(name for name in capabilities if host.capability_mask >> CAPABILITIES.index(name) & 1)
    ports = {each.path: serial_minor(config.vm_id, each.source) for each in container.serial_devices}
    root = {"path": _ROOT, "readonly": options.is_root_read_only}
    own_mounts = [] if host is None else _host_mounts(host, config.hostname)
    mounts = _mounts(container, ports, own_mounts, has_all_devices=container.is_privileged and host is None)
    linux = _linux(container, ports, cpu_limit_millis=config.cpu_limit_millis, host=host)
    top: dict[str, object] = {"ociVersion": "1.0.2", "root": root, "mounts": mounts}
    values = {"capabilities": b"%x" % sum(1 << CAPABILITIES.index(name) for name in capabilities)}
    if container.has_seccomp and not container.is_privileged:
        values["seccomp"] = seccomp_filter(architecture, capabilities)
        top["annotations"] = {"run.oci.seccomp_bpf_data": base64.b64encode(values["seccomp"]).decode()}
    if not container.may_gain_privileges:
        values["no_new_privileges"] = b""
    if container.needs_modules and host is None:
        values["modules"] = " ".join(names for needed, names in _PRELOADED.items() if needed in capabilities).encode()
    return values | {
        "oci": _members(top),
        "oci_process": _members(_process(options, container, capabilities, host.hard_limits if host else {})),
        "oci_linux": _members(linux),
    }


def capabilities_of(container: ContainerOptions) -> frozenset[str]:
    """Return a container's capabilities, by Docker's rules. Raises UsageError for an unknown one."""
    added, dropped = frozenset(container.added_capabilities), frozenset(container.dropped_capabilities)
    if unknown := sorted((added | dropped) - {*CAPABILITIES, _ALL}):
        raise UsageError(f"{unknown[0]} is not a capability", hint="check cap_add and cap_drop against capabilities(7)")
    if container.is_privileged:
        return frozenset(CAPABILITIES)
    if _ALL in added:
        return frozenset(CAPABILITIES) - dropped
    return added if _ALL in dropped else (frozenset(DEFAULT_CAPABILITIES) - dropped) | added


def _process(
    options: GuestOptions, container: ContainerOptions, capabilities: Collection[str], ceilings: Mapping[str, int]
) -> dict[str, object]:
    names = [f"CAP_{name}" for name in sorted(capabilities)]
    limits = {"nproc": (-1, -1)} | {name: (soft, hard) for name, soft, hard in options.ulimits or ()}
    return {
        "args": ["/run/formation/init", "launch"],
        # crun would look it up otherwise.
        "env": ["HOME=/"],
        "cwd": "/",
        "capabilities": {"bounding": names, "effective": names, "permitted": names},
        "noNewPrivileges": not container.may_gain_privileges,
        "rlimits": [
            {"type": f"RLIMIT_{name.upper()}", "soft": _limit(name, soft, ceilings), "hard": _limit(name, hard, ceilings)}
            for name, (soft, hard) in limits.items()
        ],
    }


def _limit(name: str, value: int, ceilings: Mapping[str, int]) -> int:
    ceiling = min(_OPEN_FILE_COUNT_MAX if name == "nofile" else _UNLIMITED, ceilings.get(name, _UNLIMITED))
    return ceiling if value < 0 else min(value, ceiling)


def _linux(
    container: ContainerOptions, ports: Mapping[str, int], *, cpu_limit_millis: int, host: HostView | None
) -> dict[str, object]:
    limits = {}
    if container.memory_limit_mib:
        limits["memory.max"] = str(container.memory_limit_mib * MIB)
    if container.process_count_max:
        limits["pids.max"] = str(container.process_count_max)
    if cpu_limit_millis:
        limits["cpu.max"] = cpu_max(cpu_limit_millis)
    files = container.kernel_files.items()
    devices = [{"path": path, "fileMode": 0o666, **_DEVICES[name]} for path, name in files if name in _DEVICES]
    if host is not None:
        limits = {name: value for name, value in limits.items() if name.partition(".")[0] in host.controllers}
        devices = [] if "/dev" in host.mounts else list({each.path: _device(each) for each in host.devices}.values())
    if container.is_privileged:
        return {"resources": {"unified": limits}, "devices": devices}
    # crun adds the devices that every container may use. Some VPN clients create their own device file.
    own = _DEVICES.values() if host is None else [_DEVICES["tun"]]
    allowed = [{"allow": True, "access": "rwm", **device} for device in own if container.needs_modules]
    allowed += [] if host is None else map(_rule, (*host.rules, *(each.rule for each in host.devices)))
    allowed += [{"allow": True, "access": "rw", "type": "c", "major": SERIAL_MAJOR, "minor": each} for each in ports.values()]
    resources = {"unified": limits, "devices": [{"allow": False, "access": "rwm"}, *allowed]}
    masked = _MASKED_PATHS if host is None else (*_MASKED_PATHS, *_MASKED_ON_HOST)
    return {"resources": resources, "devices": devices, "maskedPaths": masked, "readonlyPaths": _READ_ONLY_PATHS}


def _rule(rule: DeviceRule) -> dict[str, object]:
    numbers = {name: number for name, number in (("major", rule.major), ("minor", rule.minor)) if number is not None}
    return {"allow": True, "access": rule.access, "type": rule.kind, **numbers}


def _device(file: DeviceFile) -> dict[str, object]:
    numbers = {"type": file.rule.kind, "major": file.rule.major, "minor": file.rule.minor}
    return {"path": file.path, **numbers, "fileMode": file.mode, "uid": file.uid, "gid": file.gid}


def _host_mounts(host: HostView, service: str) -> list[dict[str, object]]:
    """A mount that followed the host's later ones would get those writable, so the node restarts the container for them."""
    mounts = [_mount(path, "bind", f"{_OWN_DEV}/pts/ptmx", "bind") for path in host.silent_ports]
    for path, source in sorted(host.mounts.items()):
        # crun accepts the recursive options only for a directory.
        options = ("rro", "rnosuid") if path in host.directories else ("ro", "nosuid")
        bound = _mount(path, "bind", f"{HOST_MOUNTS}/{mount_name(service, path)}", "rbind", "rprivate", *options)
        mounts.append(_mount(path, "tmpfs", "tmpfs", "ro", "mode=755") if source is None else bound)
    return mounts


def _mounts(
    container: ContainerOptions, ports: Mapping[str, int], of_host: list[dict[str, object]], *, has_all_devices: bool
) -> list[dict[str, object]]:
    inert = ("nosuid", "noexec", "nodev")
    # crun replaces the flags of what it binds.
    shm_flags = ("nosuid", "nodev") if "exec" in container.tmpfs_options.get(_SHM, "").split(",") else inert
    access = "rw" if container.is_privileged else "ro"
    devices = _mount("/dev", "tmpfs", "tmpfs", "nosuid", "mode=755", "size=65536k")
    host_dev = [each for each in of_host if each["destination"] == "/dev"]
    if host_dev or has_all_devices:
        devices = host_dev[0] if host_dev else _mount("/dev", "bind", "/dev", "bind")
    return [
        _mount("/proc", "proc", "proc", *inert),
        devices,
        _mount("/dev/pts", "bind", f"{_OWN_DEV}/pts", "bind", "nosuid", "noexec"),
        _mount(_SHM, "bind", f"{_OWN_DEV}/shm", "rbind", *shm_flags),
        # The host's /dev is read-only, and may lack the directory.
        *([] if host_dev else [_mount("/dev/mqueue", "mqueue", "mqueue", *inert)]),
        _mount("/sys", "sysfs", "sysfs", *inert, access),
        _mount("/sys/fs/cgroup", "cgroup", "cgroup", *inert, access),
        *(each for each in of_host if each["destination"] != "/dev"),
        _mount("/run/formation", "bind", _TOOLS, "rbind", "ro"),
        *(_mount(path, "bind", f"{_OWN_DEV}/serial-{minor}", "bind") for path, minor in ports.items()),
        *(_mount(path, "bind", _MODULES, "bind", "ro") for path, name in container.kernel_files.items() if name == "modules"),
    ]


def _mount(path: str, kind: str, source: str, *options: str) -> dict[str, object]:
    return {"destination": path, "type": kind, "source": source, "options": options}


def _members(value: Mapping[str, object]) -> bytes:
    """Encode a JSON object without its braces."""
    return msgspec.json.encode(value)[1:-1]
