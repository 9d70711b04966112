"""The join protocol and the invitation routes, on nodes in memory. tests/e2e/test_join.py runs the commands."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
import trio

from formation.core.codec import decode, encode
from formation.core.crypto.keys import KeyPair, key_text
from formation.core.crypto.owner_key import OwnerKey, open_owner_key, seal_owner_key
from formation.core.errors import DecodeError, DeniedError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.event import InvitationRedeemed, InvitationRevoked, NodeAdmitted
from formation.core.event.invitation import issue_statement, redeem_statement
from formation.core.manifest import parse_manifest
from formation.node.features.cluster import invitation_api, join_server, join_wire
from formation.node.features.cluster.dial_out import InvitedPeer, targets
from formation.node.features.cluster.invitation_api import InvitationRequest
from formation.node.features.cluster.join_wire import JoinRequest, JoinResponse
from formation.node.features.cluster.owner_keys import DIRECTORY_NAME, SWEEP_INTERVAL_S, OwnerKeyDeposit, OwnerKeys
from formation.state.change_feed import Level
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import USER, Nodes, advertised, eventually, now_ms, running

INVITATION, NEW, THIEF, OWN = (KeyPair(bytes([number]) * 32) for number in (101, 102, 103, 104))


async def issue(nodes: Nodes, key: KeyPair = INVITATION, **fields: str) -> Answer:
    body = {"key": base64.b64encode(key.public_key).decode(), "voter": nodes.keys[0].node_id, "expires_ms": now_ms() + 600_000}
    return await nodes.client(0).post("/v1/invitations", json.dumps(body | fields).encode())


@asynccontextmanager
async def invited(folder: Path, voters: int = 1) -> AsyncIterator[Nodes]:
    """Upgraded voters of which the first has issued INVITATION, and a follower that sends the requests."""
    async with running(folder, voters=voters, observers=1) as nodes:
        for index in range(voters):
            node = nodes[index]
            await node.state.append_event(advertised(node, version="0.2.0"), node.key.node_id, level=Level.CERTIFIED)
        await eventually(lambda: [node.version for node in nodes[0].state.view.nodes(Level.FINAL)] == ["0.2.0"] * voters)
        assert (await issue(nodes)).status == 200
        await eventually(lambda: all(node.state.replica.state.invitations.issued for node in nodes.running.values()))
        yield nodes


async def join(nodes: Nodes, *, at: int = 0, node: KeyPair = NEW, by: KeyPair = INVITATION, named: KeyPair = INVITATION):
    network_id = nodes.manifest.network_id
    signature = by.sign(redeem_statement(network_id, node_id=node.node_id, name="attic"))
    redemption = InvitationRedeemed(invitation=named.public_key, name="attic", signature=signature)
    request = JoinRequest(network_id=network_id, node_key=node.public_key, redemption=redemption, is_dry_run=False)
    return decode(await send(nodes, at, join_wire.PROTOCOL, encode(request)), JoinResponse)


async def send(nodes: Nodes, at: int, protocol: str, data: bytes) -> bytes:
    return await nodes[len(nodes.keys) - 1].p2p.request(nodes.keys[at].node_id, protocol, data, response_size_max_bytes=1 << 17)


async def test_a_machine_joins_while_the_issuer_is_down_and_may_repeat_that(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with invited(tmp_path, voters=4) as nodes:
        await nodes.stop(0)
        assert parse_manifest((await join(nodes, at=1)).manifest).network_id == nodes.manifest.network_id
        assert nodes[1].state.replica.state.host_of(NEW.public_key) == nodes.keys[0].node_id
        assert not (await join(nodes, at=2)).is_unneeded
        with pytest.raises(DeniedError, match="already used by node 'attic'"):
            await join(nodes, at=1, node=THIEF)


async def test_a_member_that_never_started_blocks_nothing_and_is_dismissed_by_name(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with invited(tmp_path) as nodes:
        await join(nodes)
        assert (await issue(nodes, THIEF)).status == 200
        assert (await nodes.client(0).post("/v1/voters", b'{"action": "dismiss", "node": "attic"}')).status == 200
        assert not nodes[0].state.view.may_write(NEW.node_id)


async def test_members_dial_an_invited_server_until_it_is_dismissed(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    address = "/ip4/192.0.2.1/tcp/4700"
    joining, member = InvitedPeer(INVITATION.node_id, address, False), InvitedPeer(NEW.node_id, address, True)
    async with running(tmp_path, observers=1) as nodes:
        voter, follower = nodes[0], nodes[1]
        await voter.state.append_event(advertised(voter, version="0.2.0"), voter.key.node_id, level=Level.FINAL)
        assert b"needs version 0.3.0" in (await issue(nodes, dial=address)).body
        await voter.state.append_event(advertised(voter, version="0.3.0"), voter.key.node_id, level=Level.FINAL)
        assert (await issue(nodes, dial="/ip4/192.0.2.1/udp/1")).status == 400
        for key in (INVITATION, THIEF):
            assert (await issue(nodes, key, dial=address)).status == 200
        await voter.state.append_event(InvitationRevoked(), THIEF.public_key.hex(), level=Level.FINAL)
        assert (targets(voter.local), targets(follower.local)) == ([joining], [])
        await join(nodes)
        assert targets(voter.local) == [member, joining]
        await eventually(lambda: targets(follower.local) == [member])
        assert (await nodes.client(0).post("/v1/voters", b'{"action": "dismiss", "node": "attic"}')).status == 200
        assert targets(voter.local) == []


async def test_a_join_without_a_quorum_says_so(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with invited(tmp_path, voters=2) as nodes:
        await nodes.stop(1)
        with pytest.raises(QuorumError, match="did not confirm"):
            await join(nodes)


async def test_strangers_cannot_use_up_the_budget_of_invited_machines(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with invited(tmp_path) as nodes:
        with pytest.raises(NotFoundError, match="does not know"):
            await join(nodes, by=THIEF, named=THIEF)
        for _ in range(join_server.INVALID_PER_PEER_MAX - 1):
            with pytest.raises(DeniedError, match="not signed"):
                await join(nodes, by=THIEF)
        for _ in range(join_server.REQUEST_PER_INVITATION_MAX):
            with pytest.raises(UnavailableError, match="too many attempts"):
                await join(nodes, by=THIEF)
        await join(nodes)
        nodes.liars.add(nodes.keys[-1].node_id)
        with pytest.raises(FormationError, match="exceeds the limit"):
            await send(nodes, 0, join_wire.PROTOCOL, bytes(join_wire.REQUEST_SIZE_MAX_BYTES + 1))


async def test_an_older_member_is_named(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with running(tmp_path) as nodes:
        await nodes[0].state.append_event(advertised(nodes[0], version="0.1.0"), nodes.keys[0].node_id, level=Level.FINAL)
        refused = await issue(nodes)
        assert refused.status == 409
        assert b"needs version 0.2.0 on all nodes; older: n0" in refused.body


async def test_a_voter_accepts_forwarded_requests_only_with_an_admins_signature(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with invited(tmp_path) as nodes:
        voter, expires_ms = nodes.keys[0].node_id, now_ms() + 600_000
        await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[-1].node_id, level=Level.FINAL)
        statement = issue_statement(
            nodes.manifest.network_id, invitation=NEW.public_key, issuer=voter, expires_ms=expires_ms, is_voter=False
        )
        request = InvitationRequest(
            key=NEW.public_key, voter=voter, expires_ms=expires_ms, account=USER.account_id, signature=USER.sign(statement)
        )
        with pytest.raises(DeniedError, match="only from its admins"):
            await send(nodes, 0, invitation_api.PROTOCOL, encode(request))
        object.__setattr__(nodes[0].settings, "admins", frozenset({USER.account_id}))
        for change in ({"is_voter": True}, {"signature": b""}, {"key": INVITATION.public_key, "is_revocation": True}):
            with pytest.raises(DeniedError, match="not signed"):
                await send(nodes, 0, invitation_api.PROTOCOL, encode(msgspec.structs.replace(request, **change)))
        await send(nodes, 0, invitation_api.PROTOCOL, encode(request))
        assert nodes[0].state.replica.state.invitations.issued[NEW.public_key.hex()].account == USER.account_id


OWNER_KEY = OwnerKey(text=key_text(USER), is_saved=True)


@asynccontextmanager
async def invited_by_owner(folder: Path) -> AsyncIterator[Nodes]:
    """Like `invited`, with the same-owner invitation OWN."""
    async with invited(folder) as nodes, trio.open_nursery() as nursery:
        voter, expires_ms = nodes.keys[0].node_id, now_ms() + 30_000
        statement = issue_statement(
            nodes.manifest.network_id, invitation=OWN.public_key, issuer=voter, expires_ms=expires_ms, is_voter=False
        )
        request = InvitationRequest(
            key=OWN.public_key, voter=voter, expires_ms=expires_ms, account=USER.account_id, signature=USER.sign(statement)
        )
        assert (await nodes.client(0).post("/v1/invitations", msgspec.json.encode(request))).status == 200
        for key, status in ((THIEF, 409), (INVITATION, 409), (OWN, 200)):
            deposit = OwnerKeyDeposit(key=key.public_key, account_key=USER.public_key, sealed=seal_owner_key(OWNER_KEY, key))
            assert (await nodes.client(0).post("/v1/invitations/owner-key", msgspec.json.encode(deposit))).status == status
        nursery.start_soon(OwnerKeys(nodes[0].local).run)
        yield nodes
        nursery.cancel_scope.cancel()


async def fetch_key(nodes: Nodes, node: KeyPair = NEW, *, by: KeyPair = OWN) -> bytes:
    network_id = nodes.manifest.network_id
    signature = by.sign(redeem_statement(network_id, node_id=node.node_id, name="attic"))
    redemption = InvitationRedeemed(invitation=OWN.public_key, name="attic", signature=signature)
    request = JoinRequest(network_id=network_id, node_key=node.public_key, redemption=redemption, is_dry_run=False)
    return await send(nodes, 0, join_wire.OWNER_KEY_PROTOCOL, encode(request))


async def test_only_the_node_that_used_the_token_can_read_the_key(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with invited_by_owner(tmp_path) as nodes:
        with pytest.raises(DeniedError, match="only the node that has used"):
            await fetch_key(nodes)
        await join(nodes, by=OWN, named=OWN)
        with pytest.raises(DeniedError, match="only the node that has used"):
            await fetch_key(nodes, THIEF)
        with pytest.raises(DeniedError, match="not signed"):
            await fetch_key(nodes, by=THIEF)
        with pytest.raises(DecodeError):
            open_owner_key(await fetch_key(nodes), invitation=OWN, node_key=THIEF)
        await trio.sleep(SWEEP_INTERVAL_S)
        assert open_owner_key(await fetch_key(nodes), invitation=OWN, node_key=NEW) == OWNER_KEY


@pytest.mark.parametrize("end", ["expired", "revoked", "started"])
async def test_the_key_is_deleted_when_it_is_not_needed(tmp_path: Path, autojump_clock: trio.abc.Clock, end: str) -> None:
    async with invited_by_owner(tmp_path) as nodes:
        (file,), new = (nodes[0].settings.data_dir / DIRECTORY_NAME).iterdir(), nodes[1]
        assert USER.seed.hex().encode() not in file.read_bytes()
        if end == "revoked":
            await nodes[0].state.append_event(InvitationRevoked(), OWN.public_key.hex(), level=Level.FINAL)
        elif end == "started":
            await join(nodes, node=new.key, by=OWN, named=OWN)
            await eventually(lambda: new.state.status().may_write)
            await new.state.append_event(advertised(new), new.key.node_id, level=Level.FINAL)
        else:
            await trio.sleep(31)
        with pytest.raises(DeniedError, match="has ended"):
            await fetch_key(nodes, new.key)
        await eventually(lambda: not file.exists(), SWEEP_INTERVAL_S + 1)


async def test_an_invitation_is_listed_with_its_issuer(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with invited(tmp_path) as nodes:
        (row,) = (await nodes.client().get("/v1/invitations")).json()
        assert (row["key"], row["status"], row["issuer_name"]) == (INVITATION.public_key.hex(), "open", "n0")
