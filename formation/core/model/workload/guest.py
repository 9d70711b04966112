"""Settings of a guest that a container runtime also offers."""

from __future__ import annotations

import re
from enum import StrEnum
from ipaddress import ip_address

import msgspec

from formation.core.errors import UsageError
from formation.core.model.guest_path import check_guest_file, check_volume_path, is_at_or_below
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.copied import TREE_DIRECTORY
from formation.core.model.workload.host.on_host import OnHost

# Every node stores the options in the VM's record.
HOST_COUNT_MAX = 64
SYSCTL_COUNT_MAX = 64
TMPFS_COUNT_MAX = 32
GROUP_COUNT_MAX = 32
COPIED_COUNT_MAX = 64
SHARED_COUNT_MAX = 32
BOUND_COUNT_MAX = 64
# Far above the memory of any VM.
SIZE_MIB_MAX = 1024 * 1024
_SIGNAL_MAX = 64
ULIMIT_NAMES = (
    *("cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as"),
    *("locks", "sigpending", "msgqueue", "nice", "rtprio", "rttime"),
)
"""The resource limits are listed in the order of Linux's numbers for them."""
_UNLIMITED, _ULIMIT_MAX = -1, 2**63 - 1
EXPORTS_DIRECTORY = "/.formation-exports"
"""An app's file server exports the volumes that are mounted in this directory, which must be a tmpfs."""

# Linux allows 64 characters. Docker also accepts names that DNS would not.
_HOSTNAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_HOSTS_NAME = re.compile(r"[A-Za-z0-9_*][A-Za-z0-9_.-]{0,252}")
_SYSCTL_NAME = re.compile(r"[a-z0-9_]{1,16}([./][A-Za-z0-9_-]{1,64}){1,6}")
_SYSCTL_VALUE = re.compile(r"[\t -~]{0,255}")
_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_GROUP = re.compile(r"[0-9]{1,9}|[A-Za-z_][A-Za-z0-9_.$-]{0,63}")


class ServiceRestart(StrEnum):
    """When the guest starts its service again. If it does not, the VM stops and reports the exit status."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    NEVER = "never"


class Tmpfs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A directory in the guest's memory."""

    path: str
    size_mib: int = 0
    """0: half of the memory."""


class CopiedMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A file or directory from the owner's machine, which replaces what the image has at `path`."""

    path: str
    is_read_only: bool = True
    volume: str = ""
    """The volume that keeps what the service writes into this directory; empty: none."""


class SharedMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A volume of another VM: the app VM in which this container runs, or a file server that is reached with NFS."""

    server: str
    """The name of a VM in one of this VM's networks."""
    volume: str
    path: str
    subpath: str = ""
    """The directory in the volume, which is created if it is missing."""
    is_read_only: bool = False
    is_copied: bool = False
    """The server fills the volume with files from the owner's machine, so the image does not."""


class BoundMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A file or directory of a mounted volume that also appears at `path`, and hides what the image has there."""

    source: str
    """A path in the guest."""
    subpath: str = ""
    """A path below `source`, which is created if it is missing."""
    path: str
    is_read_only: bool = False
    is_file: bool = False
    is_awaited: bool = False
    """The owner sends `source`, and the service does not start without it. Otherwise it is created."""


class GuestOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A field that has its default value changes nothing."""

    hostname: str = ""
    """Replaces the VM's name as the guest's hostname."""
    extra_hosts: tuple[tuple[str, str], ...] = ()
    """(name, address) for /etc/hosts."""
    sysctls: dict[str, str] = {}
    tmpfs: tuple[Tmpfs, ...] = ()
    shm_size_mib: int = 0
    stop_signal: int = 0
    groups: tuple[str, ...] = ()
    """Supplementary groups of the service, by name or number."""
    is_root_read_only: bool = False
    has_init: bool = False
    """The service is a child of the supervisor, and not PID 1."""
    service_restart: ServiceRestart = ServiceRestart.ALWAYS
    copied: tuple[CopiedMount, ...] = ()
    shared: tuple[SharedMount, ...] = ()
    bound: tuple[BoundMount, ...] | msgspec.UnsetType = msgspec.UNSET
    ulimits: tuple[tuple[str, int, int], ...] | msgspec.UnsetType = msgspec.UNSET
    """(name, soft limit, hard limit) for the service and for commands; -1: unlimited."""
    container: ContainerOptions | msgspec.UnsetType = msgspec.UNSET
    """Set if and only if the service runs in an app VM."""
    is_offline: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the service can connect only to the members of its networks, as in Docker's internal networks."""
    on_host: OnHost | msgspec.UnsetType = msgspec.UNSET

    @property
    def writes_to_shared(self) -> bool:
        """Whether the service can write to a volume of the file server. Of a hidden one, it sees only what is bound."""
        written = [each.source for each in self.bound or () if not each.is_read_only]
        mounts = (each.path for each in self.shared if not each.is_read_only)
        return any(
            not is_at_or_below(path, TREE_DIRECTORY) or any(is_at_or_below(source, path) for source in written)
            for path in mounts
        )

    @property
    def later_fields(self) -> tuple[object, ...]:
        """The values of the fields that version 0.3.0 has added."""
        return (self.bound, self.ulimits)

    @property
    def container_fields(self) -> tuple[object, ...]:
        """The same for the fields that came with app VMs."""
        return (self.container, self.is_offline)

    @property
    def host_fields(self) -> tuple[object, ...]:
        """The same for the fields that came with apps on the host."""
        return (self.on_host,)


