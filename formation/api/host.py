"""The administration of one node: its checks, log level, sharing policy and notifications."""

from typing import Literal, NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import LimitsJson, SharingPolicyJson


class ShownFinding(TypedDict):
    """The result of a check."""

    name: str
    mark: str
    """`ok`, `skip`, `note`, `warn` or `fail`."""
    text: str
    fix: str


class ShownLogLevel(TypedDict):
    """The minimum level that is logged."""

    level: str


class AccountUsage(TypedDict):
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
    limits: LimitsJson | None
    """Null: the account is denied."""
    over: list[Literal["vcpus", "memory", "disk"]]
    """The limits that the account exceeds, for example because they were lowered."""


class ShownPolicy(TypedDict):
    """This node's sharing policy, and what accounts use there."""

    node: str
    policy: SharingPolicyJson
    usage: list[AccountUsage]
    unpublished: str
    """Why other nodes do not know this policy yet; empty if they do. This node enforces it regardless."""


class EvictionResult(TypedDict):
    """The result of evicting or permitting a VM."""

    vm_id: str
    name: str
    outcome: Literal["moved", "stopped", "stopping", "unmovable", "permitted"]
    """`unmovable`: nothing has changed."""
    node: str
    """The node that has the VM now."""
    reason: str
    """Why the VM cannot move."""


class OwnedNodes(TypedDict):
    """The ids of the nodes that an account owns."""

    nodes: list[str]


class HouseholdMember(TypedDict):
    """An account that owns the node, or has made a change through its unix socket."""

    account: str
    handle: str
    is_owner: bool


class ShownDestination(TypedDict):
    """A destination of notifications."""

    name: str
    is_heartbeat: bool
    error: str | None
    """Why this node's latest call failed; empty if it succeeded, and null if there was none since the node started."""


class ShownDestinations(TypedDict):
    """Destinations, and the names of the account's nodes."""

    destinations: list[ShownDestination]
    nodes: list[str]
    nodes_behind: list[str]
    """The nodes that have not confirmed the latest change."""


# The node calls up to eight destinations in turn, each for at most 45 seconds.
_NOTIFY_TIMEOUT_S = 400.0


class DashboardLink(TypedDict):
    """A link that signs one browser in."""

    address: str
    url: str
    expires_in_s: float
    may_act: NotRequired[bool]
    fingerprint: NotRequired[str]
    """For another device, the SHA-256 hash of the self-signed certificate; empty if the address has one from an authority."""


OPEN_DASHBOARD = Operation("POST", "/v1/dashboard", DashboardLink, timeout_s=70.0)
# The node gives each check 10 s, and then reports the one that is slow.
RUN_DOCTOR = Operation("GET", "/v1/doctor", list[ShownFinding], timeout_s=30.0)
GET_LOG_LEVEL = Operation("GET", "/v1/log/level", ShownLogLevel)
SET_LOG_LEVEL = Operation("POST", "/v1/log/level", ShownLogLevel)
LIST_USAGE = Operation("GET", "/v1/usage", list[AccountUsage])
GET_SHARING = Operation("GET", "/v1/sharing", ShownPolicy)
CHANGE_ACCESS = Operation("POST", "/v1/sharing/accounts", ShownPolicy)
# The node's limits for waiting until a VM is ready and for migrating it, plus a margin.
EVICT_VM = Operation("POST", "/v1/sharing/evictions", EvictionResult, timeout_s=4500.0)
LIST_HOUSEHOLD = Operation("GET", "/v1/household", list[HouseholdMember])
FORGET_ACCOUNT = Operation("POST", "/v1/household/{ref}/remove", list[HouseholdMember])
CLAIM_NODE = Operation("POST", "/v1/owners", OwnedNodes)
SET_LOGINS = Operation("POST", "/v1/owners/{ref}/logins", OwnedNodes)
LIST_DESTINATIONS = Operation("GET", "/v1/notifications/{ref}", ShownDestinations)
ADD_DESTINATION = Operation("POST", "/v1/notifications/{ref}", ShownDestinations, _NOTIFY_TIMEOUT_S)
REMOVE_DESTINATION = Operation("POST", "/v1/notifications/{ref}/remove", ShownDestinations, _NOTIFY_TIMEOUT_S)
TEST_DESTINATIONS = Operation("POST", "/v1/notifications/{ref}/test", ShownDestinations, _NOTIFY_TIMEOUT_S)
