"""The cluster's membership: voters, invitations, peers, leaving and recovery."""

from typing import NotRequired, Required, TypedDict

from formation.api import Operation
from formation.api.node import Peer, SoleBackup, Trouble, VoterSummary
from formation.api.records import PortMappingJson


class NamedNode(TypedDict):
    """A node's id and name."""

    node_id: str
    name: str


class VoterSeat(VoterSummary):
    """A voter, with the addresses that the committee records."""

    addresses: list[str]


class NewVoter(NamedNode):
    """A node that a change would add to the committee."""

    addresses: list[str]


class VoterChange(TypedDict, total=False):
    """A change of the committee. Version 0.1.0 sends none of these fields."""

    change_id: str
    add: list[NewVoter]
    remove: list[NamedNode]
    is_dismissal: bool


class VoterMotion(VoterChange):
    """A change for an account to sign."""

    motion: str
    """Its CBOR encoding, in base64."""


class VoterPlan(TypedDict):
    """The response to a dry run."""

    motions: list[VoterMotion]
    can_sign: bool


class VoterProposal(VoterChange):
    """A pending change, with the names of the voters that have approved it (`by`) and of the others (`missing`)."""

    command: str
    seats: list[NamedNode]
    by: list[str]
    agreed_count: int
    needed_count: int
    missing: list[str]
    expires_ms: NotRequired[int | None]
    waiting: NotRequired[Trouble | None]


class VoterDecision(TypedDict):
    """A change that is decided, and is taking effect."""

    height: int
    command: str


class AdmittedNode(NamedNode):
    """A node that may write, and the voter that admitted it."""

    by: str
    by_id: NotRequired[str]


class ShownVoters(TypedDict):
    """The committee, its pending changes, and the admitted nodes."""

    epoch: int
    quorum_size: int
    seats: list[VoterSeat]
    decided: VoterDecision | None
    admitted: list[AdmittedNode]
    height: NotRequired[int]
    proposals: list[VoterProposal]


class ShownInvitation(TypedDict):
    """An invitation, and the node that has used it, if any."""

    id: str
    key: str
    status: str
    is_voter: bool
    expires_ms: int
    dial: NotRequired[str]
    issuer: str
    issuer_name: str
    account: str
    node_id: str
    node_name: str


class ReachableMember(TypedDict):
    """A member that an invited machine can contact."""

    node_id: str
    addresses: list[str]


class InvitationResult(TypedDict, total=False):
    """The rest of a token; only the id after a revocation. Version 0.2.0 omits `evidence`, `port` and `port_mapping`."""

    id: Required[str]
    evidence: dict[str, str]
    """What this node knows about some of the members' addresses."""
    port: int
    port_mapping: PortMappingJson | None
    members: list[ReachableMember]
    epoch: int
    committee_hash: str
    security: str
    network_key: str


class OwnerKeyStored(TypedDict):
    """An empty confirmation."""


class ShownPeer(Peer):
    """A peer's connection and score."""

    is_voter: bool
    is_known: bool
    since_s: float | None
    addresses: list[str]
    score: float
    offence_count: int
    last_offence: str
    refused_by: str
    """`ban`, `score` or the name of a setting; empty if the peer may connect."""
    banned_for_s: float | None
    """Null if the ban does not expire."""


class UnbannedPeer(ShownPeer):
    """A peer after its ban was lifted."""

    was_banned: bool


class PeerPing(NamedNode):
    """One round trip to a peer."""

    latency_ms: float


class LeavingNode(TypedDict, total=False):
    """A node's role and paths, and what only it holds."""

    node_id: str
    name: str
    cluster: str
    is_voter: bool
    may_write: bool
    sole_images: list[str]
    sole_backups: list[SoleBackup]
    data_dir: Required[str]
    manifest: Required[str]
    network_key: Required[str]


class AffectedVm(TypedDict):
    """A VM that a cluster's recovery affects."""

    vm_id: str
    name: str
    node: str
    failover_s: int
    has_points: bool
    keeps_data: NotRequired[bool]
    change: NotRequired[str]
    """For a VM of this node: `deleted`, `unknown`, `moved`, `owner` or `spec`."""


class SuccessorSummary(TypedDict):
    """How a successor cluster's state differs from this node's."""

    voters: list[NamedNode]
    members: list[NamedNode]
    lost: list[NamedNode]
    is_member: bool
    kept: dict[str, int]
    """The number of `vms`, `images`, `accounts` and `values`."""
    lost_vms: list[AffectedVm]
    changed_vms: list[AffectedVm]


class RecoveryPlan(SuccessorSummary):
    """The move to a successor cluster."""

    action: str
    """`found`, `follow` or `none`."""
    is_done: bool
    name: str
    network_id: str
    node_id: str
    source: str
    last_height: int
    dropped_height_count: int
    pending_count: int
    manifest: str
    old_state: str
    plan: str
    """The digest that confirms this plan."""


GET_VOTERS = Operation("GET", "/v1/voters", ShownVoters)
CHANGE_VOTERS = Operation("POST", "/v1/voters", ShownVoters)
PLAN_VOTERS = Operation("POST", "/v1/voters", VoterPlan)
LIST_INVITATIONS = Operation("GET", "/v1/invitations", list[ShownInvitation])
WRITE_INVITATION = Operation("POST", "/v1/invitations", InvitationResult)
STORE_OWNER_KEY = Operation("POST", "/v1/invitations/owner-key", OwnerKeyStored)
LIST_PEERS = Operation("GET", "/v1/peers", list[ShownPeer])
GET_PEER = Operation("GET", "/v1/peers/{ref}", ShownPeer)
BAN_PEER = Operation("POST", "/v1/peers/{ref}/ban", ShownPeer)
UNBAN_PEER = Operation("POST", "/v1/peers/{ref}/unban", UnbannedPeer)
PING_PEER = Operation("POST", "/v1/peers/{ref}/ping", PeerPing)
LEAVE_CLUSTER = Operation("POST", "/v1/leave", LeavingNode)
# The node dials every member, and may fetch a whole state from each.
RECOVER_CLUSTER = Operation("POST", "/v1/cluster/recover", RecoveryPlan, timeout_s=900.0)
