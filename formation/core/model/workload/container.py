"""The settings of a service that runs as a container in its app's VM."""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated

import msgspec

from formation.core.model.workload.host.access import PERMISSION_COUNT_MAX
from formation.core.model.workload.host.attached import (
    SERIAL_DEVICE_COUNT_MAX,
    NasMount,
    SerialDevice,
)
from formation.core.model.workload.host.lan import LanOptions
from formation.core.model.workload.host.relayed_ports import RANGE_COUNT_MAX, RelayedPorts
from formation.core.model.workload.kernel_modules import KernelFile
from formation.core.model.workload.member import Name

CONTAINERS_VARIABLE = "FORMATION_CONTAINERS"
"""An image that is built with this variable gets crun, and the kernel modules that containers need."""
SHARES_DIRECTORY = "/.formation-shares"
"""An app VM mounts each host directory here, under the share's name. Its volumes are in `EXPORTS_DIRECTORY`."""
INITS = frozenset(
    f"{folder}/{name}"
    for folder in ("/sbin", "/usr/sbin", "/bin", "/usr/bin", "/lib/systemd", "/usr/lib/systemd")
    for name in ("init", "systemd")
)
"""An entrypoint among these is an init system. It must be PID 1 of a VM, so it cannot run in a container."""
# The services of the largest app, and the stand-ins of those that are updated at one time.
CONTAINER_COUNT_MAX = 80
# Each volume is a PCI device, and a bus has 32 slots.
APP_VM_VOLUME_COUNT_MAX = 24
# Each host directory is a device on the root bus, half of which an app VM leaves free.
APP_VM_SHARE_COUNT_MAX = 16
DEFAULT_CAPABILITIES = (
    *("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "SETGID", "SETUID", "SETPCAP", "NET_BIND_SERVICE", "NET_RAW"),
    *("SYS_CHROOT", "MKNOD", "AUDIT_WRITE", "SETFCAP"),
)
"""Those of every container, as in Docker."""
# Linux 6.1 has 41.
CAPABILITY_COUNT_MAX = 64
# Every node stores the options in the container's record.
MOUNT_COUNT_MAX = 32
HOOK_COUNT_MAX = 16
# Each pair of an app's fixed addresses needs a routing rule.
FIXED_ADDRESS_COUNT_MAX = 4
# As in resolv.conf(5).
NAME_SERVER_COUNT_MAX, SEARCH_DOMAIN_COUNT_MAX = 3, 6
SEARCH_DOMAIN_PATTERN = r"\A[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}\Z"

_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 31) - 1)]
_Path = Annotated[str, msgspec.Meta(max_length=4096)]
_Capability = Annotated[str, msgspec.Meta(pattern=r"\A[A-Z_]{1,32}\Z")]
_Capabilities = Annotated[tuple[_Capability, ...], msgspec.Meta(max_length=CAPABILITY_COUNT_MAX)]
_Address = Annotated[str, msgspec.Meta(pattern=r"\A[0-9.]{7,15}(/[0-9]{1,2})?\Z")]
_Domain = Annotated[str, msgspec.Meta(pattern=SEARCH_DOMAIN_PATTERN)]
_MountOptions = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9_=,%]{0,255}\Z")]


def docker_id(identity: str) -> str:
    """Return the id under which the Docker API shows a VM or a network."""
    return sha256(identity.encode()).hexdigest()


class Hook(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A command that runs in a container after its start or before its stop. It travels among the secrets."""

    command: tuple[str, ...]
    user: str = ""
    """Empty: the service's."""
    workdir: str = ""
    env: dict[str, str] = {}
    is_privileged: bool = False

    def __repr__(self) -> str:
        """Omit the values."""
        return "Hook()"


class ContainerOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What only a container can have. The defaults are Docker's."""

    memory_limit_mib: _Count = 0
    """0: it may use all of its VM's memory."""
    process_count_max: _Count = 0
    """0: no limit."""
    added_capabilities: _Capabilities = ()
    """Names without `CAP_`, or `ALL`."""
    dropped_capabilities: _Capabilities = ()
    is_privileged: bool = False
    has_seccomp: bool = True
    may_gain_privileges: bool = True
    has_terminal: bool = False
    has_open_input: bool = False
    needs_modules: bool = False
    """It needs the kernel's optional modules in its app VM, and may use TUN and FUSE."""
    kernel_files: Annotated[dict[_Path, KernelFile], msgspec.Meta(max_length=MOUNT_COUNT_MAX)] = {}
    """What it sees of those, by path."""
    network_of: Name = ""
    """The name of the container whose network namespace this one uses; empty: it has its own."""
    pid_of: Name = ""
    """The same for the PID namespace."""
    ipc_of: Name = ""
    """The same for the IPC namespace and /dev/shm."""
    lan: LanOptions | None = None
    tmpfs_options: Annotated[dict[_Path, _MountOptions], msgspec.Meta(max_length=MOUNT_COUNT_MAX)] = {}
    """Mount options such as `mode=700,uid=33,exec`, by the path of one of `GuestOptions.tmpfs`."""
    relayed_ports: Annotated[tuple[RelayedPorts, ...], msgspec.Meta(max_length=RANGE_COUNT_MAX)] = ()
    docker_sockets: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=MOUNT_COUNT_MAX)] = ()
    """The paths at which it has the read-only Docker API."""
    nas_mounts: Annotated[tuple[NasMount, ...], msgspec.Meta(max_length=MOUNT_COUNT_MAX)] = ()
    serial_devices: Annotated[tuple[SerialDevice, ...], msgspec.Meta(max_length=SERIAL_DEVICE_COUNT_MAX)] = ()
    required_access: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=PERMISSION_COUNT_MAX)] = ()
    """The permissions that it waits for before each start. Listing one here does not grant it."""
    unfilled_paths: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=MOUNT_COUNT_MAX)] = ()
    """The mount points of the volumes that are not filled from the image."""
    fixed_addresses: Annotated[tuple[_Address, ...], msgspec.Meta(max_length=FIXED_ADDRESS_COUNT_MAX)] = ()
    """IPv4 addresses with their prefix lengths, at which the other containers of its VM also reach it."""
    name_servers: Annotated[tuple[_Address, ...], msgspec.Meta(max_length=NAME_SERVER_COUNT_MAX + 1)] = ()
    """The servers for public names, in order; empty: its node. The host's resolver may follow those of the file."""
    search_domains: Annotated[tuple[_Domain, ...], msgspec.Meta(max_length=SEARCH_DOMAIN_COUNT_MAX)] = ()
