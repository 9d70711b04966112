"""Checks whether this machine is fit to host a node.

A check is a function from `Host` to `Finding`, registered in `CHECKS` under its display name. Rules: (1) it leaves no trace and
needs no running node; (2) it may block, because it runs in its own thread, and is reported if it exceeds `CHECK_DEADLINE_S`;
(3) FAIL means that the node or its VMs cannot work, WARN that they are degraded; (4) `fix` gives a command or setting.

`node_checks` and `network_checks` have the checks that need a running node.
"""

from __future__ import annotations

import os
import platform
import shutil
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

import trio

from formation import __version__
from formation.api.host import ShownFinding
from formation.core.config import SETTINGS
from formation.core.crypto.keys import read_key_file
from formation.core.errors import FormationError, HostError
from formation.core.files.config_text import versioned_line
from formation.core.linux import architecture, host_clock
from formation.core.linux.interfaces import TUN
from formation.core.linux.packages import find_program, install_hint
from formation.core.model.gpu import gpus_text
from formation.core.units import GIB, KIB, MIB, format_size
from formation.net import mesh
from formation.net.wireguard import userspace
from formation.node.identity import KEY_FILE_NAME
from formation.node.observability.pings import VM_GROUPS, allowed_groups
from formation.node.settings import MEMORY_RESERVE_MIB, NodeSettings
from formation.pack.builder.requirements import missing_build_packages
from formation.pack.builder.sandbox.check import check_sandbox
from formation.packaging import awake
from formation.packaging.boot import boot_problem
from formation.packaging.manager import has_systemd
from formation.vmm.devices.passthrough import examine_gpus
from formation.vmm.devices.shares import check_folder, why_not_shared
from formation.vmm.host.gpu import NOT_NAMED, count_models
from formation.vmm.hypervisor.detect import examine_hypervisor, unused_hypervisors
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.hypervisor.process.jail import UNCONFINED_TEXT, Kind, find_jail
from formation.vmm.sandbox.limits import find_groups

# Checks read files or run `--version`. The slowest is the KVM probe on the first start after a boot.
CHECK_DEADLINE_S = 10.0
# Warn below a VM's default disk size; fail below what the node's journal and images need.
DISK_FREE_WARN_BYTES = 5 * GIB
DISK_FREE_FAIL_BYTES = 512 * MIB
# The memory of the smallest guests.
MEMORY_FREE_WARN_BYTES = 256 * MIB

# The network of a `RUN --network` step.
_BUILD_NETWORK_PROGRAMS = ("slirp4netns", "ip")
_TUN_FIX = f"as root: modprobe tun && chmod 666 {TUN}; in a container, pass the device"
_KVM_FIXES = {
    architecture.AMD64: "enable virtualisation in the firmware, then run modprobe kvm_intel (or kvm_amd)",
    architecture.ARM64: "use a kernel with KVM, and firmware that starts it in EL2; dmesg | grep -i kvm shows the cause",
}
# What does not apply to a node that is configured to run no VMs, such as a witness.
_VM_HOST_CHECKS = frozenset({"kvm", "mke2fs", "confinement", "pings"})


