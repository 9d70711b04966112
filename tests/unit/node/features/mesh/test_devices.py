"""A laptop joins a VM network: the CLI on two machines, with real connections and signatures and a complete node."""

from __future__ import annotations

import stat
import time
from base64 import b64encode, urlsafe_b64encode
from functools import partial
from pathlib import Path

import pytest
import trio

from formation.client.device import read_invitation, read_tunnel
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError
from tests.unit.node import nodes as nodes_
from tests.unit.node.http.test_remote_api import Machine, served
from tests.unit.node.nodes import OTHER, USER, running

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _real_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the real clock on all machines."""
    monkeypatch.setattr(nodes_.TrioClock, "now_ns", lambda _: time.time_ns())


@pytest.mark.deep("network")
async def test_a_laptop_joins_and_leaves(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """An invitation works once. A device that rejoins keeps its key and address, and the node never sees its secrets."""
    async with served(tmp_path / "node", on_mesh=True) as (nodes, address):
        owner, laptop = Machine(tmp_path / "owner", USER), Machine(tmp_path / "laptop", KeyPair.generate())
        file, thief = tmp_path / "laptop" / "laptop.conf", tmp_path / "laptop" / "thief.conf"
        await owner.run("context", "add", "home", address)

        async def invite() -> str:
            return (await owner.run("net", "invite", "laptop", "-q")).strip()

        async def shown() -> str:
            lines = (await owner.run("net", "show", "default")).splitlines()
            return next(line for line in lines if line.startswith("Devices"))

        first = await invite()
        assert "through n0, has not joined yet" in await shown()
        assert "Next: sudo wg-quick up" in await laptop.run("net", "join", first, "-o", str(file))
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        text = file.read_text()
        assert f"Endpoint = 127.0.0.1:{nodes[0].network.mesh.end.port}\n" in text  # type: ignore[union-attr] # it is on the mesh
        assert "through n0, never seen" in await shown()
        # The same device may repeat its request after a lost response, but another device may not.
        await laptop.run("net", "join", "-", "-o", str(file), stdin=first.encode())
        assert file.read_text() == text
        assert "has already been used" in await laptop.run("net", "join", first, "-o", str(thief), status=6)
        assert "is already in default" in await owner.run("net", "invite", "laptop", status=6)

        tunnel = read_tunnel(text)
        values = [value.value or b"" for value in nodes[0].state.view.values_below("net/")]
        files = [path.read_bytes() for path in (tmp_path / "node").rglob("*") if path.is_file()]
        known = b"\n".join((*values, *files, capfd.readouterr().out.encode()))
        assert tunnel.invitation.key.account_id.encode() in known
        assert tunnel.public_key.encode() in known
        for secret in (tunnel.secret, tunnel.invitation.key.seed):
            for form in (secret, b64encode(secret), urlsafe_b64encode(secret).rstrip(b"="), secret.hex().encode()):
                assert form not in known

        assert "laptop has left default" in await laptop.run("net", "leave", str(file))
        assert "has left" in await shown()
        assert "has already been used" in await laptop.run("net", "join", first, "-o", str(file), status=6)
        second = await invite()
        await laptop.run("net", "join", second, "-o", str(file))
        assert file.read_text() == text.replace(first, second)

        await owner.run("net", "revoke", "laptop")
        assert "none" in await shown()
        assert "may not use this node" in await laptop.run("net", "leave", str(file), status=4)


async def test_an_invitation_permits_only_join_and_leave(tmp_path: Path) -> None:
    """A malformed invitation is rejected before any request."""
    async with served(tmp_path / "node", on_mesh=True) as (_, address):
        owner = Machine(tmp_path / "owner", USER)
        invitation = (await owner.run("net", "invite", "laptop", "--host", address, "-q")).strip()
        client = read_invitation(invitation).client()
        for path in ("/v1/status", "/v1/networks?account=a"):
            with pytest.raises(DeniedError, match="may not use"):
                await trio.to_thread.run_sync(partial(client.get, path))
        with pytest.raises(DeniedError, match="may not use"):
            await trio.to_thread.run_sync(partial(client.post_json, "/v1/net/check", {}))
        assert "the invitation is incomplete" in await owner.run("net", "join", invitation[:-1], status=2)
        picture = await owner.run("net", "join", invitation, "--qr")
        assert "█" in picture
        assert "PrivateKey" not in picture


async def test_a_gateway_gives_its_address_only_to_permitted_accounts(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """A node that is not on the mesh reports that."""
    async with running(tmp_path, on_mesh=True) as nodes:
        client, node_id = nodes.client(), nodes[0].key.node_id
        answer = (await client.get("/v1/net/gateway", f"account={USER.account_id}")).json()
        assert answer == {"node_id": node_id, "address": f"https://192.0.2.1:4701#{node_id}"}
        assert (await client.get("/v1/net/gateway", f"account={OTHER.account_id}")).error() == (403, "denied")
        for path, body in (("", b'{"key": "AAAA"}'), ("", b"{}"), ("/leave", b"{}")):
            assert (await client.post(f"/v1/net/devices{path}", body)).status in (400, 403)
    (tmp_path / "without").mkdir()
    async with running(tmp_path / "without") as nodes:
        assert "not on the mesh" in (await nodes.client().get("/v1/net/gateway", "account=a")).json()["detail"]
