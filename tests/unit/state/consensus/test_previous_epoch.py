"""The end of a previous epoch is retained for voters that missed it and for proofs, also across restarts."""

from __future__ import annotations

import pytest

from formation.core.event import CommitteeProposed, NodeAdmitted, Topic
from formation.state.consensus import previous_epoch as former_module
from formation.state.consensus.finality_proof import final_chain_holds, parse_final_chain
from formation.state.consensus.previous_epoch import PREVIOUS_EPOCH_COUNT_MAX, PreviousEpoch
from formation.state.log.op import event_op
from formation.state.proofs.lookup import OpRef, proofs_of
from formation.state.replica import checkpoints, sync_wire
from formation.state.replica import replica as replica_module
from formation.state.replica.effects import Commit, Effect, SpineReceived, Stage
from formation.state.replica.journal import JournalKind
from formation.state.replica.replica import Replica
from formation.state.sync.catchup import respond_from_memory
from formation.testing.store import MemoryDisk, MemoryStore
from tests.fuzz.network import Network
from tests.unit.state.replicas import KEYS, NETWORK_ID, make_replica, node_id, seats, verify


class Stored(Network):
    """A test cluster whose replicas have stores."""

    def __init__(self) -> None:
        self.stores = [MemoryStore(MemoryDisk()) for _ in range(4)]
        for store in self.stores:
            store.open(NETWORK_ID)
        super().__init__()

    def _do(self, index: int, effect: Effect) -> None:
        if isinstance(effect, Stage):
            self.stores[index].stage(effect.height, effect.buckets)
        if isinstance(effect, Commit):
            if effect.checkpoint is None:
                self.stores[index].commit(effect.records)
            else:
                self.stores[index].checkpoint(effect.checkpoint.meta, {}, effect.records, staged=effect.checkpoint.height)
        super()._do(index, effect)

    def restarted(self, index: int) -> Replica:
        """Return a new replica recovered from the store."""
        replica = Replica(self.replicas[index]._config, sign=lambda _: bytes(64), verify=verify)
        loaded = self.stores[index].load()
        base_count = replica.recover_checkpoint(loaded.meta, loaded.buckets)
        for number, record in enumerate(loaded.records):
            replica.recover(record, is_repeat=number < base_count)
        replica.finish_recovery()
        return replica


def own_ref(replica: Replica) -> OpRef:
    own = replica.own_lane
    assert own is not None
    return OpRef(own, replica.own_head_seq, 0)


def change_committee(network: Network) -> None:
    """Replace the fourth voter."""
    change = event_op(CommitteeProposed(voters=(*seats(3), seats(5)[4])), "epoch/1")
    for index in range(3):
        network.submit(index, Topic.COMMITTEE, change)
    network.step(10)
    assert network.replicas[0].state.committee.committee.epoch == 1


def proven_height(replica: Replica, ref: OpRef) -> int:
    """Return the height of the final cut that proves the operation, after verifying its signatures."""
    proofs = proofs_of(replica, ref)
    proven = parse_final_chain(proofs.final)
    committee = replica.committee_of(proven.epoch)
    assert final_chain_holds(verify, committee, proven, network_id=NETWORK_ID)
    assert proofs.final_seq >= ref.seq
    return proven.first.proposal.height


def admit_many(network: Network, count: int) -> None:
    """Advance the spine by `count` heights."""
    for number in range(count):
        network.submit(number % 3, Topic.COMMITTEE, event_op(NodeAdmitted(), node_id(5)))
        network.step(2)


@pytest.mark.slow
def test_any_final_operation_in_the_log_is_provable_after_a_restart() -> None:
    """A restart loses other voters' acks, but keeps the cut, its certificate and the hash chain, at any age."""
    network = Stored()
    network.submit(0, Topic.COMMITTEE, event_op(NodeAdmitted(), node_id(5)))
    network.step(2)
    ref = own_ref(network.replicas[0])
    height = network.replicas[0].state.height
    admit_many(network, 150)
    assert network.replicas[0].state.height > height + 128
    for replica in (network.replicas[0], network.restarted(0), network.restarted(1)):
        assert proven_height(replica, ref) == height
    assert proofs_of(network.restarted(1), ref).acks == ()


