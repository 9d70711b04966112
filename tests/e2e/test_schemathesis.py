"""Runs schemathesis against a real node, to check valid and invalid requests and their responses against the OpenAPI schema.

Requests are made as the local operator, so that authorisation never keeps them from a handler. They are the same in every run.
For many more random ones: `FORMATION_API_EXAMPLES=200 pytest -s tests/e2e/test_schemathesis.py`.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from formation.cli.demo.local_network import LocalNode, local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands

EXAMPLE_COUNT = os.environ.get("FORMATION_API_EXAMPLES", "")
SIZE = ("--max-examples", EXAMPLE_COUNT) if EXAMPLE_COUNT else ("--max-examples", "5", "--generation-deterministic")

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(0 if EXAMPLE_COUNT else 900)]


@pytest.fixture
def node() -> Iterator[LocalNode]:
    """A one-node cluster with the objects that schemathesis.toml names."""
    draft = Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))
    with local_network(draft, node_settings=('hypervisor = "none"', 'mesh = "off"')) as network:
        formation = Commands(network)
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("create", "hello", "web", "--no-wait", status=8)
        formation("account", "handle", "alice")
        formation("value", "put", "web", "42")
        # Otherwise each example would download package lists for a kernel update.
        network.stop()
        config = network.nodes[0].folder / "config.toml"
        config.write_text(config.read_text().replace("[node]\n", '[node]\ndebian_mirror = ["file:/nonexistent"]\n'))
        network.start(network.nodes[0])
        network.wait_until_meshed()
        yield network.nodes[0]


async def test_schemathesis_finds_no_failure(node: LocalNode, tmp_path: Path) -> None:
    """The node must not log a traceback either, which a response that had already begun would hide."""
    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, partial(_carry, node.socket), listeners)
        url = f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        program = (
            Path(sys.executable).with_name("schemathesis"),
            "--config-file",
            Path(__file__).with_name("schemathesis.toml"),
        )
        done = await trio.run_process(
            [*program, "run", f"{url}/v1/openapi.json", "--url", url, *SIZE],
            cwd=tmp_path,
            env={"NO_COLOR": "1", "SCHEMATHESIS_HOOKS": str(Path(__file__).with_name("schemathesis_hooks.py"))},
            capture_stdout=True,
            stderr=subprocess.STDOUT,
            check=False,
        )
        nursery.cancel_scope.cancel()
    report = done.stdout.decode()
    print(report)
    assert [line for line in (node.folder / "node.log").read_text().splitlines() if "Traceback" in line] == []
    assert done.returncode == 0
    paths = json.loads((ROOT / "schemas" / "openapi.json").read_text())["paths"]
    # schemathesis skips the operation that serves the schema.
    assert re.findall(r"Tested: (\d+)", report) == [str(sum(map(len, paths.values())) - 1)]
    assert node.client.get("/v1/status")["state"]["has_quorum"]


async def _carry(socket: Path, client: trio.SocketStream) -> None:
    """Proxy a TCP connection to the node's Unix socket, which schemathesis cannot open."""

    async def pass_on(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await sink.send_all(data)
        # Also after a reset, which the other side would otherwise take for silence.
        with suppress(trio.BrokenResourceError):
            await sink.send_eof()

    async with await trio.open_unix_socket(str(socket)) as server, trio.open_nursery() as nursery:
        nursery.start_soon(pass_on, client, server)
        await pass_on(server, client)
