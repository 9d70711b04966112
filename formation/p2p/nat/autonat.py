"""AutoNAT v1 client and server: peers dial each other back to test reachability.

The server dials only the IP address that the request came from (any port, at most ADDRESS_COUNT_MAX attempts), so it cannot be
used to probe third parties. The rate limit is per source address, because keys are cheap.

py-libp2p's AutoNAT is not used: it yields one status for the host, while `ReachService` needs a result per address and per
observer, and this code runs on the `Routes` interface with the limits below.
"""

from __future__ import annotations

import trio

from formation.core.errors import DecodeError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.connections import group_of
from formation.p2p.limits.rate import Rate
from formation.p2p.nat.connections import Routes, in_time
from formation.p2p.nat.wire import (
    AUTONAT_PROTOCOL,
    DialAnswer,
    DialRequest,
    DialStatus,
    decode_dial_request,
    decode_dial_response,
    encode_dial_request,
    encode_dial_response,
    receive_message,
    send_message,
)
from formation.p2p.transport import ByteStream, Transport
from formation.p2p.wire.multiaddrs import endpoint_of, same_ip

# Per request; each address costs a SYN or two and a handshake.
ADDRESS_COUNT_MAX = 3
# Per minute. A node tests one or two addresses, again after a change, and several nodes may share one NAT.
ASKED_PER_GROUP_MAX = 24
ASKED_MAX = 240
# Each dial holds a socket for seconds. Further requests are rejected, and their clients try another peer.
DIAL_CONCURRENCY_MAX = 16
# Longer than ADDRESS_COUNT_MAX dials that time out (5 s each).
ANSWER_TIMEOUT_S = 20.0
RECEIVE_TIMEOUT_S = 5.0


class AutoNat:
    """Sends and serves dial-back requests."""

    def __init__(self, transport: Transport, routes: Routes) -> None:
        self._transport = transport
        self._routes = routes
        self._asked = Rate(count_max=ASKED_MAX, per_key_max=ASKED_PER_GROUP_MAX)
        self._dialling_count = 0
        self.refused_count = 0
        transport.serve_stream(AUTONAT_PROTOCOL, self._serve)

    async def request_dial_back(self, node_id: NodeId, address: str) -> str:
        """Request a dial-back at an address from a connected peer. Return "" on success, else the cause of the failure.

        Raises:
          UnavailableError: the peer does not serve AutoNAT, rejected the request or did not respond.
          DecodeError: the response is malformed.
        """
        with trio.move_on_after(ANSWER_TIMEOUT_S) as scope:
            stream = await self._transport.open_stream(node_id, AUTONAT_PROTOCOL)
            try:
                request = DialRequest(node_id=self._transport.node_id, addresses=(address,))
                await send_message(stream, encode_dial_request(request))
                answer = decode_dial_response(await receive_message(stream))
            finally:
                await stream.aclose()
        if scope.cancelled_caught:
            raise UnavailableError("dial-back request timed out")
        if answer.status == DialStatus.OK:
            # Other implementations also dial the address that they observe, which says nothing about the requested one.
            if answer.address not in ("", address):
                raise UnavailableError(f"the peer dialled {answer.address} instead of {address}")
            return ""
        if answer.status == DialStatus.DIAL_ERROR:
            return answer.text or "not reached"
        raise UnavailableError(f"dial-back request rejected: {answer.text or status_text(answer.status)}")

    async def _serve(self, node_id: NodeId, stream: ByteStream) -> None:
        with in_time(RECEIVE_TIMEOUT_S):
            try:
                request = decode_dial_request(await receive_message(stream))
            except DecodeError:
                await send_message(stream, encode_dial_response(DialAnswer(status=DialStatus.BAD_REQUEST)))
                raise
        await send_message(stream, encode_dial_response(await self._dial_back(node_id, request)))

    async def _dial_back(self, node_id: NodeId, request: DialRequest) -> DialAnswer:
        hosts = [route.host for route in self._routes.routes(node_id) if not route.is_relayed and route.host]
        allowed = [
            address
            for address in request.addresses
            if (end := endpoint_of(address)) is not None and any(same_ip(end[0], host) for host in hosts)
        ]
        why_not = self._rejection_reason(node_id, request, hosts, allowed)
        if why_not:
            self.refused_count += 1
            return DialAnswer(status=DialStatus.DIAL_REFUSED, text=why_not)
        fault = ""
        self._dialling_count += 1
        try:
            for address in allowed[:ADDRESS_COUNT_MAX]:
                try:
                    await self._routes.probe(node_id, address)
                except UnavailableError as exc:
                    fault = exc.message
                else:
                    return DialAnswer(status=DialStatus.OK, address=address)
        finally:
            self._dialling_count -= 1
        return DialAnswer(status=DialStatus.DIAL_ERROR, text=fault)

    def _rejection_reason(self, node_id: NodeId, request: DialRequest, hosts: list[str], allowed: list[str]) -> str:
        """Return the reason to reject a request, or "" to accept it."""
        if not hosts:
            return "no direct connection to the requesting peer"
        if request.node_id != node_id or not allowed:
            return "address does not belong to the requesting peer"
        if self._dialling_count >= DIAL_CONCURRENCY_MAX:
            return "too many concurrent requests"
        if not self._asked.take(group_of(hosts[0]), now_s=trio.current_time()):
            return "rate limit exceeded"
        return ""


def status_text(status: int) -> str:
    """Describe an AutoNAT status code."""
    try:
        return DialStatus(status).name.lower().replace("_", " ")
    except ValueError:
        return f"status {status}"
