"""The network side of `formation join`: reaches a member that the token names, without running a node.

The handshake proves the member's id, and the token fixes the cluster's id, so a member can refuse or stall but not mislead.
If the members dial this machine (see `dial_out`), it listens under the invitation's key instead. The requests are the same.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from formation.core.codec import decode, encode
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.owner_key import OwnerKey, open_owner_key
from formation.core.errors import (
    ConflictError,
    DecodeError,
    FormationError,
    HostError,
    NotFoundError,
    RemoteFault,
    UnavailableError,
)
from formation.core.event import InvitationRedeemed
from formation.core.event.invitation import redeem_statement
from formation.core.ids import NetworkId, NodeId
from formation.core.manifest import Manifest, parse_manifest
from formation.core.model.join_token import JoinToken, Member, outside_fixes
from formation.core.model.peer_address import host_and_port, is_public_address
from formation.node.features.cluster import join_wire
from formation.node.features.cluster.join_wire import JoinRequest, JoinResponse
from formation.p2p.router.rpc import Requests
from formation.p2p.transport import Transport
from formation.p2p.wire.multiaddrs import is_circuit
from formation.supervision import TaskStatus

# Delay between the dials of one member's addresses (RFC 8305).
DIAL_STAGGER_S = 0.25
# Longer than a member waits for a redemption to become final.
REQUEST_TIMEOUT_S = 30.0
PROBE_TIMEOUT_S = 2.0
# Several of the members' attempts, each of which may first have to time out.
DIALLED_TIMEOUT_S = 45.0
# A member may not have a new invitation yet, and a busy one may miss a handshake's deadline.
ROUND_COUNT, ROUND_PAUSE_S = 2, 1.5
# How the library's Noise and TLS handshakes report a peer with another key.
_OTHER_PEER = re.compile("peer id (does not correspond|mismatch)", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """A member's verified response."""

    manifest: Manifest
    bootstrap: dict[NodeId, tuple[str, ...]]
    """Members' addresses, beginning with the one that worked."""
    is_unneeded: bool
    owner_key: OwnerKey | None = None


@dataclass(slots=True)
class _Failures:
    unreached: dict[str, str] = field(default_factory=dict)
    """Address → why the dial failed."""
    errors: list[FormationError] = field(default_factory=list)
    """These errors came from members that were reached."""


async def request_join(
    token: JoinToken,
    *,
    node_key: KeyPair,
    name: str,
    is_dry_run: bool,
    shows_key: bool,
    needs_key: bool = False,
    listen: tuple[str, ...] = (),
) -> Welcome:
    """Ask the token's members in turn to admit the node, until one decides.

    Args:
      shows_key: if a temporary identity gets no response, connect with the node's own, which `node.allow_peers` may list. It
        is not tried first, because members would take this short connection for the running node.
      needs_key: fetch the account key of a same-owner invitation. A dry run only checks that it is there.
      listen: where to wait for the members, if the token says that they dial this machine.

    Raises:
      DeniedError, ConflictError, NotFoundError: the cluster refuses.
      HostError: this machine cannot listen there.
      UnavailableError, QuorumError: no member decided. Unless this was a dry run, the node may still be admitted.
    """
    invitation = KeyPair(token.seed)
    signature = invitation.sign(redeem_statement(NetworkId(token.network_id), node_id=node_key.node_id, name=name))
    redemption = InvitationRedeemed(invitation=invitation.public_key, name=name, signature=signature)
    request = JoinRequest(
        network_id=token.network_id, node_key=node_key.public_key, redemption=redemption, is_dry_run=is_dry_run
    )
    failures, recipient = _Failures(), node_key if needs_key else None
    for index in range(ROUND_COUNT):
        await trio.sleep(ROUND_PAUSE_S if index else 0)
        key = invitation if token.dial else node_key if index and shows_key else KeyPair.generate()
        result = await _round(token, key, request, failures, recipient, listen if token.dial else ())
        if isinstance(result, FormationError):
            raise result
        if result is not None:
            return result
        if token.dial and not failures.errors:
            raise _not_dialled(token, listen)
    if failures.errors:
        raise next((error for error in failures.errors if isinstance(error, NotFoundError)), failures.errors[-1])
    raise await _diagnose(token, failures.unreached)