class Mark(StrEnum):
    """The severity of a finding."""

    OK = "ok"
    SKIP = "skip"
    """Not tested."""
    NOTE = "note"
    """A limit of this setup, which may well be intended."""
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a check."""

    mark: Mark
    text: str
    fix: str = ""
    """How to fix the problem; empty if there is none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The input of a check."""

    settings: NodeSettings
    can: Capabilities
    """Capabilities of the hypervisor that the node uses or would use."""


def ok(text: str) -> Finding:
    """Return a passing finding."""
    return Finding(Mark.OK, text)


async def examine_host(settings: NodeSettings, can: Capabilities | None = None) -> list[ShownFinding]:
    """Run all checks and return their findings.

    Args:
      can: the running node's hypervisor capabilities, or None to detect them.
    """
    if can is None:
        can = await examine_hypervisor(
            settings.hypervisor,
            accelerator=settings.accelerator,
            architecture=settings.architecture,
            data_dir=settings.data_dir,
        )
    others = await unused_hypervisors(can)
    host = Host(settings=settings, can=can)
    found: dict[str, Finding] = {}

    async def run(name: str, check: Callable[[Host], Finding]) -> None:
        found[name] = Finding(
            Mark.WARN, f"the check timed out after {CHECK_DEADLINE_S:.0f} s", fix="check for an unresponsive disk or mount"
        )
        with trio.move_on_after(CHECK_DEADLINE_S):
            found[name] = await trio.to_thread.run_sync(_run_check, check, host, abandon_on_cancel=True)  # type: ignore[call-arg]

    async with trio.open_nursery() as nursery:
        for name, check in CHECKS.items():
            is_needed = settings.hypervisor != "none" or name not in _VM_HOST_CHECKS
            nursery.start_soon(run, name, check if is_needed else _not_needed)
    found |= {name: ok(f"not used: {why}") for name, why in others.items()}
    return [finding_json(name, found[name]) for name in (*list(CHECKS)[:1], *others, *list(CHECKS)[1:])]


def _run_check(check: Callable[[Host], Finding], host: Host) -> Finding:
    try:
        return check(host)
    except FormationError as exc:
        return Finding(Mark.FAIL, exc.message, fix=exc.hint)
    except OSError as exc:
        return Finding(Mark.WARN, f"the check failed: {exc}", fix="run formation doctor as the node's user")


def finding_json(name: str, finding: Finding) -> ShownFinding:
    """Convert a finding to its JSON form."""
    return {"name": name, "mark": finding.mark.value, "text": finding.text, "fix": finding.fix}


def _not_needed(_: Host) -> Finding:
    return ok("not needed: this node runs no VMs")


def _hypervisor(host: Host) -> Finding:
    can = host.can
    if can.name:
        return ok(f"{can.name} {can.version}: {can.why}")
    if host.settings.hypervisor == "none":
        return ok(f"none: {can.why}")
    return Finding(Mark.FAIL, f"this node cannot run VMs: {can.why}", fix=can.hint)


def _kvm(host: Host) -> Finding:
    if host.can.accelerator == "kvm":
        return ok("VMs use hardware virtualisation")
    if architecture.HOST is None or host.settings.architecture is not architecture.HOST:
        text = f"VMs are emulated, which is many times slower: they are {host.settings.architecture}, and this host is not"
        return Finding(Mark.WARN, text, fix="see the architecture check")
    device = Path("/dev/kvm")
    if not device.exists():
        fix = _KVM_FIXES[architecture.NATIVE]
        return Finding(Mark.WARN, f"VMs are emulated, which is many times slower: {device} does not exist", fix=fix)
    if not os.access(device, os.R_OK | os.W_OK):
        fix = "run usermod -aG kvm USER as root, then reboot, or log in again and start the node by hand"
        return Finding(Mark.WARN, f"VMs are emulated, which is many times slower: no permission to open {device}", fix=fix)
    why = host.can.why or "no hypervisor has tested KVM"
    return Finding(Mark.WARN, f"VMs are emulated, which is many times slower: {why}", fix="use a host that supports nested KVM")


def _architecture(host: Host) -> Finding:
    own, offered = architecture.HOST, host.settings.architecture
    if own is None:
        is_32_bit = sys.maxsize <= 2**32
        text = f"{'a 32-bit system' if is_32_bit else platform.machine()} cannot build images or confine VMs"
        fix = f"install a 64-bit system for {' or '.join(map(str, architecture.ARCHITECTURES))}"
        fix += "; a Raspberry Pi 3 or later can run the 64-bit Raspberry Pi OS" if is_32_bit else ""
        return Finding(Mark.WARN if host.settings.hypervisor == "none" else Mark.FAIL, text, fix=fix)
    if host.settings.hypervisor == "none":
        return ok(str(own))
    if offered is own:
        return ok(f"{own}; runs {own} VMs")
    fix = f"to run {own} VMs instead, remove the setting node.architecture"
    return Finding(Mark.NOTE, f"{own}; emulates {offered} VMs with {offered.qemu_program}", fix=fix)


def _service(host: Host) -> Finding:
    if not has_systemd():
        text = "this machine does not run systemd, so nothing that Formation knows of starts the node at boot"
        return Finding(Mark.NOTE, text, fix="have the container or the init system run formation node")
    try:
        problem = boot_problem(host.settings.data_dir)
    except HostError as exc:
        problem = f"cannot tell whether the node starts at boot: {exc.message}", "formation node install"
    if problem is None:
        return ok("systemd starts the node at boot")
    return Finding(Mark.WARN, problem[0], fix=problem[1])


def _suspend(host: Host) -> Finding:
    if not (has_systemd() and awake.may_suspend()):
        return ok("this machine does not suspend by itself")
    effect = "the machine may suspend when it is idle or its lid closes, which stops its apps and backups"
    if not host.settings.keeps_awake:
        line = versioned_line("keep_awake", "on", since=SETTINGS["node.keep_awake"].since)
        fix = f"set node.keep_awake with the line `{line}` below [node], and restart the node"
        return Finding(Mark.NOTE, effect, fix=fix)
    if awake.is_on_battery():
        return Finding(Mark.WARN, f"on battery, {effect}", fix="connect the charger")
    with suppress(HostError):
        if awake.is_kept_awake():
            return ok("the node keeps this machine awake")
    fix = "start the node; if it runs without root, have root run: systemctl mask sleep.target suspend.target"
    return Finding(Mark.WARN, f"no node holds a lock, so {effect}", fix=fix)


def _pings(_: Host) -> Finding:
    allowed = allowed_groups()
    if os.geteuid() == 0:
        may_ping = VM_GROUPS[0] in allowed and VM_GROUPS[-1] in allowed
    else:
        may_ping = any(group in allowed for group in (os.getegid(), *os.getgroups()))
    if may_ping:
        return ok("this host lets VMs send pings")
    fix = "as root: echo 'net.ipv4.ping_group_range = 0 2147483647' >/etc/sysctl.d/60-ping.conf && sysctl --system"
    return Finding(Mark.NOTE, "pings from VMs get no reply, because net.ipv4.ping_group_range excludes them", fix=fix)


def _mesh_port(host: Host) -> Finding:
    settings = host.settings
    if not settings.mesh:
        return ok("not needed with these settings")
    port = settings.mesh_port or mesh.stored_port(settings.data_dir / "net") or mesh.PORT
    usual = mesh.usual_ports(port)[0]
    if port in (settings.mesh_port, usual):
        return ok(f"UDP port {port}; if an app needs it, set another as node.mesh_port")
    text = f"the mesh uses UDP port {port}, because another program had {usual}"
    return Finding(Mark.NOTE, text, fix=f"in firewalls and routers, allow {port} in place of {usual}")


def _gpus(host: Host) -> Finding:
    gpus, missing = examine_gpus(host.settings.gpus, can=host.can)
    if missing:
        return Finding(
            Mark.WARN,
            f"node.gpus lists devices that this host does not have: {', '.join(missing)}",
            fix="lspci -nn lists the host's devices",
        )
    stays = [
        f"{gpu.model} at {gpu.address} cannot be passed through: {gpu.why_not}"
        for gpu in gpus
        if gpu.why_not not in ("", NOT_NAMED)
    ]
    if stays and host.settings.gpus:
        return Finding(Mark.WARN, "; ".join(stays), fix="see the requirements in docs/reference/devices.md")
    given = gpus_text(count_models(gpus))
    return ok("; ".join([f"offered to VMs: {given}" if given else "none offered to VMs", *stays]))


def _shares(host: Host) -> Finding:
    shares = host.settings.shares
    if not shares:
        return ok("none offered to VMs")
    settings = host.settings
    for share in shares:
        check_folder(share, private=(settings.data_dir, settings.cache_dir, settings.api_socket.parent))
    if why_not := why_not_shared(host.can):
        return Finding(
            Mark.WARN, f"node.shares has no effect: {why_not}", fix="see the requirements in docs/reference/devices.md"
        )
    return ok("; ".join(f"{share.name}: {share.path}{'' if share.is_read_only else ' (writable)'}" for share in shares))


def _backup_tools(_: Host) -> Finding:
    uses = {"restic": "backups of host folders", "rclone": "backups to S3 and SFTP"}
    if missing := [program for program in uses if find_program(program) is None]:
        text = "; ".join(f"{uses[program]} need {program}, which is not installed" for program in missing)
        return Finding(Mark.NOTE, text, fix=install_hint(*missing))
    return ok("restic and rclone are installed")


def _volume_mounts(_: Host) -> Finding:
    if find_program("sshfs") is None:
        return Finding(Mark.NOTE, "formation volume mount needs sshfs, which is not installed", fix=install_hint("sshfs"))
    return ok("sshfs is installed")


def _versions(_: Host) -> Finding:
    return ok(f"Formation {__version__}, Python {platform.python_version()}, {platform.system()} {platform.release()}")


def _mke2fs(_: Host) -> Finding:
    if find_program("mke2fs"):
        return ok("installed; formats VM disks")
    return Finding(Mark.FAIL, "cannot create VM disks: mke2fs is not installed", fix=install_hint("mke2fs"))


def _builds(host: Host) -> Finding:
    if architecture.HOST is None:
        return Finding(Mark.SKIP, "not tested: the architecture is not supported")
    problems: list[tuple[str, str]] = []
    missing = [*missing_build_packages(), *(name for name in _BUILD_NETWORK_PROGRAMS if find_program(name) is None)]
    if missing:
        problems.append((f"{', '.join(missing)} {'is' if len(missing) == 1 else 'are'} not installed", install_hint(*missing)))
    if not _can_open_tun():
        problems.append((f"RUN --network cannot open {TUN}", _TUN_FIX))
    if "uidmap" not in missing:
        data_dir = host.settings.data_dir
        try:
            check_sandbox(data_dir if os.access(data_dir, os.W_OK) else None)
        except FormationError as exc:
            problems.append((exc.message, exc.hint))
    warning = _warn_of("some or all images cannot be built", problems)
    if warning is not None and host.settings.hypervisor == "none":
        return ok(f"not needed on a witness; {warning.text}")
    return warning or ok("the tools are installed, and a test step ran")


def _mesh_tools(host: Host) -> Finding:
    if not host.settings.mesh or (host.settings.hypervisor == "none" and not host.settings.ingress.is_on):
        return ok("not needed with these settings")
    problems = [] if find_program("nft") else [("nft is not installed", install_hint("nft"))]
    if not _can_open_tun():
        problems.append((f"cannot open {TUN}", _TUN_FIX))
    if (jail := find_jail()).kind is Kind.NONE:
        problems.append((jail.why, jail.fix))
    effect = "VMs cannot join the mesh" if problems else "the mesh connects only the VMs of this node"
    if not _kernel_has_wireguard():
        try:
            userspace.find_program()
        except FormationError as exc:
            problems.append((f"the kernel has no WireGuard, and {exc.message}", exc.hint))
    return _warn_of(effect, problems) or ok("nftables and WireGuard are available")


def _warn_of(effect: str, problems: list[tuple[str, str]]) -> Finding | None:
    """Combine (cause, fix) pairs in one warning; None if there are none."""
    if not problems:
        return None
    causes, fixes = zip(*problems, strict=True)
    return Finding(Mark.WARN, f"{effect}: {'; '.join(causes)}", fix="; ".join(fixes))


def _can_open_tun() -> bool:
    try:
        os.close(os.open(TUN, os.O_RDWR))
    except OSError:
        return False
    return True


def _kernel_has_wireguard() -> bool:
    """Whether the module is loaded or built in, or can be loaded on demand."""
    directory = Path("/lib/modules", platform.release(), "kernel/drivers/net/wireguard")
    return Path("/sys/module/wireguard").exists() or any(directory.glob("wireguard.ko*"))


def _disk(host: Host) -> Finding:
    settings = host.settings
    for name, path in (("data_dir", settings.data_dir), ("cache_dir", settings.cache_dir)):
        there = _nearest_existing(path)
        if not there.is_dir() or not os.access(there, os.W_OK | os.X_OK):
            fix = f"run the node as the directory's owner, or set node.{name} to another directory"
            return Finding(Mark.FAIL, f"cannot write to {path}: {there} is not a writable directory", fix=fix)
    directory = _nearest_existing(settings.data_dir)
    free = shutil.disk_usage(directory).free
    text = f"{format_size(free // MIB * MIB)} free for {host.settings.data_dir}"
    if free >= DISK_FREE_WARN_BYTES:
        return ok(text)
    fix = "free some space, or set node.data_dir to a directory on another disk"
    return Finding(Mark.FAIL if free < DISK_FREE_FAIL_BYTES else Mark.WARN, text, fix=fix)


def _nearest_existing(path: Path) -> Path:
    """The node's directories do not exist before its first start."""
    return next(place for place in (path, *path.parents) if os.path.exists(place))


