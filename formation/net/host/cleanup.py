"""Finds and removes orphaned mesh namespaces, left by nodes that were killed and never restarted.

A running node holds a lock on its namespace, and a running VM keeps its tap open. A namespace with neither can be removed,
which also removes its interfaces and rules and stops wireguard-go.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from formation.core.errors import HostError
from formation.core.ids import NodeId
from formation.core.linux.interfaces import count_running
from formation.net.config.firewall import TAP_PREFIX
from formation.net.host.kernel_ports import remove_port_rules
from formation.net.host.kernel_relay import remove_relay_rules
from formation.net.linux.namespace import NETNS_DIRECTORY, is_namespace, make_namespace, remove_namespace, within

NAME_PREFIX = "fm"
_NAME = re.compile(rf"{NAME_PREFIX}[0-9a-f]{{12}}")
# Each retry requires another process to have removed the namespace at that very moment.
_CLAIM_COUNT_MAX = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshNamespace:
    """One node's mesh namespace on this machine."""

    name: str
    has_node: bool
    vm_count: int
    """The number of running VMs that use the namespace."""


def interface_of(node_id: NodeId) -> str:
    """Return the name of a node's namespace and WireGuard interface, unique among the nodes on a machine."""
    return NAME_PREFIX + sha256(node_id.encode()).hexdigest()[:12]


def claim_end(name: str) -> int:
    """Create or open a namespace and return a descriptor that marks it as in use until it is closed.

    Raises:
      HostError: this process lacks permission.
    """
    for _ in range(_CLAIM_COUNT_MAX):
        path = make_namespace(name)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        fcntl.flock(fd, fcntl.LOCK_SH)
        if is_namespace(path):
            return fd
        # Another process removed the namespace in between.
        os.close(fd)
    raise HostError(
        f"cannot claim {path}: another process keeps removing it", hint="stop the process that removes network namespaces"
    )


def remove_end(name: str) -> bool:
    """Remove a namespace unless a node uses it. Return whether it is gone.

    Raises:
      HostError: this process lacks permission.
    """
    try:
        fd = os.open(NETNS_DIRECTORY / name, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        remove_namespace(name)
        for remove_rules in (remove_port_rules, remove_relay_rules):
            with contextlib.suppress(HostError):
                remove_rules(name)
    except BlockingIOError:
        return False
    finally:
        os.close(fd)
    return True


def list_ends() -> list[MeshNamespace]:
    """Return all mesh namespaces on this machine. Blocks for a millisecond each.

    Raises:
      HostError: this process lacks permission.
    """
    found = (path for path in NETNS_DIRECTORY.glob(f"{NAME_PREFIX}*") if _NAME.fullmatch(path.name))
    # Skip plain files, which may be live namespaces in another mount namespace, such as a systemd service's.
    names = sorted(path.name for path in found if is_namespace(path))
    ends = []
    for name in names:
        # A namespace may be removed concurrently.
        with contextlib.suppress(FileNotFoundError):
            ends.append(
                MeshNamespace(name=name, has_node=_is_held(NETNS_DIRECTORY / name), vm_count=_count_vms(NETNS_DIRECTORY / name))
            )
    return ends


def unused_ends(*, with_vms: bool = False) -> list[MeshNamespace]:
    """Return the namespaces that no node uses.

    Args:
      with_vms: include those with running VMs, which would be off the mesh until they restart.

    Raises:
      HostError: this process lacks permission.
    """
    return [end for end in list_ends() if not end.has_node and (with_vms or not end.vm_count)]


def _is_held(namespace: Path) -> bool:
    fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def _count_vms(namespace: Path) -> int:
    with within(namespace):
        return count_running(TAP_PREFIX)
