"""A node's status, the lists of nodes and accounts, and the submission of intents."""

from collections.abc import Iterable, Sequence
from typing import NotRequired, TypedDict

from formation.api import Operation
from formation.api.backups import ShownDrill
from formation.api.home_address import ShownHomeAddress
from formation.api.records import AccountRecordJson, NodeRecordJson, ResourcesJson

# A node that is unreachable for less than this may just be restarting, while its VMs keep running.
UNKNOWN_AFTER_S = 4.0


class Promised(ResourcesJson):
    """Reserved resources."""

    cpu_millis: NotRequired[int]
    """The exact amount in thousandths of a vCPU, if `vcpus` is rounded up."""


class ShownTrialPeriod(TypedDict):
    """The time after a node's upgrade in which it holds the feature level, so that the upgrade can be undone."""

    node: str
    version: str
    """The release that the node runs."""
    previous: str
    """The release to which it can go back, and whose feature level it holds."""
    ends_on: str
    """The expected day in UTC, as YYYY-MM-DD. Only the time in which the node runs counts."""


class FinishedTrialPeriod(TypedDict):
    """The owner's nodes that were in a trial period."""

    ended: list[str]
    """Node ids."""
    failed: dict[str, str]
    """The reason, by node id."""


class ShownNode(NodeRecordJson):
    """A node's advertised record, and whether this node can reach it."""

    live: bool
    silent_s: float
    vms: int
    architecture: NotRequired[str]
    """That of its VMs, if the nodes differ in it."""
    feature_level: NotRequired[str]
    """A release whose features the cluster uses, whatever `version` this node advertises; may be empty."""
    trial_period: NotRequired[ShownTrialPeriod]
    promised: Promised
    """What its VMs reserve."""


class Myself(TypedDict):
    """The responding node."""

    id: str
    name: str
    version: str
    uptime_s: float
    data_dir: str
    """Empty for an account outside the node's household."""
    task_count: int


class Sight(TypedDict):
    """How many voters this node can reach."""

    seen_count: int
    voter_count: int
    partitioned_s: float | None
    """How long too few voters have been reachable; null while enough are."""


class Tolerance(TypedDict):
    """The faults under which the cluster stays correct and accepts writes. A Byzantine voter also counts as a failure."""

    failure_count: int
    """With all voters healthy."""
    byzantine_count: int
    failure_count_now: int
    """In addition to the voters that are offline or banned."""
    byzantine_count_now: int
    text: str
    advice: str
    """What would improve it; empty for the largest committee."""
    command: str


class Network(TypedDict):
    """The cluster that the node belongs to."""

    id: str
    name: str
    voters: int
    quorum_size: int
    fault_count_max: int
    """Byzantine voters that a committee of this size tolerates."""
    offline_count_max: NotRequired[int]
    tolerance: NotRequired[Tolerance]
    sight: Sight


class VoterSummary(TypedDict):
    """A voter, as this node sees it."""

    name: str
    node_id: str
    online: bool
    last_ack_age_s: float | None


class StateSummary(TypedDict):
    """Summary of the replicated state; `/v1/state` has the details."""

    has_quorum: bool
    observed_count: int
    certified_count: int
    uncertified_count: int
    lanes: int
    evidence_count: int
    is_level: bool
    final_count: int
    epoch: int
    height: int
    checkpoint_height: int
    clock_ahead_ms: int
    voters: list[VoterSummary]


class Peer(TypedDict):
    """Summary of a peer; `/v1/peers` has the details."""

    node_id: str
    name: str
    connected: bool
    linked: bool


class HostGpu(TypedDict):
    """A GPU of the host, with the VM that has it, or the reason that it is not offered."""

    address: str
    model: str
    vm_id: str
    why_not: str


class Host(TypedDict):
    """The host's hypervisor and capacity."""

    hypervisor: str
    version: str
    accelerator: str
    why: str
    hint: str
    cordon: str
    capacity: ResourcesJson
    free: Promised
    gpus: list[HostGpu]


class Trouble(TypedDict):
    """A warning and its fix."""

    text: str
    hint: str
    kind: NotRequired[str]
    """The kind of problem, as in docs/reference/operations.md. Advice, which causes no notification, has none."""
    app: NotRequired[str]
    """The app that it concerns, if any."""
    owner: NotRequired[str]
    """That app's account."""
    node_id: NotRequired[str]
    """The machine that is offline, in a problem of the kind `node`."""
    cause_id: NotRequired[str]
    """Identifies a problem that can cause others: an offline machine, by its `node_id`, or a target that cannot be used."""
    part_of: NotRequired[str]
    """The `cause_id` of the problem that causes this one and sums it up. People are shown only that problem."""


def for_people(warnings: Iterable[Trouble]) -> list[Trouble]:
    """Leave out the problems that another one sums up."""
    return [each for each in warnings if "part_of" not in each]


class SoleBackup(TypedDict):
    """A backup set with points that only this node holds."""

    set_id: str
    name: str
    point_count: int
    handover: str
    """`running` if another node is chosen for the set, `possible` if one might still be, and otherwise `none`."""


class Status(TypedDict):
    """Summary of the node and its cluster."""

    node: Myself
    network: Network
    state: StateSummary
    peers: list[Peer]
    host: Host
    vms: dict[str, int]
    """Number of VMs in each phase."""
    sleeping_count: NotRequired[int]
    """How many of the running VMs are asleep."""
    stranded_vms: NotRequired[dict[str, str]]
    """The ids of the VMs that wait for an unreachable node, each with the name of that node."""
    sole_backups: NotRequired[list[SoleBackup]]
    drills: NotRequired[list[ShownDrill]]
    home_addresses: NotRequired[list[ShownHomeAddress]]
    trial_periods: NotRequired[list[ShownTrialPeriod]]
    """Those of all members."""
    warnings: Sequence[Trouble]


class CordonState(TypedDict):
    """Whether the node accepts VMs: `open`, `cordoned` or `draining`."""

    cordon: str


class Token(TypedDict):
    """The position of a write: block `seq` of a lane."""

    lane: str
    seq: int


class Accepted(TypedDict):
    """An intent that has taken effect."""

    object_id: str
    """Id of the affected object; for a VM request, the new VM's id."""
    trace_id: str
    token: Token
    overridden_at_ms: NotRequired[int]
    """The value has a write that is dated later, at this time. To replace that, sign the intent again with a later time."""


GET_STATUS = Operation("GET", "/v1/status", Status)
LIST_NODES = Operation("GET", "/v1/nodes", list[ShownNode])
LIST_ACCOUNTS = Operation("GET", "/v1/accounts", list[AccountRecordJson])
SET_CORDON = Operation("POST", "/v1/cordon", CordonState)
SUBMIT_INTENT = Operation("POST", "/v1/intents", Accepted)
FINISH_TRIAL_PERIOD = Operation("POST", "/v1/trial-period/finish", FinishedTrialPeriod)
