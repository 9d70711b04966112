"""Gives the connected node the ingress role of a lost machine."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec

from formation.api.dns import GET_INGRESS, LIST_LOST_ROLES, SET_INGRESS_ROLE
from formation.api.node import LIST_NODES
from formation.apps.recovery.account_settings import Setting
from formation.client.intents import Account, claim_node
from formation.core.errors import DeniedError, NotFoundError
from formation.core.model.recovery import Part
from formation.core.model.saved_settings import IngressRole


def lost_role(account: Account) -> IngressRole | None:
    """Return the role that the node knows from another of the account's nodes, if that is lost."""
    # The node may be older, or not the account's.
    with suppress(NotFoundError, DeniedError):
        rows = account.api.fetch(LIST_LOST_ROLES, account.account_id)["roles"]
        return msgspec.convert(rows[0], IngressRole) if rows else None
    return None


def missing_role(account: Account, role: IngressRole | None) -> Setting | None:
    """Return the step, unless this node has the role already, or the role's own node is live."""
    if role is None or account.api.fetch(GET_INGRESS)["is_ingress"]:
        return None
    if any(row["node_id"] == role.node_id and row["live"] for row in account.api.fetch(LIST_NODES)):
        return None
    ports = [str(port) for port in (role.http_port, role.https_port) if port]
    ports += (f"{first}-{last}" if first != last else str(first) for first, last in role.port_ranges)
    details = f"this machine then serves what is published, on the ports {', '.join(ports)}"
    if role.acme:
        details += f", and accepts the terms of {role.acme}"
    return Setting(Part.INGRESS, role.node, details, partial(_take_over, role))


def _take_over(role: IngressRole, account: Account) -> None:
    claim_node(account.api, account.signer)
    account.api.post(SET_INGRESS_ROLE, account.account_id, body={"role": msgspec.to_builtins(role)})
