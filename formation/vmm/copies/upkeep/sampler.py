"""Reads random objects from a set's holders, to find one that withholds or corrupts what it has signed for.

The runner samples, or for a set without one the holder that chooses the others. One bad sample proves little: an honest holder
learns of a damaged object by being asked for it, and repairs it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import FormationError, RemoteFault
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.transfer import Transfer

log = structlog.get_logger(__name__)

POLL_S = 10.0
# At most 100 MiB a day for each copy.
SAMPLE_EVERY_S = 900.0
# Long enough for an honest holder to heal the object or to report the point lost.
RESAMPLE_S = 60.0
# Two bad samples, or four in a row that a reachable holder does not answer. A good one takes away half a strike.
STRIKES_MAX = 3.0
BAD_STRIKES = 2.0
SILENT_STRIKES = 0.75
GOOD_STRIKES = -0.5
SUSPECT_S = 86_400.0


@dataclass(slots=True, kw_only=True)
class _Record:
    sample_at_s: float
    strikes: float = 0.0
    reason: str = ""
    suspect_until_s: float = 0.0


class Sampler:
    """Samples one holder at a time.

    Args:
      is_in_charge: whether this node chooses a set's holders.
    """

    def __init__(self, context: CopyContext, transfer: Transfer, *, is_in_charge: Callable[[BackupSet], bool]) -> None:
        self._context, self._transfer, self._is_in_charge = context, transfer, is_in_charge
        self._records: dict[tuple[str, str], _Record] = {}

    def suspects(self, set_id: str) -> Mapping[str, str]:
        """Return the holders to replace, each with a phrase that follows its name."""
        now_s = trio.current_time()
        return {node: one.reason for (key, node), one in self._records.items() if key == set_id and now_s < one.suspect_until_s}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            now_s, node_id = trio.current_time(), self._context.node_id
            sets = filter(self._is_in_charge, self._context.state.view.backup_sets())
            pairs = {(one.set_id, holder) for one in sets for holder in one.holders if holder != node_id}
            self._records = {key: one for key, one in self._records.items() if key in pairs or now_s < one.suspect_until_s}
            for pair in sorted(pairs):
                record = self._records.setdefault(pair, _Record(sample_at_s=self._next_sample_s()))
                if trio.current_time() >= record.sample_at_s:
                    await self._sample(pair[0], NodeId(pair[1]), record)

    async def _sample(self, set_id: str, holder: NodeId, record: _Record) -> None:
        record.sample_at_s = self._next_sample_s()
        if not self._context.is_live(holder) or not (roots := self._roots_at(set_id, holder)):
            return
        # The newest point is the one that a failover needs.
        root = roots[-1] if record.strikes or self._context.rng.getrandbits(1) else self._context.rng.choice(roots)
        try:
            await self._transfer.sample(holder, set_id, root)
        except FormationError as exc:
            if root not in self._roots_at(set_id, holder) or not self._context.is_live(holder):
                return
            is_bad = isinstance(exc, RemoteFault)
            record.strikes += BAD_STRIKES if is_bad else SILENT_STRIKES
            record.reason = "withholds or corrupts its copy" if is_bad else "does not serve its copy"
            log.warning("copy.sample_failed", set_id=set_id, holder=holder, error=exc.message)
        else:
            record.strikes = max(0.0, record.strikes + GOOD_STRIKES)
        if record.strikes >= STRIKES_MAX:
            record.strikes, record.suspect_until_s = 0.0, trio.current_time() + SUSPECT_S
        elif record.strikes:
            record.sample_at_s = trio.current_time() + RESAMPLE_S

    def _roots_at(self, set_id: str, holder: NodeId) -> list[bytes]:
        backup_set = self._context.state.view.backup_set(set_id)
        return [] if backup_set is None else [point.root for point in backup_set.points if holder in point.holders]

    def _next_sample_s(self) -> float:
        return trio.current_time() + SAMPLE_EVERY_S * self._context.rng.uniform(0.5, 1.5)
