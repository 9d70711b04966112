"""Which of the nodes that a voter admitted lose their membership when the other voters dismiss it. Pure.

The thief of a voter's key can admit nodes of their own. But the same command dismisses a dead founder that invited everyone,
and must not stop their VMs. So a node stays if it votes, has VMs or their data, or was invited by the account that ordered the
dismissal. The command names those that stay, and any voter can then dismiss them.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from formation.core.errors import DecodeError
from formation.core.ids import node_id_of
from formation.core.intent import parse_intent
from formation.core.model.copies import BackupSet
from formation.core.model.volume import VolumeRecord
from formation.core.quorum import byzantine_count_max
from formation.state.consensus.membership import CommitteeState
from formation.state.machine.cluster.invitations import Invitation
from formation.state.machine.object_table import VM, ObjectTable


def dismissed_with(
    voter: str,
    intents: Mapping[str, bytes],
    *,
    committee: CommitteeState,
    admitted: Mapping[bytes, str],
    invited: Mapping[str, Invitation],
    in_use: Collection[str],
) -> list[bytes]:
    """Return the keys of the nodes whose membership ends with this voter's.

    Args:
      intents: for each voter that approved the dismissal, the signed motion in its approval; may be empty.
    """
    others = [raw for approver, raw in intents.items() if approver != voter]
    faulty_count = byzantine_count_max(len(committee.seats))
    if len(others) <= faulty_count:
        return []
    # A correct voter has verified the signature of an account that more than f approvals name.
    signers: Counter[str] = Counter()
    for raw in others:
        with contextlib.suppress(DecodeError):
            signers[parse_intent(raw).account_id] += 1
    staying = {node_id for node_id, invitation in invited.items() if signers[invitation.account] > faulty_count}
    staying.update(in_use, committee.current_and_next()[-1].node_ids)
    return sorted(key for key, host in admitted.items() if host == voter and node_id_of(key) not in staying)


def nodes_in_use(objects: ObjectTable, backups: Iterable[BackupSet], volumes: Iterable[VolumeRecord]) -> set[str]:
    """Return the nodes that have a VM, a point or a named volume."""
    vms = (objects.find(VM, vm_id) for vm_id in list(objects.cells[VM]))
    found = {vm.placed[0] for vm in vms if vm is not None and vm.placed is not None and not vm.is_deleted}
    for backup_set in backups:
        for point in backup_set.points:
            found.update(point.holders)
    return found | {volume.node_id for volume in volumes if not volume.is_removed}