def _memory(host: Host) -> Finding:
    lines = dict(line.split(":", 1) for line in Path("/proc/meminfo").read_text().splitlines())
    available = int(lines["MemAvailable"].split()[0]) * KIB
    text = f"{format_size(available // MIB * MIB)} available"
    reserve_bytes = 0 if host.settings.hypervisor == "none" else MEMORY_RESERVE_MIB * MIB
    if available >= reserve_bytes + MEMORY_FREE_WARN_BYTES:
        return ok(text)
    fix = "stop unneeded processes, or lower node.memory_mib"
    return Finding(Mark.WARN, f"{text}, of which the node itself needs up to {MEMORY_RESERVE_MIB // 1024}GiB", fix=fix)


def _keys(host: Host) -> Finding:
    path = host.settings.data_dir / KEY_FILE_NAME
    try:
        if not path.exists():
            return Finding(Mark.WARN, f"there is no node key at {path} yet", fix="formation init")
        read_key_file(path)
        settings, own = host.settings, [host.settings.data_dir / name for name in ("api.token", "api.pem", "dashboard.pem")]
        for secret in filter(None, (settings.network_key, settings.api_certificate, *own)):
            mode = stat.S_IMODE(secret.stat().st_mode) if secret.exists() else 0
            if mode & 0o077:
                return Finding(Mark.FAIL, f"other users can read {secret} (mode {mode:04o})", fix=f"chmod 600 {secret}")
    except PermissionError:
        return Finding(Mark.WARN, f"no permission to read {path}", fix="run formation doctor as the user that runs the node")
    except FormationError as exc:
        return Finding(Mark.FAIL, exc.message, fix=exc.hint)
    return ok("other users cannot read the node's keys")