def check_guest_options(options: GuestOptions) -> None:
    """Reject options that no guest could apply.

    Raises:
      UsageError: names the field.
    """
    for field, count, count_max in (
        ("extra_hosts", len(options.extra_hosts), HOST_COUNT_MAX),
        ("sysctls", len(options.sysctls), SYSCTL_COUNT_MAX),
        ("tmpfs", len(options.tmpfs), TMPFS_COUNT_MAX),
        ("groups", len(options.groups), GROUP_COUNT_MAX),
        ("copied", len(options.copied), COPIED_COUNT_MAX),
        ("shared", len(options.shared), SHARED_COUNT_MAX),
        ("ulimits", len(options.ulimits or ()), len(ULIMIT_NAMES)),
        ("bound", len(options.bound or ()), BOUND_COUNT_MAX),
    ):
        if count > count_max:
            raise UsageError(f"{field}: too many entries ({count})", hint=f"give at most {count_max}")
    if options.hostname:
        _check_text(_HOSTNAME, options.hostname, what="hostname", hint="use at most 64 characters from A-Z, a-z, 0-9 and _.-")
    for name, address in options.extra_hosts:
        _check_host(name, address)
    for name, value in options.sysctls.items():
        _check_text(_SYSCTL_NAME, name, what="sysctls", hint="write a name such as net.core.somaxconn")
        _check_text(_SYSCTL_VALUE, value, what=f"sysctls: {name}", hint="use at most 255 ASCII characters on one line")
    for group in options.groups:
        _check_text(_GROUP, group, what="groups", hint="give a group's name or number")
    for tmpfs in options.tmpfs:
        _check_tmpfs(tmpfs)
    for mount in options.copied:
        check_guest_file(mount.path, what="copied")
        if mount.volume:
            check_volume_path(mount.path, what="copied")
    for shared in options.shared:
        _check_shared(shared)
    for bound in options.bound or ():
        check_guest_file(bound.path, what="bound")
        check_guest_file(f"{bound.source}/{bound.subpath}".removesuffix("/"), what="bound")
    for path in options.container.docker_sockets if options.container else ():
        check_guest_file(path, what="Docker socket")
    for limit in options.ulimits or ():
        _check_ulimit(*limit)
    _check_size(options.shm_size_mib, what="shm_size")
    if not 0 <= options.stop_signal <= _SIGNAL_MAX:
        raise UsageError(f"stop_signal: {options.stop_signal} is not a signal", hint=f"give 1 to {_SIGNAL_MAX}")


def _check_text(pattern: re.Pattern[str], text: str, *, what: str, hint: str) -> None:
    if not pattern.fullmatch(text):
        raise UsageError(f"{what}: {text[:80]!r} is not valid", hint=hint)


def _check_host(name: str, address: str) -> None:
    _check_text(_HOSTS_NAME, name, what="extra_hosts", hint="write a hostname, such as db.example.com")
    try:
        # A zone, as in fe80::1%eth0, could hold any text.
        ip_address(address.replace("%", "/"))
    except ValueError as exc:
        is_gateway = address == "host-gateway"
        raise UsageError(
            f"extra_hosts: {address[:80]!r} is not an IP address",
            hint="an app finds its host at 172.17.0.1" if is_gateway else "write one such as 192.0.2.1",
        ) from exc


def _check_ulimit(name: str, soft: int, hard: int) -> None:
    if name not in ULIMIT_NAMES:
        raise UsageError(f"ulimits: {name[:80]!r} is not a resource", hint=f"use one of {', '.join(sorted(ULIMIT_NAMES))}")
    if not (_UNLIMITED <= soft <= _ULIMIT_MAX and _UNLIMITED <= hard <= _ULIMIT_MAX):
        raise UsageError(f"ulimits: {name} is out of range", hint="give a number from 0, or -1 for no limit")
    if hard != _UNLIMITED and not 0 <= soft <= hard:
        raise UsageError(f"ulimits: the soft limit of {name} is above its hard limit", hint="lower soft, or raise hard")


def _check_shared(mount: SharedMount) -> None:
    for name in (mount.server, mount.volume):
        _check_text(_LABEL, name, what="shared", hint="give the names of a VM and of its volume")
    check_volume_path(mount.path, what="shared")
    if mount.subpath:
        check_guest_file(f"{EXPORTS_DIRECTORY}/{mount.subpath}", what="shared")


def _check_tmpfs(tmpfs: Tmpfs) -> None:
    check_guest_file(tmpfs.path, what="tmpfs")
    if is_at_or_below(tmpfs.path, "/dev") and not is_at_or_below(tmpfs.path, "/dev/shm"):  # noqa: S108 - in the guest
        raise UsageError(f"tmpfs: {tmpfs.path[:80]!r} is reserved for the guest's system", hint="choose another path")
    _check_size(tmpfs.size_mib, what="tmpfs")


def _check_size(size_mib: int, *, what: str) -> None:
    if not 0 <= size_mib <= SIZE_MIB_MAX:
        raise UsageError(f"{what}: a size of {size_mib} MiB is out of range", hint=f"give at most {SIZE_MIB_MAX} MiB")
