"""Reads and changes what an app may use of its nodes and their LANs."""

from __future__ import annotations

from base64 import urlsafe_b64encode
from collections.abc import Callable, Collection, Iterable

from formation.api.apps import CHANGE_ACCESS, GET_ACCESS, NodeAccess, ShownAccess
from formation.client.intents import network_id_of, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.core.errors import ConflictError, DeniedError, NotFoundError
from formation.core.model.workload.host.access import ACCESS_VERB, allow_command, is_for_host, is_local, parse_permission
from formation.releases import Capability


def get_access(api: Client, owner: str, app: str, *, node_ids: Iterable[str] = ()) -> ShownAccess | None:
    """Return an app's access on the connected node, its own nodes and these; None if the connected node is too old."""
    try:
        return api.fetch(GET_ACCESS, app, query={"owner": owner, "nodes": ",".join(node_ids)})
    except NotFoundError:
        return None


def app_access(api: Client, owner: str, app: str) -> list[NodeAccess]:
    """Return an app's access on the nodes that it runs on, or else on the connected one."""
    try:
        shown = get_access(api, owner, app)
    except DeniedError:
        # The API token may read an app, but not where it connects to.
        return []
    nodes = shown["nodes"] if shown else []
    return [each for each in nodes if each["has_app"]] or nodes


def change_access(
    api: Client,
    find_signer: Callable[[], Signer],
    app: str,
    *,
    owner: str,
    allow: Iterable[str] = (),
    deny: Iterable[str] = (),
    is_reset: bool = False,
) -> ShownAccess:
    """Change an app's permissions. On the node's own machine, that needs no key."""
    body = {
        "owner": owner,
        "allow": list(map(parse_permission, allow)),
        "deny": list(map(parse_permission, deny)),
        "is_reset": is_reset,
    }
    if (shown := get_access(api, owner, app)) is None:
        message = f"cannot change the access of {app}: the connected node runs a version before {Capability.APP_ACCESS.since}"
        raise ConflictError(message, hint="upgrade it, or list the addresses in its setting node.vm_reach")
    if not shown["is_local"]:
        permit = sign_permit(find_signer(), network_id_of(api), ACCESS_VERB, shown["node_id"])
        body["permit"] = urlsafe_b64encode(permit).decode()
    return api.post(CHANGE_ACCESS, app, body=body)


def connected_node(shown: ShownAccess) -> NodeAccess:
    """Return the part about the node that has responded."""
    return next(each for each in shown["nodes"] if each["node_id"] == shown["node_id"])


def how_to_allow(node: NodeAccess, app: str, permissions: Collection[str], *, owner: str) -> str:
    """Return a hint with the command that allows permissions on a node."""
    if node["is_owned"] and not any(map(is_local, permissions)):
        return f"allow it with: {allow_command(app, permissions)}"
    sudo = "sudo " if any(map(is_for_host, permissions)) else ""
    return f"allow it on the machine {node['name']} with: {sudo}{allow_command(app, permissions, account=owner)}"
