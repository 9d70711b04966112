"""Ends of the mesh that nobody uses any more: of nodes that were killed and never came back.

A node holds a lock on its namespace, which ends with its process; a VM's process keeps its interface running. What has neither
may go, and everything that belongs to it goes with it: interfaces, rules, and the program behind the tunnels.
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
from formation.core.interfaces import count_running
from formation.net.namespace import FOLDER, is_namespace, make_namespace, remove_namespace, within
from formation.net.policy import TAP_PREFIX
from formation.net.relay_kernel import remove_relay_rules

NAME_PREFIX = "fm"
_NAME = re.compile(rf"{NAME_PREFIX}[0-9a-f]{{12}}")
# Each time somebody else must have cleaned up at that very moment.
_CLAIM_COUNT_MAX = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class End:
    """One node's end of the mesh on this machine."""

    name: str
    has_node: bool
    vm_count: int
    """VMs that run and use it."""


def interface_of(node_id: NodeId) -> str:
    """What a node's end is called on its machine, which may have several nodes."""
    return NAME_PREFIX + sha256(node_id.encode()).hexdigest()[:12]


def claim_end(name: str) -> int:
    """Make the namespace or find it, and say that a node uses it until the descriptor is closed.

    Raises:
      HostError: this process may not.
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
        # Somebody cleaned up in between.
        os.close(fd)
    raise HostError(f"{path} is removed again and again", hint="who does that?")


def remove_end(name: str) -> bool:
    """Remove one, unless a node uses it; whether it is gone.

    Raises:
      HostError: this process may not.
    """
    try:
        fd = os.open(FOLDER / name, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        remove_namespace(name)
        with contextlib.suppress(HostError):
            remove_relay_rules(name)
    except BlockingIOError:
        return False
    finally:
        os.close(fd)
    return True


def list_ends() -> list[End]:
    """All on this machine. Blocks for a millisecond each.

    Raises:
      HostError: this process may not look.
    """
    found = (path for path in FOLDER.glob(f"{NAME_PREFIX}*") if _NAME.fullmatch(path.name))
    # A mere file may be a namespace for whoever sees other mounts, such as a node that a service manager started.
    names = sorted(path.name for path in found if is_namespace(path))
    ends = []
    for name in names:
        # Others may remove theirs meanwhile.
        with contextlib.suppress(FileNotFoundError):
            ends.append(End(name=name, has_node=_is_held(FOLDER / name), vm_count=_count_vms(FOLDER / name)))
    return ends


def unused_ends(*, with_vms: bool = False) -> list[End]:
    """Those that no node uses, to be removed by `remove_end`.

    Args:
      with_vms: also where VMs of a stopped node run: they would be off the mesh until they are started again.

    Raises:
      HostError: this process may not look.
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
