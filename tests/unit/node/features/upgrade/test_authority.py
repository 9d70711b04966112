"""Who can make a machine install code, on whole nodes with real signatures. The command is only recorded."""

import json
from base64 import b64encode, urlsafe_b64encode
from contextlib import asynccontextmanager
from hashlib import sha256

import pytest
import trio
from msgspec.structs import replace

from formation.api.upgrade import INSTALL_VERB, READ_VERB, UNDO_VERB
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.ownership import OWNERSHIP_FILE_NAME, sign_ownership
from formation.core.errors import DeniedError
from formation.core.event.state import AccountKeyRotated
from formation.core.files.formats import encode_file
from formation.core.intent import sign_intent
from formation.node.features.upgrade.feature import PROTOCOL, Piece
from formation.node.features.upgrade.runs import Runs
from tests.sim.nodes.inbox import claim
from tests.unit.node.nodes import OTHER, USER, Nodes, eventually, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

RELAY, TARGET = 0, 1
WHEEL = b"the code"
NEW_KEY = KeyPair(b"n" * 32)


def set_up_by(nodes, index, key):
    """Leave what `formation init` and `formation join` do."""
    (folder := nodes.folder / f"n{index}").mkdir(exist_ok=True)
    ownership = sign_ownership(key, account=key.account_id, node_id=nodes.keys[index].node_id)
    (folder / OWNERSHIP_FILE_NAME).write_bytes(encode_file(ownership))


@pytest.fixture
def started(monkeypatch):
    commands = []
    monkeypatch.setattr(Runs, "start", lambda _, run_id, command: commands.append(command[-1]))
    return commands


@asynccontextmanager
async def cluster(folder, *, first_owner=USER, **settings):
    """The relay is the only voter."""
    nodes = Nodes(folder, voters=1, observers=1)
    nodes.settings[TARGET] = settings
    set_up_by(nodes, RELAY, USER)
    if first_owner:
        set_up_by(nodes, TARGET, first_owner)
    async with trio.open_nursery() as nodes.nursery:
        await nodes.start(nodes.nursery, RELAY, TARGET)
        yield nodes
        nodes.nursery.cancel_scope.cancel()


def permit(nodes, verb, *, key=USER, index=TARGET, created_ms=None, network_id=None, **fields):
    node_id = nodes.keys[index].node_id
    return nodes.sign(None, node_id, key=key, verb=verb, body=encode(fields), created_ms=created_ms, network_id=network_id)


async def read(nodes, signed=None, *, via=RELAY, **options):
    header = urlsafe_b64encode((signed or permit(nodes, READ_VERB, **options)).signed.raw).decode()
    path = f"/v1/nodes/{nodes.keys[TARGET].node_id}/upgrade"
    return await nodes.client(via).request("GET", path, headers={"formation-permit": header})


async def to_install(nodes, **changes):
    """The target's own socket tells anyone there the challenge."""
    challenge = (await read(nodes, via=TARGET)).json()["challenge"]
    return permit(nodes, INSTALL_VERB, **{"challenge": challenge, "digest": sha256(WHEEL).hexdigest()} | changes)


async def post(nodes, signed, *, via=RELAY, data=WHEEL, **fields):
    body = {"permit": b64encode(signed.signed.raw).decode(), "data": b64encode(data).decode(), "is_last": True} | fields
    return await nodes.client(via).post(f"/v1/nodes/{nodes.keys[TARGET].node_id}/upgrade", json.dumps(body).encode())


async def test_the_key_that_set_a_machine_up_installs_a_wheel_through_another(tmp_path, started):
    async with cluster(tmp_path) as nodes:
        assert (await read(nodes)).json()["run"] is None
        signed = await to_install(nodes)
        assert (await post(nodes, signed, data=WHEEL[:3], is_last=False)).status == 200
        assert not started
        assert (await post(nodes, signed, data=WHEEL[3:], offset=3)).status == 200
    (path,) = started
    assert path == str(tmp_path / "n1/remote-upgrade/formation.whl")
    assert await trio.Path(path).read_bytes() == WHEEL


