"""Confines the process that backs up or restores a folder, much like the folder's virtiofsd.

It sees only the folder, in which no link is followed, and has no network. It has the rights of the user who made the offer,
and the ids that the guest sees. A snapshot therefore has the right owners also on a machine with other subordinate ids.
"""

from __future__ import annotations

import os
from pathlib import Path

from formation.core.linux import syscalls
from formation.core.linux.interfaces import set_up
from formation.vmm.hypervisor.hardware import IdMap, Share
from formation.vmm.sandbox import file_modes
from formation.vmm.sandbox.virtiofsd import NAMESPACES, Server

CACHE = Path("/scratch")
"""Where the cache is inside the sandbox."""
_LIBRARIES = ("/usr/lib", "/usr/lib64", "/etc/ld.so.cache")
# CHOWN, DAC_OVERRIDE, FOWNER and FSETID. They apply only to files whose owners are mapped.
_CAPABILITIES = frozenset({0, 1, 3, 4})
_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 47, 2
_MOUNT_ATTR_NOSYMFOLLOW = 0x20_0000


def enter(share: Share, *, program: str, cache: str) -> None:
    """Return in a confined descendant, with whose status this process exits. Nothing can be imported there."""
    owners = share.owners
    assert owners is not None
    maps = (",".join(" ".join(map(str, line)) for line in lines) for lines in (owners.uid_map, owners.gid_map))
    groups = " ".join(map(str, owners.groups))
    server = Server(":".join((share.name, f"{share.is_read_only:d}", str(owners.user), groups, *maps, str(share.path))))
    syscalls.die_with_parent()
    # If memory runs out, a backup should end before a guest does.
    Path("/proc/self/oom_score_adj").write_text("1000")
    _go_on_in(server.fork(NAMESPACES, has_own_users=not server.is_root))
    set_up("lo")
    read = [path for path in (program, *_LIBRARIES) if os.path.exists(path)]
    server.enter_sandbox(read, scratch=cache, restrictions=_MOUNT_ATTR_NOSYMFOLLOW)
    _go_on_in(server.fork(0, has_own_users=server.is_root))
    user, group = _inner_id(owners.user, owners.uid_map), _inner_id(owners.groups[0], owners.gid_map)
    syscalls.drop_bounding_set(kept=_CAPABILITIES)
    syscalls.call("prctl", syscalls.PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setresgid(group, group, group)
    os.setresuid(user, user, user)
    syscalls.set_capabilities(_CAPABILITIES)
    for capability in _CAPABILITIES:
        syscalls.call("prctl", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, capability, 0, 0)
    # Whoever has the key can write any snapshot, and must not get a setuid file on the host that way.
    file_modes.skip_set_id_by_path()


def _go_on_in(child: int) -> None:
    if child:
        os._exit(1 if os.waitpid(child, 0)[1] else 0)


def _inner_id(outer: int, lines: IdMap) -> int:
    return next((inner + outer - first for inner, first, count in lines if outer - first in range(count)), outer)
