"""The permissions that a container needs on the host's kernel. Pure.

Both the plan and the node derive them from the container's options, so no spec can have more than it has asked for.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.model.workload.container import DEFAULT_CAPABILITIES, ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host import access
from formation.core.model.workload.host.on_host import HostDevice, HostMount, OnHost

_KERNEL_SOURCES = {"tun": "/dev/net/tun", "fuse": "/dev/fuse"}
_MODULES = "/lib/modules"
# These act only on the container's own processes and network.
_CLONE_CAPABILITIES = ("NET_ADMIN", "IPC_LOCK", "SYS_NICE", "SYS_RESOURCE")
# A GPU only computes. Other paths may have sockets, which work although they are read-only.
_CLONE_DEVICE = re.compile(r"/dev/(dri(/.*)?|kfd|nvidia.*|net/tun)")
_CLONE_MOUNT = re.compile(r"/(proc|sys|etc|boot|(usr/)?lib/modules)(/.*)?")


def as_on_host(guest: GuestOptions) -> GuestOptions:
    """Return a container's options, in which the host's own files take the place of those that a VM emulates."""
    container, needs = guest.container or ContainerOptions(), guest.on_host or OnHost()
    devices = [HostDevice(source=each.source, path=each.path) for each in container.serial_devices]
    files = container.kernel_files.items()
    devices += [HostDevice(source=_KERNEL_SOURCES[kind], path=path) for path, kind in files if kind in _KERNEL_SOURCES]
    mounts = [HostMount(source=_MODULES, path=path) for path, kind in files if kind not in _KERNEL_SOURCES]
    return replace(
        guest,
        container=replace(container, serial_devices=(), kernel_files={}),
        on_host=replace(needs, devices=(*needs.devices, *devices), mounts=(*needs.mounts, *mounts)),
    )


def need_permissions(needs: OnHost) -> list[str]:
    """Return the permissions for what a container has of the host."""
    namespaces = {access.HOST_PIDS: needs.shares_pids, access.HOST_NETWORK: needs.shares_network}
    return [
        *(each.source for each in needs.devices),
        *(access.READ_PREFIX + each.source for each in needs.mounts),
        *(access.DEVICE_RULE_PREFIX + each for each in needs.device_rules),
        *(access.CDI_PREFIX + each for each in needs.cdi_devices),
        *(name for name, is_shared in namespaces.items() if is_shared),
    ]


def host_permissions(guest: GuestOptions) -> list[str]:
    """Return all that a container needs on the host, beyond what Docker gives every container."""
    guest = as_on_host(guest)
    container = guest.container or ContainerOptions()
    rights = [access.CAPABILITY_PREFIX + each for each in container.added_capabilities if each not in DEFAULT_CAPABILITIES]
    rights += [] if container.has_seccomp else [access.UNCONFINED]
    needed = need_permissions(guest.on_host or OnHost())
    return list(dict.fromkeys((access.HOST_KERNEL, *needed, *([access.PRIVILEGED] if container.is_privileged else rights))))


def as_clone(guest: GuestOptions, allowed: Collection[str]) -> GuestOptions:
    """Keep of the result of `as_on_host` what the original is allowed, and what cannot act on the outside."""
    container, needs = guest.container, guest.on_host
    assert container is not UNSET
    assert needs is not UNSET
    harmless = [each for each in _CLONE_CAPABILITIES if {access.CAPABILITY_PREFIX + each, access.PRIVILEGED} & {*allowed}]
    added = (
        each for each in (*DEFAULT_CAPABILITIES, *harmless) if container.is_privileged or each in container.added_capabilities
    )
    kept = OnHost(
        devices=tuple(
            replace(each, is_optional=True)
            for each in needs.devices
            if each.source in allowed and _CLONE_DEVICE.fullmatch(each.source)
        ),
        mounts=tuple(
            each for each in needs.mounts if access.READ_PREFIX + each.source in allowed and _CLONE_MOUNT.fullmatch(each.source)
        ),
        cdi_devices=tuple(each for each in needs.cdi_devices if access.CDI_PREFIX + each in allowed and "/gpu=" in each),
    )
    confined = replace(container, is_privileged=False, has_seccomp=True, added_capabilities=tuple(added))
    return replace(guest, container=confined, on_host=kept)