def test_operation_of_the_previous_epoch_is_provable(monkeypatch: pytest.MonkeyPatch) -> None:
    """The previous committee proves it while its block is in the log, before and after a restart."""
    network = Stored()
    network.submit(0, Topic.COMMITTEE, event_op(NodeAdmitted(), node_id(5)))
    network.step(2)
    ref = own_ref(network.replicas[0])
    height = network.replicas[0].state.height
    # Prevent checkpoints, which would start a new journal.
    for module in (replica_module, checkpoints):
        monkeypatch.setattr(module, "stagger_ns", lambda voter: 1 << 60)
    change_committee(network)
    for replica in (network.replicas[0], network.restarted(0)):
        assert replica.spine.epoch == 1
        assert proven_height(replica, ref) == height
        assert replica.committee_of(0).voters == KEYS[:4]
        assert replica.committee_of(1).voters[3] == KEYS[4]


def test_voter_that_missed_the_handover_gets_it_from_restarted_peers() -> None:
    """The end of an epoch survives the next checkpoint and a restart."""
    network = Stored()
    network.submit(0, Topic.COMMITTEE, event_op(NodeAdmitted(), node_id(5)))
    network.step(2)
    change_committee(network)
    network.step(200)
    peer = network.restarted(0)
    assert peer.checkpoint_head is not None, "a new journal was started in the new epoch"
    assert peer.spine.epoch == 1
    former = peer.previous_epoch(0)
    assert former is not None
    # The caller has all blocks and is at the height before the handover.
    height = former.final_height - 1
    assert former.reaches(height)
    answer = respond_from_memory(peer, sync_wire.SpinePull(0, 1, height))
    assert isinstance(answer, sync_wire.SpinePulled)
    assert not answer.is_forgotten
    assert answer.frames
    late = make_replica(3)
    assert former.reaches(0), "a short epoch is retained completely"
    whole = respond_from_memory(peer, sync_wire.SpinePull(0, 1, 0))
    assert isinstance(whole, sync_wire.SpinePulled)
    late.handle(SpineReceived(node_id(0), whole.frames), network.now_ns)
    assert late.spine.is_ended, "the late voter knows that the epoch ended"
    forgotten = respond_from_memory(peer, sync_wire.SpinePull(7, 0, 0))
    assert isinstance(forgotten, sync_wire.SpinePulled)
    assert not forgotten.is_forgotten, "a future epoch is not reported as forgotten"


def test_retained_end_of_an_epoch_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heights, bytes and epochs are limited, but the proof of the last height is always kept."""
    network = Stored()
    admit_many(network, 12)
    change_committee(network)
    (former,) = network.replicas[0].previous_epochs
    last = former.final_height
    assert PreviousEpoch.load(former.dump()).dump() == former.dump()
    monkeypatch.setattr(former_module, "END_HEIGHT_COUNT", 4)
    short = PreviousEpoch.load(former.dump())
    assert short.lowest_height > last - 6
    assert short.reaches(last - 2)
    assert not short.reaches(last - 8)
    assert short.final_frames(height=last - 8, size_max_bytes=1 << 20) == ()
    assert short.final_frames(height=last, size_max_bytes=1 << 20) == ()
    monkeypatch.setattr(former_module, "END_SIZE_BYTES", 1)
    tiny = PreviousEpoch.load(former.dump())
    assert tiny.reaches(last - 1)
    assert tiny.final_frames(height=last - 1, size_max_bytes=0)
    former.trim()
    assert former.dump() == tiny.dump()
    replica = network.replicas[0]
    for epoch in range(1, 9):
        replica._epochs.add(PreviousEpoch(epoch, final_height=epoch, kept=()))
    assert [each.epoch for each in replica.previous_epochs] == list(range(9 - PREVIOUS_EPOCH_COUNT_MAX, 9))
    assert PreviousEpoch(1, final_height=3, kept=()).lowest_height == 4


def test_new_journal_starts_with_one_record_per_previous_epoch() -> None:
    network = Stored()
    change_committee(network)
    kinds = [record.kind for record in network.replicas[0]._base_records()]
    assert kinds.count(JournalKind.FORMER) == 1
