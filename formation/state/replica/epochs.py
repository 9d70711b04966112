"""What a replica remembers about ended epochs: their committees, handover proofs and last heights. Pure."""

from __future__ import annotations

from formation.core.event.state import Seat
from formation.state.consensus.finality_proof import parse_final_chain
from formation.state.consensus.previous_epoch import PREVIOUS_EPOCH_COUNT_MAX, PreviousEpoch
from formation.state.log.committee import Committee
from formation.state.machine.apply import State
from formation.state.replica.handover import covered_heads


class Epochs:
    """The history of the committee."""

    def __init__(self, state: State, founders: tuple[Seat, ...]) -> None:
        self._state, self._founders = state, founders
        self.ended: dict[int, PreviousEpoch] = {}
        """Ended epochs, oldest first. Peers that missed a handover still request their last heights."""
        self.links: list[bytes] = []
        """CBOR of the FinalChain that ended each epoch."""

    def add(self, former: PreviousEpoch) -> None:
        """Remember an ended epoch, and forget the oldest beyond PREVIOUS_EPOCH_COUNT_MAX."""
        self.ended[former.epoch] = former
        while len(self.ended) > PREVIOUS_EPOCH_COUNT_MAX:
            del self.ended[min(self.ended)]

    def previous_epoch(self, epoch: int) -> PreviousEpoch | None:
        """Return the last heights of a recently ended epoch."""
        return self.ended.get(epoch)

    def committee_of(self, epoch: int) -> Committee:
        """The committee of this or an earlier epoch."""
        committee = self._state.committee.committee
        if epoch == committee.epoch:
            return committee
        if epoch == 0:
            return Committee(0, tuple(seat.public_key for seat in self._founders))
        handover = covered_heads(parse_final_chain(self.links[epoch - 1]).first.proposal.handover)[2]
        assert handover is not None
        return handover.next

    def trim(self, checkpoint_height: int) -> None:
        """Shrink the epochs that ended at or below a stored checkpoint."""
        for former in self.ended.values():
            if former.final_height <= checkpoint_height:
                former.trim()
