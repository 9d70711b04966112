"""Quorum arithmetic for a committee of n voters (see docs/internals/protocol.md). Pure.

| voters, n | 1 | 2 | 3 | 4 | 5 | 6 | 7 |
|---|---|---|---|---|---|---|---|
| quorum, q | 1 | 2 | 2 | 3 | 4 | 4 | 5 |
| may be offline, n - q | 0 | 0 | 1 | 1 | 1 | 2 | 2 |
| may be Byzantine, f | 0 | 0 | 0 | 1 | 1 | 1 | 2 |

Safety depends on f alone. Progress needs q correct voters, so Byzantine voters count among the n - q that may be offline.
"""

from __future__ import annotations


def byzantine_count_max(voter_count: int) -> int:
    """Return f, the number of voters that may lie without breaking safety. Any f+1 voters include a correct one."""
    return (voter_count - 1) // 3


def quorum_size(voter_count: int) -> int:
    """Return q = ceil((n+f+1)/2), the smallest size at which any two quorums share f+1 voters, and so a correct one."""
    return (voter_count + byzantine_count_max(voter_count) + 2) // 2


def offline_count_max(voter_count: int) -> int:
    """Return n - q, the number of voters that may be down while the cluster accepts writes."""
    return voter_count - quorum_size(voter_count)


def is_legacy_size(voter_count: int) -> bool:
    """Whether versions without `Capability.ANY_COMMITTEE_SIZE` accept a committee of this size: 1, 4, 7 and so on."""
    return voter_count % 3 == 1
