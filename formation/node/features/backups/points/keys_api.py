"""Delivers the keys of a backup set from its owner to a node, through a node that cannot read them.

The request needs no signature: the receiving node accepts only keyrings that the state has, so only their holder can send them.
"""

from __future__ import annotations

from formation.backup.key_bundle import BUNDLE_SIZE_MAX_BYTES
from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.core.ids import NodeId, public_key_of_node
from formation.node.features.backups.access import find_set
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies


class BackupKeysApi:
    """Accepts encrypted keyrings from the API."""

    def __init__(self, local: LocalNode, copies: Copies) -> None:
        self._local = local
        self._copies = copies

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP route."""
        path = "/v1/backups/{id}/keys/{node}"
        return (ApiRoute("POST", path, self.post_backup_keys, body="application/octet-stream", status=204),)

    async def post_backup_keys(self, request: RouteRequest) -> RouteResponse:
        """Give a node the keys of a backup set. The body is a CBOR array of keyrings, in a sealed box for that node's key.

        Raises:
          UsageError: the node id or the body is invalid.
          NotFoundError: there is no such set.
          DeniedError: these are not the set's keys, or the set is restricted to other nodes.
          UnavailableError: that node is not a member, or is unreachable.
        """
        node_id, view = NodeId(request.path["node"]), self._local.state.view
        public_key_of_node(node_id)
        if not 0 < len(request.body) <= BUNDLE_SIZE_MAX_BYTES:
            raise UsageError("invalid keys: the body is empty or too large", hint="send them with formation vm recover")
        set_id = find_set(self._local, request.path["id"]).set_id
        name = self._local.node_name(node_id)
        if not view.may_write(node_id):
            raise UnavailableError(f"{name} is not a member of the cluster", hint="formation node list")
        try:
            await self._copies.keys.deliver(set_id, node_id, request.body)
        except UnavailableError as exc:
            raise UnavailableError(f"cannot deliver the keys to {name}: {exc.message}", hint="formation node list") from exc
        except DecodeError as exc:
            raise UsageError(f"invalid keys: {exc.message}", hint="encrypt them to the node in the path") from exc
        return None
