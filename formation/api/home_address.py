"""An owner's address on the LAN that belongs to no machine."""

from typing import TypedDict

from formation.api import Operation


class ShownHomeAddress(TypedDict):
    """A home address, as one node sees it."""

    address: str
    """Empty if the account has none."""
    holder: str
    """The name of the node that holds it; empty if none does."""
    standbys: list[str]
    """The names of the nodes that could take it."""
    problem: str
    """Why no node holds it; empty if one does, or if that is not known yet."""
    hint: str
    bound_elsewhere: list[str]
    """The ports that do not answer at it because they are bound to another private address, as `APP (ADDRESS:PORT/udp)`."""


class SuggestedAddress(TypedDict):
    """An address at which no device answers now."""

    address: str


GET_HOME_ADDRESS = Operation("GET", "/v1/owners/{ref}/address", ShownHomeAddress)
SUGGEST_HOME_ADDRESS = Operation("GET", "/v1/owners/{ref}/address/suggestion", SuggestedAddress)
# The node tells the owner's other nodes, and waits for a holder.
SET_HOME_ADDRESS = Operation("POST", "/v1/owners/{ref}/address", ShownHomeAddress, timeout_s=60.0)
REMOVE_HOME_ADDRESS = Operation("POST", "/v1/owners/{ref}/address/remove", ShownHomeAddress, timeout_s=30.0)
