"""How long each lease holder has been unreachable while the cluster had a quorum.

Nobody can renew a lease without a quorum, so that time does not count towards failover. Neither does the time before this
node started: it has not tried to reach its peers yet.
"""

from __future__ import annotations

from collections.abc import Mapping


class Absence:
    """Accumulates periodic reachability samples. Does no I/O."""

    def __init__(self) -> None:
        self._absent_s: dict[str, float] = {}
        self._sampled_s: float | None = None
        """Time of the previous sample, if the cluster had a quorum then."""

    def sample(self, unreachable: Mapping[str, float], *, has_quorum: bool, now_s: float, step_s_max: float) -> None:
        """Record which holders are unreachable now; all others start from zero.

        Args:
          unreachable: for how long each is known to have been so. That counts in its first sample.
          step_s_max: the most that one sample counts for. A longer gap means that this process was not running.
        """
        step_s = min(now_s - self._sampled_s, step_s_max) if has_quorum and self._sampled_s is not None else 0.0
        before, first_s_max = self._absent_s, step_s_max if has_quorum else 0.0
        self._absent_s = {
            node_id: before[node_id] + step_s if node_id in before else min(known_s, first_s_max)
            for node_id, known_s in unreachable.items()
        }
        self._sampled_s = now_s if has_quorum else None

    def absent_s(self, node_id: str) -> float:
        """Seconds that count towards the failover of this node's VMs."""
        return self._absent_s.get(node_id, 0.0)
