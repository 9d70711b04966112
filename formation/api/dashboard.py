"""The dashboard's sessions, and the messages between the node and the process that works for a session."""

from typing import Literal, NotRequired, TypedDict

from formation.api import Operation


class KeyPlace(TypedDict):
    """Where the caller's account key is on the node's machine. The node never reads these files."""

    account: str
    key_file: str
    passphrase_file: str
    home: str
    """Empty: the home directory of the caller's user."""


class Pairing(TypedDict):
    """How another device reaches the dashboard."""

    host: str
    """A hostname or an IPv4 address; empty: the node's address in its LAN."""
    port: int


class LinkRequest(TypedDict, total=False):
    """What the session of a sign-in link may do."""

    permits: dict[str, str]
    """By VM id, a permit to read its log."""
    consoles: dict[str, str]
    key: KeyPlace
    may_act: bool
    name: str
    pairing: Pairing


class ShownSession(TypedDict):
    """A browser that is signed in."""

    id: str
    name: str
    account: str
    address: str
    is_paired: bool
    may_act: bool
    created_ms: int
    used_ms: int
    expires_ms: int


class Revocation(TypedDict, total=False):
    """The sessions to end."""

    sessions: list[str]
    """Their ids or names."""
    is_all: bool
    """This also ends the links that nobody has opened."""


LIST_SESSIONS = Operation("GET", "/v1/dashboard/sessions", list[ShownSession])
REVOKE_SESSIONS = Operation("POST", "/v1/dashboard/revocations", list[ShownSession])

Change = Literal[
    "restart",
    "stop",
    "start",
    "backup",
    "drill",
    "check",
    "update",
    "rollback",
    "open",
    "remove",
    "restore",
    "deploy",
    "recover",
    "notify",
    "target",
]


class TargetForm(TypedDict):
    """A new backup target with its credentials."""

    name: str
    location: str
    key_id: NotRequired[str]
    secret: NotRequired[str]
    """S3's secret key, an SFTP password, or a private SSH key."""


class Action(TypedDict):
    """What a browser asks for."""

    kind: Change
    app: str
    """Empty for `recover`, `notify` and `target`, which concern all apps."""
    service: NotRequired[str]
    release: NotRequired[int]
    at: NotRequired[str]
    target: NotRequired[str]
    compose: NotRequired[str]
    variables: NotRequired[str]
    version: NotRequired[str]
    """Identifies the Compose file from which an edit has started."""
    kept_variables: NotRequired[dict[str, str | None]]
    """The stored variables that stay, each with its new value or null. By default, all stay."""
    folders: NotRequired[Literal["missing", "overwrite", "keep"]]
    deletes_data: NotRequired[bool]
    url: NotRequired[str]
    """That of a new destination for notifications."""
    new_target: NotRequired[TargetForm]


class Beginning(TypedDict):
    """What a worker needs to finish an action after a restart of the node. It is stored, so it has no secret."""

    action: Action
    subject: str
    """The app that it changes or makes."""
    before: str
    """Identifies the last change or update of that app before the action."""
    begun_ms: int
    choices: NotRequired[dict[str, tuple[int, str]]]
    """By id, the generation and the desired state of each of the app's VMs before a start, stop or restart."""


class Reading(TypedDict):
    """Work that changes nothing."""

    kind: Literal["identify", "permit", "watch", "search", "settings"]
    subject: str
    """The VM of a permit, or the app to watch or to search."""
    shows_files: NotRequired[bool]
    search: NotRequired[str]


class Assignment(TypedDict):
    """The first line of a worker's input. Each other one answers a message, or cancels the action."""

    socket: str
    key: KeyPlace
    action: NotRequired[Action]
    confirmed: NotRequired[list[str]]
    """For a recovery that goes on after the node's restart, the lines of its handover."""
    resumed: NotRequired[Beginning]
    """For another action that goes on after a restart."""
    reading: NotRequired[Reading]


class Question(TypedDict):
    """What the owner must confirm."""

    title: str
    plan: list[str]
    cautions: list[str]
    verb: str
    """The label of the button that confirms it."""


class Link(TypedDict):
    """An address that a result leads to."""

    url: str
    remark: str


class Result(TypedDict):
    """How an action has ended."""

    text: str
    urls: NotRequired[list[Link]]
    app: NotRequired[str]
    """Another app that it has made."""


class Failure(TypedDict):
    """The fields of an error."""

    code: str
    message: str
    hint: str


class Step(TypedDict):
    """A report of progress, as in `AppProgress`."""

    kind: str
    text: str


class Message(TypedDict, total=False):
    """A line of a worker's output has one of these. Those of `watch` have others, which only the browser reads."""

    step: Step
    question: Question
    handover: list[str]
    """A recovery is about to restart the node, and its owner has confirmed these lines."""
    beginning: Beginning
    """The action is about to change something, and waits until the node has stored this."""
    result: Result
    error: Failure
