"""Apps, their ports and host folders, and whether traffic reaches their VMs."""

from typing import Any, Literal, NotRequired, TypedDict

from formation.api import Operation
from formation.api.backups import BackupProgress
from formation.api.records import AppRecordJson


class ShownApp(AppRecordJson):
    """An app and its releases."""

    app_id: str
    """`OWNER/NAME`."""


class SealedProject(TypedDict):
    """The files that a release was made from."""

    boxes: list[str]
    """A sealed box in Base64 for each of the owner's keys."""


class NodePort(TypedDict):
    """A fixed port of a running app that belongs to one of the node's owners."""

    owner: str
    app: str
    service: str
    port: int
    transport: str
    bound_address: NotRequired[str]
    """The only address on which it listens; empty: the node's usual ones."""
    is_here: bool
    """Whether the service runs on this node."""
    problem: str
    """Why this node does not answer on it; empty if it does."""
    needs_process: NotRequired[bool]
    """Whether it closes while the node restarts."""
    local_name: str
    """The app's name on this node's LAN; empty if the node does not answer for it."""
    is_local_name_taken: bool
    """Whether another device on the LAN has that name."""


class NodePorts(TypedDict):
    """Where a node answers on the ports of its owners' apps."""

    node_id: str
    name: str
    address: str
    is_detected: bool
    """Whether the address is the machine's current one. Ports then listen on all of its addresses, or only on 127.0.0.1."""
    is_hidden: bool
    """Whether ports stay on 127.0.0.1 because the machine has a public address."""
    is_routing: bool
    """Whether the node answers on the ports of services that run elsewhere."""
    ports: list[NodePort]
    foreign_ports: list[str]
    """The ports that other programs of the host have, such as `80/tcp`. Only the node's admins see them."""
    home_addresses: NotRequired[dict[str, str]]
    """By owner, the home addresses that some node holds."""


class CheckedNode(TypedDict):
    """Whether a node could open the ports of a plan."""

    name: str
    problems: list[str]
    """For each item of the request, why it could not; empty if it could."""
    is_routing: bool
    has_kernel_path: bool
    has_ipv6: bool
    """Whether its published ports listen on IPv6."""


class Routing(TypedDict):
    """The names of the members, by whether their DNS answers and their ingress use a VM."""

    routed: list[str]
    pending: list[str]
    """Those that do not use it yet, or did not respond in time."""
    unreachable: list[str]
    """Those that are not connected to this node."""


class DataPlace(TypedDict):
    """A place where an app keeps data."""

    place: str
    kind: str
    """`volume`, `state folder`, `state file`, `library`, `host file`, `share` or `NAS volume`."""
    protection: str
    """Which promises hold for it, in one line for people."""


class OfferResult(TypedDict):
    """An offer that was made, or can be made."""

    share: str
    """The name by which a VM requests the folder."""
    owners: str
    """How the owners of files differ from Docker's; empty if they do not."""


class ProxySite(TypedDict):
    """A hostname in a service's labels, with a path that its route matches."""

    vm_id: str
    hostname: str
    path: str


class ShownFolder(TypedDict):
    """An offered folder."""

    path: str
    account: str
    is_read_only: bool
    share: str
    user: int
    """The uid whose rights it is served with."""
    missing: str
    """Why it cannot be mounted now; empty if it can."""
    vms: list[str]
    """The names of the VMs on this node that use it."""


class ShownFolders(TypedDict):
    """A node's offers. A remote caller gets only those to its own account."""

    node_id: str
    may_offer: bool
    """The caller is the operator, on the node's own machine."""
    folders: list[ShownFolder]


class ReplacedFiles(TypedDict):
    """A directory with the files that restores and undone updates have replaced in a host folder. Only its owner deletes it."""

    path: str
    account: str
    share: str
    size_bytes: int
    is_size_complete: bool
    """False: it has more, which could not be read or counted in time."""


class FolderFindings(TypedDict):
    """What a task has found or done in a host folder."""

    path: str
    mount_point: str
    mounted: list[str]
    """Those of the backup's inner mount points at which something is mounted now."""
    exists: bool
    has_restic: bool
    size_bytes: int
    """Of the folder, or of what a restore fetches."""
    is_size_complete: bool
    snapshot: None
    missing_count: int
    changed_count: int
    failed: list[str]
    """The first damaged paths, relative to the folder."""
    failed_count: int
    is_mirrored: NotRequired[bool]
    """No file was restored, because that is left to the app's mirror. Nodes before 0.5.0 omit this."""
    replaced_into: str


class FolderTaskLine(BackupProgress, total=False):
    """A line of the job that measures or restores a host folder."""

    result: FolderFindings


class ShownWorkflows(TypedDict):
    """The workflows of one account or of all. See docs/internals/workflows.md."""

    node_id: str
    is_available: bool
    """Whether all members have a version with workflows."""
    may_run: bool
    """Whether this node is a member, and so can be a runner."""
    workflows: list[dict[str, Any]]


