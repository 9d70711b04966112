"""Decides whose rights a folder is served with, and which host ids the guest's users get.

An offer never gives more than the user who made it can reach. Root's offers keep all ids. For another user, that user's own
ids stay the same, and all others become the user's subordinate ids, as with `podman --userns=keep-id`. A user without
subordinate ids appears as the guest's root, and no other user of the guest can create files.

Sources: user_namespaces(7), subuid(5).
"""

from __future__ import annotations

import os
import pwd
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from formation.vmm.hypervisor.hardware import IdMap, Owners

# The ids that images use.
ID_COUNT_MAX = 65536
# Each kept id takes two lines of a map, which must fit one page.
GROUP_COUNT_MAX = 64


def owners_of(uid: int) -> Owners:
    """Return the present rights of a host user. Raises `KeyError` if there is no such user. Blocks."""
    if uid == 0:
        return Owners(user=0, groups=(0,))
    is_root, user = os.geteuid() == 0, pwd.getpwuid(uid)
    gid, others = (user.pw_gid, os.getgrouplist(user.pw_name, user.pw_gid)) if is_root else (os.getegid(), os.getgroups())
    groups = tuple(dict.fromkeys((gid, *others)))[:GROUP_COUNT_MAX]
    uids, gids = (subordinate_ids(Path(table), (user.pw_name, str(uid))) for table in ("/etc/subuid", "/etc/subgid"))
    if not (uids and gids and (is_root or (shutil.which("newuidmap") and shutil.which("newgidmap")))):
        return Owners(user=uid, groups=groups, uid_map=((0, uid, 1),), gid_map=((0, gid, 1),))
    # newgidmap maps no other group than the primary one.
    return Owners(user=uid, groups=groups, uid_map=id_map({uid}, uids), gid_map=id_map(groups if is_root else {gid}, gids))


def subordinate_ids(table: Path, names: Collection[str]) -> range:
    """Return a user's first range of subordinate ids; empty if there is none."""
    with suppress(OSError):
        for line in table.read_text(errors="replace").splitlines():
            name, *numbers = line.split(":")
            if name in names and len(numbers) == 2 and all(map(str.isdecimal, numbers)):
                return range(int(numbers[0]), int(numbers[0]) + min(int(numbers[1]), ID_COUNT_MAX))
    return range(0)


def id_map(kept: Collection[int], subordinate: range) -> IdMap:
    """Map the `kept` ids to themselves, and each other id N to the Nth subordinate one."""
    lines, first = [], 0
    for number in sorted(number for number in kept if number not in subordinate):
        lines += [(first, subordinate.start + first, min(number, len(subordinate)) - first), (number, number, 1)]
        first = number + 1
    lines.append((first, subordinate.start + first, len(subordinate) - first))
    return tuple(line for line in lines if line[2] > 0)


def describe_owners(owners: Owners) -> str:
    """Say how the owners differ from Docker's; empty if they do not."""
    if not owners.uid_map:
        return ""
    if len(owners.uid_map) == 1:
        return f"only the service's root can create files, because uid {owners.user} cannot use subordinate ids (/etc/subuid)"
    return (
        f"it is served with the rights of uid {owners.user}; "
        f"files that other users of the service create belong to their id plus {owners.uid_map[0][1]} on the host"
    )
