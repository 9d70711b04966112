"""The CLI on another machine, with real connections, certificates and signatures, against complete nodes."""

from __future__ import annotations

import dataclasses
import os
import re
import ssl
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.transport import discover_node, parse_address
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import DeniedError, UsageError
from formation.node.features.api.feature import serve_remote_api
from tests.private_authority import authoritys_certificate
from tests.unit.node import nodes as nodes_
from tests.unit.node.nodes import OTHER, USER, Nodes, running
from tests.unit.pack.images import HELLO

ROOT = Path(__file__).parents[4]

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _real_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the real clock on both sides."""
    monkeypatch.setattr(nodes_.TrioClock, "now_ns", lambda _: time.time_ns())


@asynccontextmanager
async def served(directory: Path, *, on_mesh: bool = False, **changes: Any) -> AsyncIterator[tuple[Nodes, str]]:
    """Run a node and yield its TCP address. USER is its operator, and OTHER is an ordinary user."""
    directory.mkdir()
    async with running(directory, on_mesh=on_mesh) as nodes, trio.open_nursery() as services:
        node = nodes[0]
        settings = dataclasses.replace(node.settings, api_tcp="127.0.0.1:0", users=frozenset({OTHER.account_id}), **changes)
        local = dataclasses.replace(node.local, settings=settings)
        yield nodes, await services.start(serve_remote_api, local, node.key, nodes.api(), node.network.devices)
        services.cancel_scope.cancel()


class Machine:
    """A remote machine with the CLI and an account key."""

    def __init__(self, home: Path, key: KeyPair) -> None:
        write_key_file(home / "formation" / "account.key", key)
        # Never fall back to a real node on the test machine.
        (home / "formation" / "config.toml").write_text(f'[client]\nhost = "{home}/none.sock"\n')
        kept = {name: value for name, value in os.environ.items() if not name.startswith("FORMATION_")}
        self._env = {**kept, "XDG_CONFIG_HOME": str(home), "HOME": str(home), "PYTHONPATH": str(ROOT)}
        self._home = home

    async def run(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> str:
        """Run a command and return its stdout and stderr."""
        return await self._run("-m", "formation", *arguments, stdin=stdin, status=status)

    async def python(self, program: str) -> str:
        """Run a Python program and return its stdout and stderr."""
        return await self._run("-c", program)

    async def _run(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> str:
        done = await trio.run_process(
            [sys.executable, *arguments],
            stdin=stdin,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=self._env,
            cwd=self._home,
        )
        said = done.stdout.decode() + done.stderr.decode()
        assert done.returncode == status, said
        return said


async def test_every_kind_of_command_works_remotely(tmp_path: Path) -> None:
    """This covers queries, intents, uploads, exec with input, logs and events."""
    async with served(tmp_path / "node") as (nodes, address):
        away = Machine(tmp_path / "away", USER)
        bare, _, node_id = address.partition("#")
        refused = await away.run("context", "add", "home", bare, status=2)
        assert f"formation context add home {address}" in refused
        assert node_id == nodes[0].key.node_id
        assert "node n0 of cluster test" in await away.run("context", "add", "home", address)
        (tmp_path / "away" / "Formfile").write_text(HELLO)
        (tmp_path / "away" / "www").mkdir()
        (tmp_path / "away" / "www" / "index.html").write_text("<h1>hello</h1>" * 10_000)
        await away.run("image", "build", ".", "--name", "hello")
        await away.run("create", "hello", "web", "--no-publish")
        assert await away.run("vm", "exec", "web", "--", "echo", "a", "b") == "a b\n"
        much = b"0123456789abcdef" * 20_000
        assert await away.run("vm", "exec", "-i", "web", "--", "cat", stdin=much) == much.decode()
        await away.run("logs", "web")
        assert "vm.ready" in await away.run("events", "--since", "1h", "-o", "jsonl")
        await away.run("vm", "delete", "web", "--yes")
        await away.run("context", "use", "local")
        await away.run("status", status=3)


async def test_an_account_can_access_only_its_own_guests(tmp_path: Path) -> None:
    """This holds on the VM's own node too. Operator and admin actions are also denied."""
    async with served(tmp_path / "node") as (nodes, address):
        await nodes.boot()
        user = Client(address, find_signer=lambda: Signer(OTHER.account_id, OTHER))
        operator = Client(address, find_signer=lambda: Signer(USER.account_id, USER))
        assert len(await ask(user, "/v1/vms")) == 1
        for path in ("/v1/vms/web/logs", "/v1/vms/web/console"):
            with pytest.raises(DeniedError, match="this account's role on VM"):
                await ask(user, path)
        with pytest.raises(DeniedError, match="operators"):
            await trio.to_thread.run_sync(lambda: list(user.post_stream("/v1/images/prune", {}, ())))
        with pytest.raises(DeniedError, match="only this node's admins"):
            await trio.to_thread.run_sync(lambda: operator.post_json("/v1/cordon", {"cordon": "open"}))
        with pytest.raises(DeniedError, match="only this node's admins"):
            await ask(operator, "/v1/sharing")
        assert [row["account"] for row in await ask(user, "/v1/usage")] == [USER.account_id]


