"""Who uses what on which node. All of it follows from the replicated state, which every account can read."""

from __future__ import annotations

from collections import Counter

import msgspec

from formation.api.host import AccountUsage
from formation.core.model.sharing import OTHERS_TOTAL, UNLIMITED
from formation.node.queries.local import LocalNode
from formation.vmm.allocator.limits import NO_USAGE, exceeded, total_of_others
from formation.vmm.allocator.reservations import Reservations


def usage_on(local: LocalNode, reservations: Reservations, node_id: str) -> list[AccountUsage]:
    """Return a row for each account that uses a node or is listed in its policy."""
    policy, used, counts = reservations.sharing(node_id).policy, reservations.usage(node_id), reservations.vm_counts(node_id)
    accounts = sorted({*used, *policy.accounts})
    if policy.others is not None and policy.others_total != UNLIMITED:
        accounts.append(OTHERS_TOTAL)
        counts += Counter({OTHERS_TOTAL: sum(count for key, count in counts.items() if key not in policy.accounts)})
        used[OTHERS_TOTAL] = total_of_others(policy, used)
    rows = []
    for account in accounts:
        usage, limits = used.get(account, NO_USAGE), policy.limits_of(account)
        rows.append(
            AccountUsage(
                account=account,
                handle=local.handle_of(account),
                node_id=node_id,
                node=local.node_name(node_id),
                vms=counts[account],
                vcpus=usage.vcpus,
                memory_mib=usage.memory_mib,
                disk_mib=usage.disk_mib,
                is_listed=account in policy.accounts,
                limits=msgspec.to_builtins(limits),
                over=list(exceeded(limits, usage)),
            )
        )
    return rows


def cluster_usage(local: LocalNode, reservations: Reservations) -> list[AccountUsage]:
    """Return the rows of all nodes, sorted by node name."""
    nodes = sorted(local.state.view.nodes(), key=lambda node: (node.name, node.node_id))
    rows: list[AccountUsage] = []
    for node in nodes:
        rows += usage_on(local, reservations, node.node_id)
    return rows
