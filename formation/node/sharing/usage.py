"""Who uses what on which node. All of it follows from the replicated state, which every account can read."""

from __future__ import annotations

from collections import Counter

import msgspec

from formation.core.model.sharing import OTHERS_TOTAL, UNLIMITED, Limits
from formation.node.queries.node import NodeQueries
from formation.vmm.allocator.limits import NO_USAGE, Resource, exceeded, total_of_others


class AccountUsage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What one account uses on one node, and may use there."""

    account: str
    """An account id, or `others-total` for the sum of the unlisted accounts on a node that limits it."""
    handle: str
    node_id: str
    node: str
    vms: int
    """VMs with disks on the node, including stopped ones."""
    vcpus: int
    memory_mib: int
    disk_mib: int
    """Root disks and volumes at their stated size or by their data, plus snapshots and retained disks."""
    is_listed: bool
    """Whether the node's policy names the account."""
    limits: Limits | None
    """Null: the account is denied."""
    over: tuple[Resource, ...]
    """The limits that the account exceeds, for example because they were lowered."""


def usage_on(reads: NodeQueries, node_id: str) -> list[AccountUsage]:
    """Return a row for each account that uses a node or is listed in its policy."""
    reservations = reads.vmm.reservations
    policy, used, counts = reservations.sharing(node_id).policy, reservations.usage(node_id), reservations.vm_counts(node_id)
    accounts = sorted({*used, *policy.accounts})
    if policy.others is not None and policy.others_total != UNLIMITED:
        accounts.append(OTHERS_TOTAL)
        counts += Counter({OTHERS_TOTAL: sum(count for key, count in counts.items() if key not in policy.accounts)})
        used[OTHERS_TOTAL] = total_of_others(policy, used)
    return [
        AccountUsage(
            account=account,
            handle=reads.handle_of(account),
            node_id=node_id,
            node=reads.node_name(node_id),
            vms=counts[account],
            vcpus=(usage := used.get(account, NO_USAGE)).vcpus,
            memory_mib=usage.memory_mib,
            disk_mib=usage.disk_mib,
            is_listed=account in policy.accounts,
            limits=policy.limits_of(account),
            over=exceeded(policy.limits_of(account), usage),
        )
        for account in accounts
    ]


def cluster_usage(reads: NodeQueries) -> list[AccountUsage]:
    """Return the rows of all nodes, sorted by node name."""
    nodes = sorted(reads.state.view.nodes(), key=lambda node: (node.name, node.node_id))
    return [row for node in nodes for row in usage_on(reads, node.node_id)]