def _confinement(_: Host) -> Finding:
    jail = find_jail()
    if jail.kind is Kind.NONE:
        mark, effect = (Mark.FAIL, "VMs cannot start") if jail.is_broken else (Mark.WARN, UNCONFINED_TEXT)
        return Finding(mark, f"{effect}: {jail.why}", fix=jail.fix)
    groups = find_groups()
    lacks = [
        text
        for is_there, text in (
            (jail.has_groups and not groups.why, "its memory and CPU use are not limited"),
            (jail.blocks_private_ranges, "it can reach this host's services and LAN"),
        )
        if not is_there
    ]
    text = f"each VM process is sandboxed ({jail.kind})"
    if not lacks:
        return ok(text)
    fix = "run the node as root with cgroup v2 (systemd.unified_cgroup_hierarchy=1 on the kernel command line)"
    if os.geteuid():
        fix = f"give the node's user a systemd session (loginctl enable-linger), or {fix}"
    if groups.fix:
        fix = groups.fix if jail.blocks_private_ranges else f"{groups.fix}; {fix}"
    why = "; ".join(filter(None, (groups.why, jail.why)))
    return Finding(Mark.WARN, f"{text}, but {', and '.join(lacks)}{': ' if why else ''}{why}", fix=fix)


def _clock(_: Host) -> Finding:
    is_synchronised = host_clock.is_synchronised()
    if is_synchronised is None:
        return Finding(Mark.SKIP, "not tested: this process may not read the clock's state")
    if is_synchronised and host_clock.keeps_time():
        return ok("the system clock is synchronised")
    at_boot = (
        ""
        if host_clock.keeps_time()
        else (
            "; no hardware clock keeps the time while the machine is off, so at boot the node's service waits up to "
            f"{host_clock.BOOT_WAIT_S:.0f} s for a time server"
        )
    )
    if is_synchronised:
        fix = "to have the time without a network, add a real-time clock or its battery"
        return Finding(Mark.NOTE, f"the system clock is synchronised{at_boot}", fix=fix)
    text = f"the system clock is not synchronised, and an error of half a second delays writes and leases{at_boot}"
    return Finding(Mark.WARN, text, fix=f"timedatectl set-ntp true, or {install_hint('chronyd')}")


CHECKS: dict[str, Callable[[Host], Finding]] = {
    "hypervisor": _hypervisor,
    "architecture": _architecture,
    "kvm": _kvm,
    "service": _service,
    "mke2fs": _mke2fs,
    "builds": _builds,
    "mesh tools": _mesh_tools,
    "disk": _disk,
    "memory": _memory,
    "keys": _keys,
    "confinement": _confinement,
    "gpus": _gpus,
    "shares": _shares,
    "backup tools": _backup_tools,
    "volume mount": _volume_mounts,
    "mesh port": _mesh_port,
    "pings": _pings,
    "suspend": _suspend,
    "clock": _clock,
    "versions": _versions,
}
