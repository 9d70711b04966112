"""One value of each kind that the state layer signs or sends, built by the real encoders from fixed keys.

Ed25519 signatures are deterministic, so `golden_state.json` records all these bytes, also for use by other implementations.
`python -m tests.wire.state_values` regenerates that file; review the diff.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from formation.core.app import Outcome
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.ownership import sign_ownership
from formation.core.event import (
    AccountImported,
    AccountKeyRotated,
    AccountRecoverySet,
    AccountRegistered,
    BackupImported,
    BackupSetRemoved,
    CellRecorded,
    CellRemoved,
    CheckpointWanted,
    ClaimMade,
    ClaimReleased,
    ClaimRenewed,
    ClaimTransferred,
    CommitteeProposed,
    CopiesPlanned,
    CopyReported,
    DelegationGiven,
    DelegationRevoked,
    DiskReturned,
    Event,
    GrantGiven,
    GrantRevoked,
    GrowthInherited,
    HoldersChosen,
    ImageBuilt,
    ImageDropped,
    ImageHeld,
    ImageReady,
    InvitationIssued,
    InvitationRedeemed,
    InvitationRevoked,
    Ipv4Configured,
    Ipv4RangeProposed,
    KeysSealed,
    LanReported,
    NetLeased,
    NetworkAttached,
    NetworkDetached,
    NodeAdmitted,
    NodeAdvertised,
    NodeDismissed,
    NodeSharingSet,
    OpClass,
    OwnershipTransferred,
    PointNamed,
    PointRecorded,
    PointRemoved,
    PointsHeld,
    PointsLost,
    PointsNeeded,
    RootNamed,
    SnapshotRemoved,
    SnapshotSaved,
    SnapshotWished,
    Topic,
    ValueCounted,
    ValuePut,
    ValueRemoved,
    VmBooted,
    VmClaimed,
    VmCopiesSet,
    VmCreated,
    VmDeleted,
    VmDescribed,
    VmDesired,
    VmFailed,
    VmFailoverConfirmed,
    VmFailoverSet,
    VmFitted,
    VmGone,
    VmLabelled,
    VmMoved,
    VmMoving,
    VmParked,
    VmPaused,
    VmReady,
    VmReconfigured,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRenamed,
    VmRequested,
    VmResized,
    VmRestricted,
    VmScaled,
    VmScheduled,
    VmStopped,
    VmStopping,
    VmSubmitted,
    VmUpdated,
    VmUsed,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
    event_body,
)
from formation.core.event.apps import AppConcluded, AppProjectKept, AppReleased, AppRemoved
from formation.core.event.copies import box_id, import_set_id, sign_receipt
from formation.core.event.jobs import JobEnded, JobRemoved, JobRequested, JobSkipped, JobStarted, VmExited
from formation.core.event.pins import Pin, VmPinned
from formation.core.event.sleep import VmSleepSet, VmSlept
from formation.core.event.state import Seat
from formation.core.event.updates import LocalPortsLeased, VmRedefined, VmTrialEnded, VmTrialRequested
from formation.core.event.volumes import (
    RestoredVolume,
    VolumeAttached,
    VolumeCreated,
    VolumeDeleted,
    VolumeDetached,
    VolumeKept,
    VolumePurged,
    VolumeRecovered,
    VolumeReleased,
    VolumeResized,
    VolumesRestored,
    VolumeTaken,
)
from formation.core.event.voters import LevelRaised, Motion, NodeLeft, VoterApproved
from formation.core.event.workflows import WorkflowClaimed, WorkflowEnded, WorkflowSaved, WorkflowStarted
from formation.core.health import HealthCheck
from formation.core.ids import account_id_of, node_id_of, vm_id_of
from formation.core.intent import Intent, SignedIntent, sign_intent
from formation.core.manifest import found_network
from formation.core.model.copies import CopyPolicy, CopyStatus, PointRef, SealedKeys
from formation.core.model.process import ProcessSpec
from formation.core.model.sharing import Limits, Sharing, SharingPolicy, UnusedDisk
from formation.core.model.workload.guest import CopiedMount, GuestOptions, SharedMount, Tmpfs
from formation.core.model.workload.host.lan import LanStatus
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.model.workload.runs import RunOutcome
from formation.core.model.workload.workflow import NeededPoint, NeededSecrets, Scope
from formation.core.scaling import Scaling
from formation.core.share import ShareSpec
from formation.core.spec import (
    Definition,
    Desired,
    FailoverPolicy,
    MeshEnd,
    PortMap,
    Resources,
    Snapshot,
    VolumeSpec,
    WhenCutOff,
)
from formation.state.cell_proof import ProofRequest, ProofResponse
from formation.state.checkpoint.transfer import SnapshotRange, SnapshotSource
from formation.state.checkpoint.tree import Item, StateTree
from formation.state.consensus.equivocation import make_equivocation
from formation.state.consensus.finality_proof import FinalChain
from formation.state.consensus.handover import Freeze, Handover, sign_freeze
from formation.state.consensus.messages import (
    CheckpointRef,
    Kind,
    Proposal,
    Vote,
    encode_votes,
    make_final,
    sign_proposal,
    sign_vote,
)
from formation.state.log.ack import Ack, sign_ack
from formation.state.log.block import NO_HASH, Block, Evidence, Head, SpineRef, lane_id, make_incarnation, sign_block
from formation.state.log.committee import Committee
from formation.state.log.op import PlainOp, delegated_op, event_op, intent_op
from formation.state.log.validate import object_id_of
from formation.state.proofs.bundles import STATE_FORMAT, Bucket, Format, OpBundle
from formation.state.replica import sync_wire
from formation.state.replica.gossip import pack_frames

GOLDEN_PATH = Path(__file__).with_name("golden_state.json")

KEYS = tuple(KeyPair(bytes([number]) * 32) for number in range(1, 5))
"""Voters of epochs 0 and 3, in this order."""
USER = KeyPair(b"u" * 32)
ADDRESSES = ("/ip4/192.0.2.1/tcp/4700",)
MANIFEST = found_network(
    "golden", voters=[(f"n{i}", key, ADDRESSES) for i, key in enumerate(KEYS)], founded_ms=1_780_000_000_000
)
NETWORK_ID = MANIFEST.network_id
COMMITTEE = Committee(3, tuple(key.public_key for key in KEYS))
SEATS = tuple(Seat(f"n{i}", key.public_key, ADDRESSES) for i, key in enumerate(KEYS))

NOW_MS = 1_800_000_000_000
HLC = NOW_MS << 16
LANES = tuple(lane_id(key.public_key, make_incarnation(HLC, 0xBEE0 + i)) for i, key in enumerate(KEYS))
VM_ID = "vm-" + "a" * 16
ACCOUNT_ID = account_id_of(USER.public_key)
NODE_ID = node_id_of(KEYS[0].public_key)
IMAGE = "sha256:" + "0" * 64
SMALL = Resources(vcpus=1, memory_mib=256, disk_gib=1)
VOLUME = VolumeSpec(name="data", size_gib=10, path="/var/lib/data")
PORTS = (PortMap(80, "tcp", 8080),)

MOTION = Motion(add=SEATS[:1], remove=(bytes(32),), is_dismissal=True, is_forced=False, is_withdrawn=False, height=7)
SET_ID = import_set_id(USER.account_id, bytes(32))
SEALED = SealedKeys(USER.public_key, b"box")
RECEIPT = sign_receipt(USER, SET_ID, bytes(32), is_verified=True)
VOLUME_ID = "vol-" + "a" * 16
DEFINITION = Definition(
    image=IMAGE,
    image_name="hello",
    vcpus=1,
    memory_mib=256,
    local_ports=PORTS,
    guest=GuestOptions(
        extra_hosts=(("db", "192.0.2.7"),),
        tmpfs=(Tmpfs(path="/cache"),),
        copied=(CopiedMount(path="/srv"),),
        shared=(SharedMount(server="files", volume="data", path="/data"),),
    ),
    job=JobSpec(schedule="0 3 * * *"),
    depends_on=(Dependency(name="db"),),
)
EVENTS: tuple[Event, ...] = (
    NodeAdvertised(
        name="n0",
        addresses=ADDRESSES,
        public_address="192.0.2.1",
        capacity=SMALL,
        hypervisor="qemu/kvm",
        version="0.1",
        mesh=MeshEnd(key=bytes(range(32)), proof=bytes(range(64)), port=51820),
    ),
    AccountRegistered(label="ada"),
    ImageBuilt(name="hello", size_bytes=4096, built_by=NODE_ID, resources=SMALL, expose=((80, "tcp"),)),
    ImageHeld(),
    ImageDropped(),
    VmRequested(
        name="web",
        image=IMAGE,
        image_name="hello",
        vcpus=1,
        memory_mib=256,
        disk_gib=1,
        publish=PORTS,
        env={"B": "2", "AA": "1"},
        volumes=(VOLUME,),
        shares=(ShareSpec(name="media", path="/media"),),
        health=HealthCheck(port=80, path="/"),
        generation=1,
    ),
    VmDesired(desired=Desired.STOPPED, generation=2),
    VmDeleted(),
    VmRenamed(name="shop"),
    VmResized(vcpus=2),
    VmScaled(scaling=Scaling(service="web", replicas_min=1, replicas_max=5)),
    VmUpdated(image="sha256:" + "1" * 64, image_name="web", health=HealthCheck(port=80), publish=(PortMap(80, "tcp", 8080),)),
    VolumeAdded(volume=VOLUME),
    VolumeGrown(name="data", size_gib=20),
    VolumeRemoved(name="data"),
    NetworkAttached(name="web"),
    NetworkDetached(name="web"),
    SnapshotWished(name="before-upgrade"),
    SnapshotRemoved(name="before-upgrade"),
    VmDescribed(text="shop", seen=(b"d" * 32,)),
    VmLabelled(add=("blue",), remove=("red",), seen=(b"d" * 54,)),
    VmClaimed(why="most free", ttl_ms=30_000),
    VmScheduled(trace_id="0" * 16, generation=1, node_id=NODE_ID),
    ImageReady(trace_id="0" * 16, generation=1, digest=IMAGE, cached=False, pulled_bytes=7, pulled_from=NODE_ID),
    NetLeased(trace_id="0" * 16, generation=1, address="192.0.2.1", ports=PORTS),
    VmCreated(trace_id="0" * 16, generation=1, hypervisor="qemu/kvm", revision=0, has=SMALL),
    VmFitted(
        trace_id="0" * 16,
        generation=1,
        revision=1,
        has=SMALL,
        rest="it has 1 vCPU until then, not 2",
        snapshots=(Snapshot(name="before-upgrade", taken_ms=1_780_000_000_000, size_bytes=1 << 28, has_memory=True),),
    ),
    VmBooted(trace_id="0" * 16, generation=1),
    VmReady(trace_id="0" * 16, generation=1, address="192.0.2.1", ports=PORTS, boot_ms=900),
    VmPaused(trace_id="0" * 16, generation=1),
    VmMoving(trace_id="0" * 16, generation=1, reason="it moves to b", to_node="12D3KooWb"),
    VmMoved(
        trace_id="0" * 16,
        generation=1,
        address="192.0.2.1",
        ports=PORTS,
        boot_ms=900,
        from_node="12D3KooWa",
        took_ms=1500,
        stood_ms=90,
    ),
    VmStopping(trace_id="0" * 16, generation=1),
    VmStopped(trace_id="0" * 16, generation=1),
    VmFailed(trace_id="0" * 16, generation=1, reason="no kernel"),
    VmParked(trace_id="0" * 16, generation=1, reason="idle"),
    VmUsed(trace_id="0" * 16, generation=1, cpu_percent=30, cpu_peak_percent=90),
    VmGone(trace_id="0" * 16, name="web"),
    ValuePut(value=b"v"),
    ValueRemoved(seen=(b"d" * 54,)),
    ValueCounted(delta=-3),
    ClaimMade(ttl_ms=10_000, note="mine"),
    ClaimRenewed(),
    ClaimReleased(),
    ClaimTransferred(to=ACCOUNT_ID),
    AccountKeyRotated(new_key=KEYS[1].public_key),
    AccountRecoverySet(recovery_key=b""),
    GrantGiven(account=ACCOUNT_ID, level=2),
    GrantRevoked(account=ACCOUNT_ID),
    OwnershipTransferred(to=ACCOUNT_ID),
    DelegationGiven(node_id=NODE_ID, verbs=("value.put",), prefix=f"{ACCOUNT_ID}/", expires_ms=NOW_MS),
    DelegationRevoked(node_id=NODE_ID),
    AccountImported(links=(b"l",), checkpoint=b"c", item=b"i"),
    CellRecorded(manifest=MANIFEST.to_cbor(), servers=SEATS[:1], links=(b"l",)),
    CellRemoved(),
    RootNamed(manifest=MANIFEST.to_cbor(), servers=(), links=()),
    CheckpointWanted(),
    CommitteeProposed(voters=SEATS),
    NodeAdmitted(),
    NodeDismissed(),
    VmSubmitted(
        app=AppMember(app="shop", service="web"),
        name="db",
        image="sha256:" + "0" * 64,
        image_name="postgres",
        vcpus=1,
        memory_mib=256,
        disk_gib=1,
        env={"A": "two\nlines"},
        process=ProcessSpec(args=("-c", "fsync=on"), user="70:70", stop_timeout_s=60),
        when_cut_off=WhenCutOff.STOP,
    ),
    VmReconfigured(process=ProcessSpec(entrypoint=("sh",), workdir="/srv")),
    VmFailoverSet(policy=FailoverPolicy(failover_s=60, when_cut_off=WhenCutOff.RUN)),
    VmFailoverConfirmed(policy=FailoverPolicy(failover_s=60, when_cut_off=WhenCutOff.RUN)),
    VmRecovered(),
    VmRestricted(only_on=(node_id_of(bytes(range(32))),)),
    NodeSharingSet(
        sharing=Sharing(
            policy=SharingPolicy(accounts={USER.account_id: Limits(vcpus=2)}, others=None, evicted=("vm-" + "a" * 16,)),
            unused_disks={"disk-" + "a" * 10: UnusedDisk(USER.account_id, 300)},
        )
    ),
    Ipv4RangeProposed(range="10.213.0.0/16"),
    Ipv4Configured(address="10.213.0.7", is_configured=True),
    InvitationIssued(expires_ms=1_795_433_600_000, is_voter=True, account="", signature=b""),
    InvitationRevoked(),
    InvitationRedeemed(invitation=bytes(range(32)), name="attic", signature=bytes(range(64))),
    VoterApproved(motion=MOTION, at_ms=1_795_433_600_000, intent=b""),
    NodeLeft(),
    VmPinned(pin=Pin.PINNED),
    LevelRaised(level="0.3.0", without=(bytes(range(32)),)),
    # `{}` in a zlib stream. Its encoder may change, so the bytes are given.
    AppReleased(name="shop", after=2, packed=bytes.fromhex("78daabae0500017500f9"), size_bytes=2, volumes=("data",)),
    AppConcluded(name="shop", number=3, outcome=Outcome.REVERTED, reason="web is not healthy"),
    AppProjectKept(name="shop", number=3, project="sha256:" + "7" * 64),
    AppRemoved(name="shop", after=3),
    VmCopiesSet(policy=CopyPolicy(count=2, every_s=30)),
    VmRecoveredFromPoint(point=PointRef(SET_ID, 3)),
    BackupImported(
        name="db", sealed_keys=(SEALED,), root=bytes(32), taken_ms=1, size_bytes=2, image="sha256:" + "0" * 64, receipt=RECEIPT
    ),
    BackupSetRemoved(),
    CopiesPlanned(fence=(7, 0), holders=(USER.node_id,), sealed_keys=(SEALED,)),
    CopyReported(status=CopyStatus(behind_since_ms=1, problem="n2 has no space", activity="sending", total_bytes=2)),
    HoldersChosen(holders=(USER.node_id,)),
    KeysSealed(sealed_keys=(SEALED,), replaces=(box_id(SEALED),)),
    PointNamed(number=3, name="before-upgrade"),
    PointRecorded(
        fence=(7, 0), root=bytes(32), taken_ms=1, size_bytes=2, image="sha256:" + "0" * 64, receipts=(RECEIPT,), disks=("root",)
    ),
    PointRemoved(number=3),
    PointsHeld(numbers=(1, 2)),
    PointsLost(numbers=(1, 2)),
    PointsNeeded(numbers=(1, 2)),
    SnapshotSaved(revision=3, number=2),
    DiskReturned(name="root", point=PointRef("vm-abcdefghijklmnop", 2)),
    GrowthInherited(disks=("root", "data")),
    VmRedefined(definition=DEFINITION, has_fresh_root=True, trial_timeout_s=240, expected_revision=3),
    VmTrialRequested(trial_timeout_s=240),
    VmTrialEnded(fence=(7, 0), revision=4, failure="the service ended with status 1", booted_ms=NOW_MS),
    LocalPortsLeased(trace_id="0" * 16, generation=1, local_ports=PORTS),
    LanReported(trace_id="0" * 16, generation=1, lan=LanStatus(addresses=("192.168.1.7",), ports=(8123,))),
    VmSleepSet(sleep_after_s=300),
    VmSlept(trace_id="0" * 16, generation=1, is_asleep=True, reserved_percent=25),
    JobRequested(number=2),
    JobStarted(number=2, generation=1, tick_ms=1_800_000_000_000, fence=(7, 0)),
    JobEnded(number=2, ended_ms=1_800_000_005_000, outcome=RunOutcome.EXITED, exit_status=137, reason="out of memory"),
    JobRemoved(),
    JobSkipped(generation=1),
    VmExited(trace_id="t" * 16, generation=1, exit_status=3, exit_generation=1),
    VolumeCreated(name="data", size_gib=10),
    VolumeResized(volume_id=VOLUME_ID, size_gib=20),
    VolumeDeleted(volume_id=VOLUME_ID),
    VolumeRecovered(volume_id=VOLUME_ID, node_id=USER.node_id),
    VolumeAttached(volume=VolumeSpec(name="data", size_gib=10, path="/data")),
    VolumeDetached(name="data"),
    VolumeKept(name="data"),
    VolumeTaken(volume_id=VOLUME_ID, disk_id="disk-ab3de5gh7j", taken_ms=1),
    VolumeReleased(volume_id=VOLUME_ID, disk_id="disk-ab3de5gh7j", used_mib=33, written_ms=1),
    VolumePurged(volume_id=VOLUME_ID),
    VolumesRestored(volumes=(RestoredVolume(name="data", size_gib=10, node_id=USER.node_id, disk_id="disk-aaaaaaaaaa"),)),
    WorkflowStarted(
        name="change/shop",
        workflow_id="0f",
        app="shop",
        after=2,
        kind="release",
        request=b"request",
        scope=Scope(
            grants=bytes(12),
            images=("sha256:" + "0" * 64,),
            secrets=(NeededSecrets("sha256:" + "1" * 64, ()),),
            points=(NeededPoint(PointRef(SET_ID, 3), USER.node_id),),
        ),
        nodes=(USER.node_id,),
        admits_own_nodes=True,
    ),
    WorkflowClaimed(
        name="change/shop",
        workflow_id="0f",
        turn=1,
        key=bytes(range(32)),
        ownership=sign_ownership(USER, account=USER.account_id, node_id=USER.node_id),
    ),
    WorkflowSaved(name="update/shop", workflow_id="0f"),
    WorkflowEnded(name="change/shop", workflow_id="0f", result=b"result"),
)
REQUEST = next(event for event in EVENTS if isinstance(event, VmRequested))

INTENT = Intent(
    account=USER.public_key,
    verb=REQUEST.verb,
    object_id="",
    body=event_body(REQUEST),
    nonce=b"n" * 16,
    created_ms=NOW_MS,
    expires_ms=NOW_MS + 60_000,
    key=USER.public_key,
)
SIGNED_INTENT = sign_intent(USER.sign, INTENT, network_id=NETWORK_ID)
NODE_OP = event_op(VmClaimed(why="most free", ttl_ms=30_000), VM_ID)
DELEGATED_OP = delegated_op(ValuePut(value=b"v"), f"{ACCOUNT_ID}/k", account=USER.public_key)
INTENT_OP = intent_op(SIGNED_INTENT, vm_id_of(SIGNED_INTENT.digest), op_class=OpClass.COMMUTATIVE)

BLOCK = Block(
    lane=LANES[0],
    seq=1,
    prev=NO_HASH,
    hlc=HLC + 1,
    spine_ref=SpineRef(0, NETWORK_ID),
    deps=(Head(LANES[1], 3, b"d" * 32),),
    kind="vm",
    ops=(NODE_OP, INTENT_OP),
)
ENTRY = sign_block(KEYS[0].sign, BLOCK, network_id=NETWORK_ID)
FORK = sign_block(
    KEYS[0].sign,
    Block(
        lane=LANES[0],
        seq=1,
        prev=NO_HASH,
        hlc=HLC + 2,
        spine_ref=SpineRef(7, b"p" * 32),
        deps=(),
        kind="value",
        ops=(DELEGATED_OP,),
    ),
    network_id=NETWORK_ID,
)
ACK = Ack(epoch=3, voter=2, n=7, heads=(Head(LANES[0], 1, ENTRY.hash),))
ACK_ENTRY = sign_ack(KEYS[2].sign, ACK, network_id=NETWORK_ID)
EVIDENCE = Evidence(ENTRY.raw, FORK.raw)

FREEZE = Freeze(epoch=3, voter=1, decided_height=8, heads=(Head(LANES[0], 1, ENTRY.hash),))
FREEZE_ENTRY = sign_freeze(KEYS[1].sign, FREEZE, network_id=NETWORK_ID)
HANDOVER = Handover(
    freezes=tuple(bytes([i]) * 32 for i in range(3)),
    cut=(Head(LANES[0], 1, ENTRY.hash),),
    closed=(Head(LANES[1], 0, NO_HASH),),
    next=Committee(4, (KEYS[0].public_key,)),
)

TREE = StateTree()
TREE.update({("spine", ""): encode([9]), ("key", "ab"): encode(b"i" * 10)})
SNAPSHOT_HEAD = TREE.head(8)
SOURCE = SnapshotSource(SNAPSHOT_HEAD, TREE.bucket)
CHUNK = SOURCE.chunk(SnapshotRange(8, 0, 2))
PROOF = SOURCE.prove("spine", "")

PROPOSAL = Proposal(
    epoch=3,
    view=5,
    height=9,
    parent=b"p" * 32,
    time_ms=NOW_MS,
    cut=(Head(LANES[0], 1, ENTRY.hash),),
    closes=(Head(min(LANES[1:]), 0, NO_HASH),),
    checkpoint=CheckpointRef(8, TREE.root()),
    handover=None,
    equivocations=(),
)


def signed_by_leader(proposal: Proposal) -> Any:
    """Sign a proposal as the leader of its view."""
    leader = KEYS[COMMITTEE.leader(proposal.view)]
    return sign_proposal(leader.sign, proposal, network_id=NETWORK_ID)


def vote_of(kind: Kind, voter: int, view: int, hash_: bytes) -> Any:
    """Return a signed vote of epoch 3."""
    return sign_vote(KEYS[voter].sign, kind, Vote(3, view, voter, hash_), network_id=NETWORK_ID)


PROPOSAL_ENTRY = signed_by_leader(PROPOSAL)
LAST = Proposal(
    epoch=3,
    view=6,
    height=10,
    parent=PROPOSAL_ENTRY.hash,
    time_ms=NOW_MS,
    cut=(),
    closes=(),
    checkpoint=None,
    handover=encode(HANDOVER),
    equivocations=(b"e" * 40,),
)
LAST_ENTRY = signed_by_leader(LAST)
VOTES = tuple(vote_of(Kind.NOTARIZE, voter, 5, PROPOSAL_ENTRY.hash) for voter in (0, 1, 3))
NULLIFY = vote_of(Kind.NULLIFY, 3, 5, NO_HASH)
FINAL = make_final(LAST_ENTRY, [vote_of(Kind.FINALIZE, voter, 6, LAST_ENTRY.hash) for voter in (2, 1, 3)])
CHAIN = FinalChain((PROPOSAL_ENTRY.raw,), FINAL.raw)
LINK = FinalChain((), FINAL.raw)
NEXT = Proposal(
    epoch=4,
    view=1,
    height=11,
    parent=LAST_ENTRY.hash,
    time_ms=NOW_MS + 1,
    cut=(),
    closes=(),
    checkpoint=CheckpointRef(8, TREE.root()),
    handover=None,
    equivocations=(),
)
NEXT_ENTRY = sign_proposal(KEYS[0].sign, NEXT, network_id=NETWORK_ID)
NEXT_FINAL = make_final(
    NEXT_ENTRY, [sign_vote(KEYS[0].sign, Kind.FINALIZE, Vote(4, 1, 0, NEXT_ENTRY.hash), network_id=NETWORK_ID)]
)
EQUIVOCATION = make_equivocation(
    KEYS[3].public_key, (Kind.NULLIFY, NULLIFY.raw), (Kind.FINALIZE, vote_of(Kind.FINALIZE, 3, 5, PROPOSAL_ENTRY.hash).raw)
)
OTHER_PROPOSAL_ENTRY = signed_by_leader(msgspec.structs.replace(PROPOSAL, cut=()))
LEADER_EQUIVOCATION = make_equivocation(
    KEYS[COMMITTEE.leader(5)].public_key,
    (Kind.PROPOSAL, PROPOSAL_ENTRY.header.raw),
    (Kind.PROPOSAL, OTHER_PROPOSAL_ENTRY.header.raw),
)
OFFER = sync_wire.SnapshotOffer((encode(LINK),), encode(FinalChain((), NEXT_FINAL.raw)), encode(SNAPSHOT_HEAD))
"""Certified by the committee of epoch 4, to which the link leads. Its only voter is KEYS[0]."""


def life_of_one_voter(make_intent: Callable[..., SignedIntent], manifest: bytes) -> Iterator[tuple[Topic, list[PlainOp]]]:
    """Yield (kind, operations) of blocks that give a single-voter cluster an item in each state section.

    Args:
      manifest: another cluster's CBOR manifest, signed with the same signature scheme as this cluster's.
    """

    def by_account(event: Event, object_id: str = "", nonce: int = 0) -> PlainOp:
        made = make_intent(event, object_id, nonce=nonce)
        return intent_op(made, object_id_of(made), op_class=event.op_class)

    made = make_intent(REQUEST)
    vm_id, account_id = object_id_of(made), made.account_id
    name = f"{account_id}/k"
    yield Topic.VM, [intent_op(made, vm_id, op_class=OpClass.COMMUTATIVE), event_op(VmClaimed(why="x", ttl_ms=30_000), vm_id)]
    yield Topic.VM, [by_account(VmLabelled(add=("a", "b")), vm_id, 1), by_account(VmDescribed(text="shop"), vm_id, 2)]
    yield Topic.VM, [event_op(VmReady(trace_id="0" * 16, generation=1, address="a", ports=PORTS, boot_ms=9), vm_id)]
    yield Topic.VALUE, [by_account(ValuePut(value=b"v"), name, 3), by_account(ValueCounted(delta=-2), name, 4)]
    yield Topic.IMAGE, [event_op(ImageHeld(), IMAGE)]
    yield Topic.CLAIM, [by_account(ClaimMade(ttl_ms=0, note="me"), "handle/ada", 5)]
    yield (
        Topic.ACCOUNT,
        [
            by_account(AccountRegistered(label="ada"), "", 6),
            by_account(DelegationGiven(node_id=NODE_ID, verbs=("value.put",), expires_ms=NOW_MS + 9_999), account_id, 7),
            by_account(GrantGiven(account=ACCOUNT_ID, level=2), vm_id, 8),
        ],
    )
    yield Topic.COMMITTEE, [event_op(NodeAdmitted(), NODE_ID), event_op(CommitteeProposed(voters=SEATS), "epoch/9")]
    yield Topic.CLAIM, [by_account(CellRecorded(manifest=manifest, servers=SEATS[:1], links=()), "cell/berlin", 9)]
    yield Topic.COMMITTEE, [event_op(RootNamed(manifest=manifest, servers=SEATS[:1], links=()), "root")]
    yield Topic.COMMITTEE, [event_op(Ipv4RangeProposed(range="10.213.0.0/16"), "ipv4-range")]
    invitation = InvitationIssued(expires_ms=NOW_MS + 9_999, is_voter=False, account="", signature=b"")
    yield Topic.COMMITTEE, [event_op(invitation, "ab" * 32)]
    motion = Motion(
        add=(Seat("new", bytes(32), ("/a",)),), remove=(), is_dismissal=False, is_forced=False, is_withdrawn=False, height=0
    )
    yield Topic.COMMITTEE, [event_op(VoterApproved(motion=motion, at_ms=NOW_MS, intent=b""), "voters")]


assert CHUNK is not None
assert PROOF is not None

VALUES: dict[str, tuple[str, bytes]] = {
    "manifest": ("genesis", encode(MANIFEST.genesis)),
    "intent": ("account_intent", encode(INTENT)),
    "intent signed": ("cose_sign1", SIGNED_INTENT.signed.raw),
    "op by node": ("op", encode(NODE_OP)),
    "op delegated": ("op", encode(DELEGATED_OP)),
    "op of intent": ("op", encode(INTENT_OP)),
    "block": ("block", encode(BLOCK)),
    "block signed": ("cose_sign1", ENTRY.raw),
    "ack": ("ack", encode(ACK)),
    "ack signed": ("cose_sign1", ACK_ENTRY.raw),
    "evidence": ("fork_evidence", encode(EVIDENCE)),
    "proposal": ("checkpoint_proposal", encode(PROPOSAL)),
    "proposal led": ("led_proposal", PROPOSAL_ENTRY.raw),
    "proposal header": ("proposal_header", PROPOSAL_ENTRY.header.payload),
    "proposal header signed": ("cose_sign1", PROPOSAL_ENTRY.header.raw),
    "proposal of handover": ("plain_proposal", encode(LAST)),
    "proposal of handover led": ("led_proposal", LAST_ENTRY.raw),
    "equivocation": ("equivocation", EQUIVOCATION),
    "equivocation of a leader": ("equivocation", LEADER_EQUIVOCATION),
    "vote": ("spine_vote", VOTES[0].signed.payload),
    "vote notarize signed": ("cose_sign1", VOTES[0].raw),
    "vote nullify signed": ("cose_sign1", NULLIFY.raw),
    "vote finalize signed": ("cose_sign1", FINAL.votes[0].raw),
    "votes": ("vote_bundle", encode_votes(VOTES)),
    "final": ("final_certificate", FINAL.raw),
    "final chain": ("final_chain", encode(CHAIN)),
    "link": ("final_chain", encode(LINK)),
    "freeze": ("freeze_word", encode(FREEZE)),
    "freeze signed": ("cose_sign1", FREEZE_ENTRY.raw),
    "handover": ("handover_plan", encode(HANDOVER)),
    "hello": ("sync_hello", encode(sync_wire.Hello(b"r" * 32))),
    "spine pull": ("sync_spine", encode(sync_wire.SpinePull(3, 5, 8))),
    "frontier": ("sync_frontier", encode(sync_wire.FrontierRequest(b"\1\2"))),
    "pull": ("sync_pull", encode(sync_wire.Pull((sync_wire.Range(LANES[0], 1, 2, 0, True),)))),
    "snapshot": ("sync_snapshot", encode(sync_wire.SnapshotRequest())),
    "pieces": ("sync_pieces", encode(sync_wire.PiecePull(8, 0, 128))),
    "buckets": ("sync_buckets", encode(sync_wire.Buckets(b"", 3, 5, 8))),
    "spined": ("sync_spined", encode(sync_wire.SpinePulled((b"\x0a" + FINAL.raw,), False))),
    "lanes": ("sync_lanes", encode(sync_wire.Frontier((sync_wire.FrontierRow(LANES[0], 2, b"h" * 32, 1, False),)))),
    "pulled": ("sync_pulled", encode(sync_wire.Pulled((ENTRY.raw,), (ACK_ENTRY.raw,), (encode(EVIDENCE),)))),
    "offer": ("sync_offer", encode(OFFER)),
    "pieced": ("sync_pieced", encode(sync_wire.PiecesPulled(encode(CHUNK)))),
    "snapshot head": ("snapshot_head", encode(SNAPSHOT_HEAD)),
    "snapshot chunk": ("snapshot_chunk", encode(CHUNK)),
    "state piece": ("state_piece", CHUNK.pieces[0]),
    "state item": ("state_item", encode(Item("spine", "", encode([9])))),
    "item proof": ("item_proof", encode(PROOF)),
    "file format": ("file_format", encode(Format(*STATE_FORMAT))),
    "file origin": ("file_origin", MANIFEST.to_cbor()),
    "file links": ("file_links", encode([encode(LINK)])),
    "file bucket": ("file_bucket", encode(Bucket(7, CHUNK.pieces[0]))),
    "op bundle": (
        "op_bundle",
        encode(OpBundle(lane=LANES[0], seq=1, index=1, blocks=(ENTRY.raw,), acks=(ACK_ENTRY.raw,), final=encode(CHAIN))),
    ),
    "proof ask": ("proof_ask", encode(ProofRequest(NETWORK_ID, 3, "spine", ""))),
    "proof answer": (
        "proof_answer",
        encode(ProofResponse(NETWORK_ID, (encode(LINK),), encode(FinalChain((), NEXT_FINAL.raw)), encode(PROOF))),
    ),
    "gossip": ("gossip_message", pack_frames((b"\x01" + ENTRY.raw, b"\x02" + ACK_ENTRY.raw))),
} | {event.verb: (event.verb.replace(".", "_"), event_body(event)) for event in EVENTS}
"""Name → (CDDL rule in schemas/, bytes)."""


def main() -> None:
    """Regenerate the golden file."""
    golden = {name: {"rule": rule, "cbor": data.hex()} for name, (rule, data) in VALUES.items()}
    GOLDEN_PATH.write_text(json.dumps(golden, indent=1) + "\n", encoding="ascii")


if __name__ == "__main__":
    main()