async def test_no_other_role_may_install_code(tmp_path, started):
    """A friend is the only voter, an admin, an operator and a user, and has claimed the machine on its socket."""
    friend = frozenset({USER.account_id})
    async with cluster(tmp_path, first_owner=OTHER, operators=friend, users=friend) as nodes:
        await nodes.stop(TARGET)
        nodes.admins[TARGET] = friend
        await nodes.start(nodes.nursery, TARGET)
        await claim(nodes[TARGET], USER)
        assert (await read(nodes)).error() == (403, "denied")
        for key in (USER, nodes.keys[RELAY], nodes.keys[TARGET]):
            for via in (RELAY, TARGET):
                assert (await post(nodes, await to_install(nodes, key=key), via=via)).error() == (403, "denied")
        unsigned = await nodes.client(TARGET).post("/v1/nodes/" + nodes.keys[TARGET].node_id + "/upgrade", b'{"permit": ""}')
        assert unsigned.error() == (400, "usage")
        assert not started
        assert not (tmp_path / "n1/remote-upgrade").exists()
        # The machine's own user keeps the right after the friend has been forgotten.
        await nodes[TARGET].local.household.forget(USER.account_id)
        assert (await post(nodes, await to_install(nodes, key=OTHER))).status == 200


@pytest.mark.parametrize(
    ("first_owner", "upgraders", "allowed"),
    [(USER, frozenset(), []), (None, None, []), (USER, frozenset({OTHER.account_id}), [OTHER])],
    ids=["off", "no owner", "listed"],
)
async def test_the_setting_chooses_the_keys(tmp_path, started, first_owner, upgraders, allowed):
    async with cluster(tmp_path, first_owner=first_owner, upgraders=upgraders) as nodes:
        assert [key for key in (USER, OTHER) if (await post(nodes, await to_install(nodes, key=key))).status == 200] == allowed
    assert len(started) == len(allowed)


async def test_a_request_works_once(tmp_path, started):
    async with cluster(tmp_path) as nodes:
        signed = await to_install(nodes)
        undo = permit(nodes, UNDO_VERB, challenge=(await read(nodes)).json()["challenge"])
        assert (await post(nodes, signed)).status == 200
        for used in (signed, undo):
            assert "has been used" in (await post(nodes, used)).json()["detail"]
        withheld = await to_install(nodes)
        await nodes.stop(TARGET)
        await nodes.start(nodes.nursery, TARGET)
        for old in (signed, withheld):
            assert (await post(nodes, old, via=TARGET)).error() == (403, "denied")
    assert len(started) == 1


async def test_a_relay_cannot_alter_or_redirect_a_request(tmp_path, started):
    async with cluster(tmp_path) as nodes:
        signed = await to_install(nodes)
        other_wheel = await to_install(nodes, digest=sha256(b"other code").hexdigest())
        altered = replace(other_wheel.signed, raw=other_wheel.signed.raw[:-64] + signed.signed.raw[-64:])
        pieces = [
            Piece(signed.signed.raw, 0, b"other code", True),
            Piece(altered.raw, 0, b"other code", True),
            Piece(permit(nodes, "image.work").signed.raw, 0, WHEEL, True),
        ]
        changes = ({"index": RELAY}, {"network_id": bytes(32)}, {"created_ms": now_ms() - 120_000})
        pieces += [Piece((await to_install(nodes, **change)).signed.raw, 0, WHEEL, True) for change in changes]
        for piece in pieces:
            with pytest.raises(DeniedError):
                await nodes[RELAY].p2p.request(
                    nodes.keys[TARGET].node_id, PROTOCOL, encode(piece), response_size_max_bytes=9999
                )
        # A permit to read only reads.
        assert (await post(nodes, permit(nodes, READ_VERB))).status == 200
        assert not started
        assert (await post(nodes, signed)).status == 200


async def test_the_replicated_state_can_revoke_a_key_but_not_grant_one(tmp_path, started):
    """To the machine, a rotation that voters have forged in a checkpoint looks like this one."""
    async with cluster(tmp_path) as nodes:
        rotation = nodes.sign(AccountKeyRotated(new_key=NEW_KEY.public_key), USER.account_id)
        assert (await nodes.client(RELAY).post("/v1/intents", rotation.signed.raw)).status == 202
        accounts = nodes[TARGET].state.replica.state.accounts
        await eventually(lambda: accounts.key_in_force(USER.account_id) == NEW_KEY.public_key)
        old = await to_install(nodes)
        intent = replace(old.intent, key=NEW_KEY.public_key)
        new = sign_intent(NEW_KEY.sign, intent, network_id=nodes.manifest.network_id)
        assert "current key" in (await post(nodes, old)).json()["detail"]
        assert "may not install code" in (await post(nodes, new)).json()["detail"]
    assert not started