class WorkflowReport(TypedDict):
    """One line of progress. Its text may come from a guest."""

    kind: Literal["done", "failed", "waiting", "output", "note", "warning"]
    service: str
    text: str
    elapsed_s: float


class WorkflowFailure(TypedDict):
    """Why a workflow has failed or is stalled."""

    code: str
    message: str
    hint: str


class WorkflowProgress(TypedDict):
    """What a workflow has reported since a cursor."""

    state: Literal["running", "stalled", "done", "failed", "cancelled"]
    """One that is stalled goes on by itself. A standing one is done until it is due again."""
    cursor: str
    """Pass this as `after`."""
    reports: list[WorkflowReport]
    result: NotRequired[Any]
    error: NotRequired[WorkflowFailure]


class ShownGate(TypedDict):
    """Whether an update keeps traffic from an app."""

    is_closed: bool
    unconfirmed: dict[str, str]
    """The app's nodes that have not confirmed this, by name, with the reasons."""


class BlockedConnection(TypedDict):
    """A destination that an app was denied."""

    permission: str
    """The permission for exactly this destination."""
    at_ms: int
    """The time of the last attempt."""


class NodeAccess(TypedDict):
    """What one node allows an app."""

    node_id: str
    name: str
    is_owned: bool
    """Whether the app's account owns the node."""
    has_app: bool
    allowed: list[str]
    denied: list[str]
    """The permissions that were withdrawn, and that a deployment does not ask for again."""
    vm_reach: list[str]
    """The LAN addresses that the node allows every VM."""
    addresses: list[str]
    """Its own addresses, which `lan` does not include. They are shown only for an app that has a permission."""
    obstacles: dict[str, str]
    """Why the node could not honour a permission."""
    blocked: list[BlockedConnection]
    """The newest is first."""
    problem: str
    """Why the node has not put the permissions in force; empty if it has."""


class ShownAccess(TypedDict):
    """An app's permissions on some nodes. See docs/reference/access.md."""

    node_id: str
    is_local: bool
    """The caller is a user of the node's own machine."""
    is_root: NotRequired[bool]
    """It is root there, and so may let apps run on the host."""
    private_paths: NotRequired[list[str]]
    """For root, the node's keys, socket and data."""
    mesh_range: str
    """The IPv4 range from which services connect to each other; empty if the cluster has none yet."""
    nodes: list[NodeAccess]
    unknown: dict[str, str]
    """The nodes that have not responded, by name, with the reasons."""


LIST_APPS = Operation("GET", "/v1/apps", list[ShownApp])
GET_APP = Operation("GET", "/v1/apps/{name}", ShownApp)
GET_PROJECT = Operation("GET", "/v1/apps/{name}/project", SealedProject, timeout_s=90.0)
# The node gives each of the app's nodes 20 s.
GET_GATE = Operation("GET", "/v1/apps/{name}/gate", ShownGate, timeout_s=45.0)
GET_ACCESS = Operation("GET", "/v1/apps/{name}/access", ShownAccess, timeout_s=30.0)
# The node waits for the owner's other nodes, and for a quorum.
CHANGE_ACCESS = Operation("POST", "/v1/apps/{name}/access", ShownAccess, timeout_s=45.0)
CHECK_PORTS = Operation("POST", "/v1/net/port-checks", list[CheckedNode])
GET_NODE_PORTS = Operation("GET", "/v1/net/ports", NodePorts)
# The node gives each member 6 s.
GET_ROUTING = Operation("GET", "/v1/vms/{ref}/routing", Routing, timeout_s=30.0)
LIST_PROXY_SITES = Operation("GET", "/v1/proxy-sites/{ref}", list[ProxySite])
LIST_FOLDERS = Operation("GET", "/v1/folders", ShownFolders)
LIST_REPLACED_FILES = Operation("GET", "/v1/folders/replaced", list[ReplacedFiles])
OFFER_FOLDER = Operation("POST", "/v1/folders", OfferResult)
RUN_FOLDER_TASK = Operation("POST", "/v1/folders/tasks", FolderTaskLine)
DEFER_FOLDER_TASK = Operation("POST", "/v1/folders/deferred-tasks", FolderTaskLine)
RUN_DEFERRED_FOLDER_TASK = Operation("POST", "/v1/folders/deferred-tasks/runs", FolderTaskLine)
WITHDRAW_FOLDER = Operation("POST", "/v1/folders/withdrawals", list[ShownFolder])
LIST_WORKFLOWS = Operation("GET", "/v1/workflows", ShownWorkflows)
# The node waits for news, and may have to ask the runner.
GET_WORKFLOW_PROGRESS = Operation("GET", "/v1/workflows/{ref}/progress", WorkflowProgress, timeout_s=30.0)