def check_listen(addresses: tuple[str, ...]) -> None:
    """Raise UsageError if a node could not listen on such addresses."""
    from formation.p2p.libp2p.setup import listen_address

    for address in addresses:
        listen_address(address)


async def _round(
    token: JoinToken,
    key: KeyPair,
    request: JoinRequest,
    failures: _Failures,
    recipient: KeyPair | None,
    listen: tuple[str, ...],
) -> Welcome | FormationError | None:
    """Return the first decision. A refusal is not raised, because the transport's nursery would wrap it in a group."""
    # libp2p takes a second to import, and must be imported after logging is configured.
    from formation.p2p.libp2p.host import make_libp2p_transport

    transport = make_libp2p_transport(key, listen, security="both", network_key=token.network_key)
    result: Welcome | FormationError | None = None
    reached, ready = trio.open_memory_channel[tuple[Member, str]](len(token.members))
    async with trio.open_nursery() as nursery:
        if token.dial:
            await nursery.start(_wait_for_members, transport, token, reached)
        try:
            await nursery.start(transport.run)
        except HostError as error:
            nursery.cancel_scope.cancel()
            return error
        if not token.dial:
            with reached:
                for index, member in enumerate(token.members):
                    nursery.start_soon(_reach, transport, member, index * DIAL_STAGGER_S, reached.clone(), failures)
        async for member, address in ready:
            try:
                welcome = await _ask(transport, token, member, address, request)
                result = await _with_owner_key(transport, token, request, welcome, recipient) if recipient else welcome
            except (UnavailableError, NotFoundError) as error:
                failures.errors.append(error)
            except FormationError as error:
                result = error
            if result is not None:
                break
        nursery.cancel_scope.cancel()
    return result