@pytest.mark.parametrize(
    "path",
    [
        "/v1/cordon",
        "/v1/trial-period/finish",
        "/v1/invitations",
        "/v1/invitations/owner-key",
        "/v1/voters",
        "/v1/net/mesh/key",
        "/v1/sharing/accounts",
        "/v1/sharing/evictions",
    ],
)
async def test_only_admins_can_act_in_the_nodes_name(tmp_path: Path, path: str) -> None:
    """An admin's request gets as far as body validation. An operator's is denied."""
    accounts = {"operators": frozenset({USER.account_id, OTHER.account_id}), "admins": frozenset({USER.account_id})}
    async with served(tmp_path / "node", on_mesh=False, **accounts) as (_, address):
        for key, error in ((USER, UsageError), (OTHER, DeniedError)):
            client = Client(address, find_signer=partial(Signer, key.account_id, key))
            with pytest.raises(error):
                await trio.to_thread.run_sync(client.post_json, path, {"no": "thing"})


async def test_another_nodes_certificate_is_rejected(tmp_path: Path) -> None:
    """A node's self-signed certificate also fails when the address asks for a CA."""
    async with served(tmp_path / "node") as (nodes, address):
        bare = address.partition("#")[0]
        wrong = Client(f"{bare}#{USER.node_id}", find_signer=lambda: Signer(USER.account_id, USER))
        with pytest.raises(DeniedError, match=f"is node {nodes[0].key.node_id}; expected"):
            await ask(wrong, "/v1/status")
        known = Client(f"{bare}#ca:{nodes[0].key.node_id}", find_signer=lambda: Signer(USER.account_id, USER))
        with pytest.raises(DeniedError, match="not signed by a trusted authority"):
            await ask(known, "/v1/status")
        with pytest.raises(UsageError, match="lacks the node id"):
            Client(bare)


async def ask(client: Client, path: str) -> Any:
    return await trio.to_thread.run_sync(partial(client.get, path))


DOCS = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
EXAMPLES = re.findall(r"```python\n(.*?)```", DOCS, re.DOTALL)


async def test_the_examples_of_the_docs_run(tmp_path: Path) -> None:
    assert len(EXAMPLES) == 3
    async with served(tmp_path / "node") as (nodes, address):
        away = Machine(tmp_path / "away", USER)
        await away.run("context", "add", "home", address)
        await nodes.build()
        first, second, third = [await away.python(example) for example in EXAMPLES]
        assert "hello from web\n" in first
        assert "vm.ready" in first
        assert second == "0\n"
        assert "answer" in third


async def test_a_ca_certificate_is_accepted_only_for_a_ca_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_in_python_3_13(*arguments: Any, create: Any = ssl.create_default_context, **options: Any) -> ssl.SSLContext:
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    path = authoritys_certificate(tmp_path / "bought.pem")
    async with served(tmp_path / "node", api_certificate=path) as (_, address):
        monkeypatch.setenv("SSL_CERT_FILE", str(path))
        bare, _, node_id = address.partition("#")
        assert await trio.to_thread.run_sync(partial(discover_node, parse_address(bare), timeout_s=30.0)) == f"ca:{node_id}"
        await ask(Client(f"{bare}#ca:{node_id}", find_signer=lambda: Signer(USER.account_id, USER)), "/v1/status")
        with pytest.raises(DeniedError, match="has no node certificate"):
            await ask(Client(address, find_signer=lambda: Signer(USER.account_id, USER)), "/v1/status")
