"""Gives a self-test that runs as root a network of its own.

Root's node publishes ports through its mesh, with interfaces and firewall rules. In new namespaces the test can take that same
path without changing the host's network, and all of it disappears with the test's last process.
"""

from __future__ import annotations

import os
from pathlib import Path

from formation.core.linux.interfaces import set_up
from formation.core.linux.syscalls import CLONE_NEWNET, CLONE_NEWNS, MS_NODEV, MS_NOSUID, MS_REC, MS_SLAVE, call

# A starting node removes the unused namespaces of other nodes, so it must not see the host's.
_PRIVATE_DIRECTORIES = (Path("/run/netns"), Path("/run/wireguard"))


def leave_host_network() -> bool:
    """Move this thread and its later children into the namespaces. Return whether their node may have a mesh."""
    if os.geteuid():
        return False
    try:
        call("unshare", CLONE_NEWNS)
        call("mount", None, b"/", None, MS_REC | MS_SLAVE, None)
        for directory in _PRIVATE_DIRECTORIES:
            directory.mkdir(exist_ok=True)
            call("mount", b"tmpfs", os.fsencode(directory), b"tmpfs", MS_NOSUID | MS_NODEV, b"mode=755,size=64k")
        call("unshare", CLONE_NEWNET)
    except OSError:
        # Root in a container may lack the privilege. The real node then has no mesh either.
        return False
    set_up("lo")
    return True