async def _wait_for_members(
    transport: Transport,
    token: JoinToken,
    reached: trio.MemorySendChannel[tuple[Member, str]],
    *,
    task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Report each of the token's members that connects in time. Others are turned away."""
    members = {member.node_id: member for member in token.inviters}
    awaited = dict(members)

    def note(node_id: NodeId, is_up: bool) -> None:
        if is_up and (member := awaited.pop(node_id, None)):
            reached.send_nowait((member, member.addresses[0]))
            if not awaited:
                scope.cancel()

    transport.block_peers(lambda node_id: node_id not in members)
    transport.on_connection(note)
    with reached, trio.move_on_after(DIALLED_TIMEOUT_S) as scope:
        try:
            task_status.started(None)
            await trio.sleep_forever()
        finally:
            awaited.clear()


def _not_dialled(token: JoinToken, listen: tuple[str, ...]) -> UnavailableError:
    ports = " or ".join(dict.fromkeys(address.split("/")[4] for address in listen))
    return UnavailableError(
        f"the cluster did not connect to {host_and_port(token.dial)} within {DIALLED_TIMEOUT_S:.0f} s",
        hint=f"check that this address leads to TCP port {ports} of this machine, that its firewall allows that port, and that "
        "the inviting node runs; formation cluster invitations there shows whether the token is still open",
    )


async def _reach(
    transport: Transport,
    member: Member,
    delay_s: float,
    reached: trio.MemorySendChannel[tuple[Member, str]],
    failures: _Failures,
) -> None:
    """Dial all of a member's addresses, and report the first that works."""

    async def dial(address: str, after_s: float) -> None:
        await trio.sleep(after_s)
        try:
            worked = await transport.dial(member.node_id, (address,))
        except UnavailableError as error:
            failures.unreached[address] = error.message.rpartition(f"{address} (")[2].removesuffix(")")
            return
        if worked and not nursery.cancel_scope.cancel_called:
            reached.send_nowait((member, address))
            nursery.cancel_scope.cancel()

    with reached:
        async with trio.open_nursery() as nursery:
            for index, address in enumerate(member.addresses):
                nursery.start_soon(dial, address, delay_s + index * DIAL_STAGGER_S)


async def _ask(transport: Transport, token: JoinToken, member: Member, address: str, request: JoinRequest) -> Welcome:
    try:
        with trio.fail_after(REQUEST_TIMEOUT_S):
            raw = await _send_request(Requests(transport), member.node_id, request)
        response = decode(raw, JoinResponse)
        manifest = parse_manifest(response.manifest)
        if manifest.network_id != token.network_id:
            raise DecodeError("the manifest is not that of the token's cluster")
    except (trio.TooSlowError, RemoteFault, UnavailableError) as exc:
        raise UnavailableError(
            f"the member at {address} did not handle the request: {str(exc) or 'timed out'}",
            hint="try again in a minute; if the cluster sets node.allow_peers, add the id from formation cluster node-id first",
        ) from exc
    bootstrap: dict[NodeId, tuple[str, ...]] = {member.node_id: (address,)}
    for each in (*token.inviters, *response.members):
        if each.public_key != request.node_key:
            bootstrap[each.node_id] = tuple(dict.fromkeys((*bootstrap.get(each.node_id, ()), *each.addresses)))
    return Welcome(manifest=manifest, bootstrap=bootstrap, is_unneeded=response.is_unneeded)


async def _send_request(requests: Requests, member: NodeId, request: JoinRequest) -> bytes:
    """Send a request in the newest protocol that the member serves. Raises as `Requests.request`."""
    send = partial(requests.request, member, payload=encode(request), response_size_max_bytes=join_wire.RESPONSE_SIZE_MAX_BYTES)
    failures = []
    for protocol in join_wire.LEVELS:
        try:
            return await send(protocol)
        except UnavailableError as exc:
            failures.append(exc)
        except ConflictError as exc:
            if not failures or not exc.message.startswith(join_wire.TOO_OLD):
                raise
            # The member is not an older one, so the earlier failure had another cause.
            break
    raise failures[-1]


async def _with_owner_key(
    transport: Transport, token: JoinToken, request: JoinRequest, welcome: Welcome, node_key: KeyPair
) -> Welcome:
    if welcome.is_unneeded:
        raise ConflictError(
            "this node is a member already, so it cannot use the invitation or get its account key",
            hint="run formation key backup FILE on the inviting machine, and formation key restore FILE on this one",
        )
    try:
        with trio.fail_after(REQUEST_TIMEOUT_S):
            raw = await Requests(transport).request(
                token.members[0].node_id,
                join_wire.OWNER_KEY_PROTOCOL,
                encode(request),
                response_size_max_bytes=join_wire.RESPONSE_SIZE_MAX_BYTES,
            )
        if request.is_dry_run:
            return welcome
        return replace(welcome, owner_key=open_owner_key(raw, invitation=KeyPair(token.seed), node_key=node_key))
    except (trio.TooSlowError, RemoteFault, UnavailableError) as exc:
        raise UnavailableError(
            f"the inviting node did not send the account key: {str(exc) or 'timed out'}", hint="run the same command again"
        ) from exc


async def _diagnose(token: JoinToken, unreached: dict[str, str]) -> FormationError:
    """Explain why no handshake succeeded. A wrong pre-shared key looks like an open port that stays silent."""
    if replaced := [address for address, reason in unreached.items() if _OTHER_PEER.search(reason)]:
        return UnavailableError(
            f"the token is for another cluster, or is out of date: the node at {replaced[0]} is not the one that it names",
            hint="check that this is the token of the right cluster, or create a new one with formation cluster invite",
        )
    listening: list[str] = []
    async with trio.open_nursery() as nursery:
        for address in unreached:
            nursery.start_soon(_probe, address, listening)
    if listening:
        cause = "its private network key differs from the token's" if token.network_key else "it requires a private network key"
        return UnavailableError(
            f"{listening[0]} accepts connections, but the handshake failed, probably because {cause}",
            hint="if node.network_key has changed there, create a new token with formation cluster invite; else try again",
        )
    tried = "".join(f"\n{address}: {reason}" for address, reason in unreached.items())
    where = "is behind NAT" if any(map(is_public_address, unreached)) else "is not on this LAN"
    port = int(token.members[0].addresses[0].split("/")[4])
    return UnavailableError(
        f"cannot reach the cluster at any address in the token, which is still unused:{tried}",
        hint=f"check that the inviting node runs and that its firewall allows that TCP port. If it {where}, create a new "
        f"token there: {'; '.join(outside_fixes(port))}",
    )


async def _probe(address: str, listening: list[str]) -> None:
    if is_circuit(address):
        return
    _, _, host, _, port = address.split("/")
    with trio.move_on_after(PROBE_TIMEOUT_S):
        try:
            stream = await trio.open_tcp_stream(host, int(port))
        except (OSError, OverflowError, UnicodeError):
            return
        listening.append(address)
        await stream.aclose()
