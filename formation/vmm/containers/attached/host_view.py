"""Looks up a container's devices and system paths on this host. All functions block."""

from __future__ import annotations

import os
import posixpath
import resource
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from formation.core.codec import sha256
from formation.core.errors import UnavailableError
from formation.core.files.mounts import read_mounts
from formation.core.model.workload.guest import ULIMIT_NAMES
from formation.core.model.workload.host.on_host import HostDevice, OnHost
from formation.pack.guest.container.host_access import DeviceFile, DeviceRule, HostView
from formation.vmm.containers.attached.cdi import find_edits

# A desktop has about 250 device files.
DEVICE_FILE_COUNT_MAX = 2048
# A file that blocks advertisements has far more.
HOST_LINE_COUNT_MAX = 1000
_PSEUDO_TERMINAL_MAJOR, _USB_MAJOR = 136, 189
_CAP_SYS_RESOURCE = 1 << 24
_USB_DIRECTORY = "/dev/bus/usb"
# Every container has its own.
_OWN_DEVICES = ("pts", "shm", "mqueue", "ptmx", "console", "stdin", "stdout", "stderr")
_CONTROLLER_FILES = ("/sys/fs/cgroup/cgroup.controllers", "/sys/fs/cgroup/unified/cgroup.controllers")


def find_view(needs: OnHost, *, is_privileged: bool) -> HostView:
    """Return what a container gets now. Raises `UnavailableError`, whose message continues `waiting for`."""
    view = HostView(controllers=frozenset(b"".join(map(_read, _CONTROLLER_FILES)).decode().split()))
    # A change during this call must count as one after it.
    view.identity = find_identity(needs)
    if is_privileged:
        files = (each for each in _devices_below(Path("/dev")) if not each[0].is_symlink())
        view.devices += (_device_file(str(path), status, "rwm") for path, status in files)
    for device in needs.devices:
        _add_device(view, device)
    for name in needs.cdi_devices:
        edits = find_edits(name)
        for device in edits.devices:
            _add_device(view, device)
        view.mounts |= edits.mounts
        view.env |= edits.env
        view.groups += edits.groups
        view.library_directories += edits.library_directories
    view.mounts |= {each.path: Path(each.source) if os.path.exists(each.source) else None for each in needs.mounts}
    view.directories = frozenset(path for path, source in view.mounts.items() if source and os.path.isdir(source))
    view.rules += map(_parse_rule, needs.device_rules)
    if needs.shares_network:
        view.resolver = _read("/etc/resolv.conf")
        lines = (each.partition("#")[0].split() for each in _read("/etc/hosts").decode(errors="replace").splitlines())
        view.hosts = tuple(
            islice((" ".join(words) for words in lines if words and "".join(words).isprintable()), HOST_LINE_COUNT_MAX)
        )
    view.capability_mask = int(_read("/proc/self/status").partition(b"CapBnd:")[2].split()[0], 16)
    if not view.capability_mask & _CAP_SYS_RESOURCE:
        limits = {name: resource.getrlimit(number)[1] for number, name in enumerate(ULIMIT_NAMES)}
        view.hard_limits = {name: limit for name, limit in limits.items() if limit >= 0}
    view.hostname = os.uname().nodename
    return view


def find_identity(needs: OnHost) -> str:
    """Return `HostView.identity`."""
    parts: list[object] = []
    for device in needs.devices:
        with suppress(UnavailableError):
            parts.append(_add_device(HostView(), device))
    sources = [os.path.realpath(each.source) for each in needs.mounts]
    disks = (mount for mount in (read_mounts() if sources else ()) if mount.is_lasting_disk)
    parts += ((str(disk.point), disk.device) for disk in disks if any(map(disk.point.is_relative_to, sources)))
    return sha256(ascii(parts).encode()).hex()[:16]


def _add_device(view: HostView, device: HostDevice) -> object:
    """Return a value that changes when the device is plugged in again."""
    source = Path(os.path.realpath(device.source))
    try:
        status = source.stat()
    except OSError as exc:
        if device.is_optional:
            return None
        raise UnavailableError(f"the device {device.source}, which is not plugged in") from exc
    if stat.S_ISDIR(status.st_mode) and source.is_relative_to(_USB_DIRECTORY):
        # Some devices, such as a Coral, come back with another number once a program has loaded their firmware.
        view.mounts[device.path] = source
        view.rules.append(DeviceRule(kind="c", major=_USB_MAJOR, minor=None, access=device.access))
        return None
    if stat.S_ISDIR(status.st_mode):
        found = list(_devices_below(source))
        if not (found or device.is_optional):
            raise UnavailableError(f"a device in {device.source}, which has none")
        view.devices += (
            _device_file(posixpath.join(device.path, path.relative_to(source)), each, device.access) for path, each in found
        )
        return [(each.st_rdev, each.st_ino) for _, each in found]
    if not _is_device(status):
        raise UnavailableError(f"the device {device.source}, which is not a device file")
    if _is_pseudo_terminal(status):
        # It works only on its own file system, which reuses inode numbers.
        view.mounts[device.path] = source
        view.rules.append(_device_file(device.path, status, device.access).rule)
        return status.st_rdev, status.st_ctime_ns
    view.devices.append(_device_file(device.path, status, device.access))
    return status.st_rdev, status.st_ino


def _devices_below(directory: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """A link, as in /dev/dri/by-path, counts as its device."""

    def walk() -> Iterator[tuple[Path, os.stat_result]]:
        for parent, directories, names in os.walk(directory):
            skipped = _OWN_DEVICES if parent == "/dev" else ()
            directories[:] = sorted(set(directories).difference(skipped))
            for path in (Path(parent, name) for name in sorted(names) if name not in skipped):
                with suppress(OSError):
                    if _is_device(status := path.stat()) and not _is_pseudo_terminal(status):
                        yield path, status

    return islice(walk(), DEVICE_FILE_COUNT_MAX)


def _is_device(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)


def _is_pseudo_terminal(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) and os.major(status.st_rdev) == _PSEUDO_TERMINAL_MAJOR


def _device_file(path: str, status: os.stat_result, access: str) -> DeviceFile:
    kind = "b" if stat.S_ISBLK(status.st_mode) else "c"
    rule = DeviceRule(kind=kind, major=os.major(status.st_rdev), minor=os.minor(status.st_rdev), access=access)
    return DeviceFile(path=path, rule=rule, mode=stat.S_IMODE(status.st_mode), uid=status.st_uid, gid=status.st_gid)


def _parse_rule(text: str) -> DeviceRule:
    kind, numbers, access = text.split()
    major, minor = (None if each == "*" else int(each) for each in numbers.split(":"))
    return DeviceRule(kind=kind, major=major, minor=minor, access=access)


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""
