"""Cells (federated clusters), and the verified reads of their state."""

from typing import Any, TypedDict

from formation.api import Operation


class CellProof(TypedDict):
    """The checkpoint that proves an item of another cluster, and the node that served it."""

    height: int
    root: str
    time_ms: int
    age_ms: int
    epoch: int
    signers: list[str]
    quorum_size: int
    link_count: int
    server: str
    server_node_id: str


class ShownCell(TypedDict):
    """A cell's record in the root cell."""

    name: str
    network_id: str
    network: str
    owner: str
    fence: list[int]
    epoch: int
    voters: list[str]
    quorum_size: int
    servers: list[str]
    manifest_base64: str
    proof: CellProof | None
    """Null if the record is from this cluster's own state."""


class CellItem(TypedDict):
    """An item of another cluster's state, or its proven absence."""

    cell: str
    network_id: str
    kind: str
    section: str
    id: str
    is_there: bool
    value: Any
    value_base64: str | None
    proof: CellProof
    record_proof: CellProof | None
    """The proof of the cell's own record, if that came from the root cell."""


class CellLinks(TypedDict):
    """The proofs of a cluster's committee changes, in base64."""

    epoch: int
    groups: list[list[str]]
    proof: CellProof


class RootCell(TypedDict):
    """The root cell, and the voters that have approved a pending one. `network_id` is empty until one is set."""

    network_id: str
    network: str
    epoch: int | None
    voters: list[str]
    servers: list[str]
    agreed: list[str]
    agreed_count: int
    needed_count: int


class ImportedAccount(TypedDict):
    """An account's keys at a height of the root cell."""

    account_id: str
    key: str
    recovery_key: str
    root_height: int


LIST_CELLS = Operation("GET", "/v1/cells", list[ShownCell])
GET_CELL = Operation("GET", "/v1/cells/{name}", ShownCell)
READ_CELL = Operation("POST", "/v1/cells/read", CellItem)
FETCH_CELL_LINKS = Operation("POST", "/v1/cells/links", CellLinks)
GET_ROOT = Operation("GET", "/v1/root", RootCell)
SET_ROOT = Operation("POST", "/v1/root", RootCell)
IMPORT_ACCOUNT = Operation("POST", "/v1/accounts/{id}/import", ImportedAccount)
