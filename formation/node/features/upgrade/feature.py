"""Passes requests for an upgrade on to the machine that they name, which alone decides whether to accept them.

Wire format: the request is a `Piece`, and the response is an `UpgradeReport` as JSON, so that nodes of other versions can add
fields. The client sends a wheel piece by piece, and the forwarding node keeps nothing.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Annotated

import msgspec
import trio

from formation.api.upgrade import GET_UPGRADE, PIECE_SIZE_MAX_BYTES, REQUEST_UPGRADE, WHEEL_SIZE_MAX_BYTES, UpgradeReport
from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.node.feature import Feature
from formation.node.http.route import CLIENT_VERSION_HINT, RouteRequest, json_route, parse_body
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, parse_permit
from formation.node.proxy.relay import reading_response
from formation.node.queries.local import LocalNode

if TYPE_CHECKING:
    from formation.node.features.upgrade.service import Upgrades

PROTOCOL = "/formation/upgrade/1"
REQUEST_SIZE_MAX_BYTES = PIECE_SIZE_MAX_BYTES + 2 * PERMIT_SIZE_MAX_BYTES
# A command's output at its limits, even if JSON escapes every character.
RESPONSE_SIZE_MAX_BYTES = 256 * 1024
# Long enough for a piece at 50 kbit/s.
RESPONSE_TIMEOUT_S = 25.0


class Piece(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A request to another node. Only one with the verb `upgrade.install` has data."""

    permit: Annotated[bytes, msgspec.Meta(max_length=PERMIT_SIZE_MAX_BYTES)]
    offset: int = 0
    data: bytes = b""
    is_last: bool = False


class UpgradeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A signed request to install a wheel, with a piece of that wheel, or to undo the latest upgrade."""

    permit: Annotated[bytes, msgspec.Meta(max_length=PERMIT_SIZE_MAX_BYTES)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=WHEEL_SIZE_MAX_BYTES)] = 0
    data: Annotated[bytes, msgspec.Meta(max_length=PIECE_SIZE_MAX_BYTES)] = b""
    is_last: bool = False
    """The wheel is complete with this piece, and is to be installed."""


class UpgradeApi:
    """Serves these requests from the API and from other nodes."""

    def __init__(self, local: LocalNode, owners: OwnerSettings) -> None:
        self._local, self._owners = local, owners

    @cached_property
    def _upgrades(self) -> Upgrades:
        from formation.node.features.upgrade.service import Upgrades

        return Upgrades(self._local)

    async def get_upgrade(self, request: RouteRequest) -> UpgradeReport:
        """Report what a machine runs, and its latest upgrade. The permit's verb is `upgrade.read`.

        The machine's own unix socket needs no permit.

        Raises:
          DeniedError: the permit's key is not in that machine's `node.upgraders`.
          UnavailableError: the machine does not respond.
        """
        node_id = self._local.find_node(request.path["ref"])
        if node_id == self._local.node_id and request.is_local:
            return await self._upgrades.report()
        return await self._send(node_id, Piece(request.permit))

    async def post_upgrade(self, request: RouteRequest) -> UpgradeReport:
        """Send a machine a piece of a wheel, which it installs after the last one, or have it undo its latest upgrade.

        The permit's verb is `upgrade.install` or `upgrade.undo`. The unix socket needs it too.

        Raises:
          DeniedError: the permit's key is not in that machine's `node.upgraders`, or it has signed something else.
          ConflictError: the machine is being upgraded, or cannot be upgraded in this way.
          UnavailableError: the machine does not respond.
        """
        body = parse_body(request.body, UpgradeRequest)
        return await self._send(self._local.find_node(request.path["ref"]), Piece(*msgspec.structs.astuple(body)))

    async def _send(self, node_id: NodeId, piece: Piece) -> UpgradeReport:
        if not piece.permit:
            raise UsageError("a request for an upgrade needs a signed permit", hint=CLIENT_VERSION_HINT)
        account = parse_permit(piece.permit).account_id
        report = await (self._carry_out(piece) if node_id == self._local.node_id else self._forward(node_id, piece))
        report["is_owned"] = node_id in self._owners.verified_peers(account)
        return report

    async def _forward(self, node_id: NodeId, piece: Piece) -> UpgradeReport:
        with reading_response(self._local, node_id), trio.move_on_after(RESPONSE_TIMEOUT_S):
            p2p = self._local.p2p
            return parse_report(
                await p2p.request(node_id, PROTOCOL, encode(piece), response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
            )
        raise UnavailableError(f"node {self._local.node_name(node_id)} does not respond", hint="formation status")

    async def serve(self, _caller: NodeId, payload: bytes) -> bytes:
        """Serve another node's request. Which node has passed it on does not matter."""
        return msgspec.json.encode(await self._carry_out(decode(payload, Piece)))

    async def _carry_out(self, piece: Piece) -> UpgradeReport:
        await self._upgrades.carry_out(piece.permit, offset=piece.offset, data=piece.data, is_last=piece.is_last)
        return await self._upgrades.report()


def parse_report(data: bytes) -> UpgradeReport:
    """Decode another node's response. Raises DecodeError."""
    try:
        return msgspec.json.decode(data, type=UpgradeReport)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError("the report of an upgrade is malformed") from exc


def upgrade_feature(local: LocalNode, owners: OwnerSettings) -> Feature:
    """Declare the feature."""
    api = UpgradeApi(local, owners)
    local.p2p.serve_requests(PROTOCOL, api.serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES, is_bulk=True)
    return Feature(
        name="upgrade",
        routes=(
            json_route(GET_UPGRADE, api.get_upgrade),
            # Base64 adds a third.
            json_route(REQUEST_UPGRADE, api.post_upgrade, body=UpgradeRequest, body_size_max_bytes=2 * PIECE_SIZE_MAX_BYTES),
        ),
    )
