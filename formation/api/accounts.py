"""Accounts, with their values and claims, and the roles on their VMs."""

from typing import TypedDict

from formation.api import Operation
from formation.api.cluster import NamedNode
from formation.api.records import AccountRecordJson


class ShownDelegation(NamedNode):
    """A node's right to write for an account."""

    verbs: list[str]
    prefix: str
    expires_ms: int
    has_ended: bool


class ShownAccount(AccountRecordJson):
    """An account's current keys (in hex), its delegations, and its use of the replicated state."""

    handle: str
    key: str
    is_rotated: bool
    recovery_key: str
    delegations: list[ShownDelegation]
    object_count: int
    size_bytes: int
    spine_time_ms: int


class ShownGrant(TypedDict):
    """An account's role on a VM."""

    account_id: str
    role: str
    handle: str


class ShownGrants(TypedDict):
    """A VM's owner and granted roles."""

    vm_id: str
    owner: str
    owner_handle: str
    offered_to: str
    grants: list[ShownGrant]


class ShownValue(TypedDict):
    """A key's value and counter."""

    account: str
    key: str
    value_base64: str | None
    text: str | None
    """Null unless the value is valid UTF-8."""
    count: int
    seen: list[str]
    """The writes that a removal must name."""


class ShownClaim(TypedDict):
    """An exclusive claim of an account or a node."""

    id: str
    space: str
    key: str
    owner: str
    owner_name: str
    fence: list[int]
    granted_ms: int
    expires_ms: int
    left_ms: int | None
    """Null if the claim does not expire."""
    note: str


GET_ACCOUNT = Operation("GET", "/v1/accounts/{id}", ShownAccount)
LIST_GRANTS = Operation("GET", "/v1/vms/{ref}/grants", ShownGrants)
GET_VALUE = Operation("GET", "/v1/values", ShownValue)
LIST_VALUES = Operation("GET", "/v1/values", list[ShownValue])
LIST_CLAIMS = Operation("GET", "/v1/claims", list[ShownClaim])
