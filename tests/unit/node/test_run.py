"""A node's lifecycle: the directory lock, the API socket and token, start-up and shutdown."""

from __future__ import annotations

import dataclasses
import gc
import json
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from hypercorn.trio import serve
from starlette.types import Receive, Scope, Send

from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError, UsageError
from formation.core.event import NodeAdmitted
from formation.core.manifest import found_network
from formation.node.advertise import Advertiser
from formation.node.features.api.app import _StreamResponse, _wait_disconnect
from formation.node.features.api.listeners import remove_stale_socket
from formation.node.http.route import SendBytes
from formation.node.http.serving import http_config
from formation.node.http.token import api_token
from formation.node.run import _directory_lock, run_node
from formation.node.settings import NodeSettings
from formation.node.wiring.node import Node
from formation.state.change_feed import Level
from tests.sim.nodes.task_errors import raise_in, tasks_below
from tests.unit.node.nodes import advertised, eventually, running

ROOT = Path(__file__).parents[3]


def test_a_stale_socket_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(path))
    remove_stale_socket(path)
    assert not path.exists()
    remove_stale_socket(path)


@pytest.mark.parametrize("backlog", [0, 8])
def test_a_socket_in_use_is_left_alone(tmp_path: Path, backlog: int) -> None:
    """This holds even when the other node is too busy to accept connections."""
    path = tmp_path / "node.sock"
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(path))
        sock.listen(backlog)
        for _ in range(2):
            with pytest.raises(ConflictError, match="another node is listening"):
                remove_stale_socket(path)
        assert path.exists()


def test_a_file_is_not_removed_for_a_socket(tmp_path: Path) -> None:
    """A mistyped --api-socket must not delete a file."""
    path = tmp_path / "thesis.tex"
    path.write_text("precious")
    with pytest.raises(ConflictError, match="is not a socket"):
        remove_stale_socket(path)
    assert path.read_text() == "precious"


def test_a_token_is_made_once(tmp_path: Path) -> None:
    """The token is private and survives a restart."""
    token = api_token(tmp_path)
    assert len(token) == 43
    assert api_token(tmp_path) == token
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("api.token", 0o600)]


@pytest.mark.parametrize("content", [b"", b"\n", b"short\n", b"\xff" * 32, b"two words, one of them far too many\n"])
def test_a_damaged_token_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    """An empty token file must not admit every client that sends an empty token."""
    (tmp_path / "api.token").write_bytes(content)
    with pytest.raises(UsageError, match="does not contain a valid API token"):
        api_token(tmp_path)
    assert (tmp_path / "api.token").read_bytes() == content


# --- the directory's lock --------------------------------------------------------------------------------------------

HOLD = """
import sys, time
from pathlib import Path
from formation.node.run import _directory_lock
with _directory_lock(Path(sys.argv[1])):
    print("held", flush=True)
    time.sleep(60)
"""


@pytest.mark.slow
def test_only_one_node_can_lock_a_directory(tmp_path: Path) -> None:
    """The lock of a killed process is released at once."""
    with subprocess.Popen([sys.executable, "-c", HOLD, str(tmp_path)], stdout=subprocess.PIPE, cwd=ROOT) as first:
        try:
            assert first.stdout is not None
            assert first.stdout.readline() == b"held\n"
            with pytest.raises(ConflictError, match="another node is running in") as caught, _directory_lock(tmp_path):
                raise AssertionError
            assert "--data-dir" in caught.value.hint
        finally:
            first.kill()
    with _directory_lock(tmp_path):
        pass
    with _directory_lock(tmp_path):
        pass


# --- lifecycle, on real sockets --------------------------------------------------------------------------------------

VOTER = KeyPair(b"v" * 32)


@pytest.fixture
def process() -> Iterator[None]:
    """Restore the signal handlers and GC settings that a node changes for the life of its process."""
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGALRM)
    handlers, threshold = [signal.getsignal(number) for number in numbers], gc.get_threshold()
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    for number, handler in zip(numbers, handlers, strict=True):
        signal.signal(number, handler)
    # The frozen objects stay frozen, because they include the collected tests.
    gc.set_threshold(*threshold)


def make_settings(directory: Path, *, key: KeyPair = VOTER, **changes: Any) -> NodeSettings:
    """Write the manifest and key of a single-voter cluster, and return the node's settings."""
    manifest = found_network("test", voters=[("n0", VOTER, ("/ip4/127.0.0.1/tcp/1",))], founded_ms=1)
    (directory / "network.toml").write_text(manifest.to_toml())
    data_dir = directory / "data"
    data_dir.mkdir(mode=0o700, exist_ok=True)
    if not (data_dir / "node.key").exists():
        write_key_file(data_dir / "node.key", key)
    fields: dict[str, Any] = {
        "name": "n0",
        "data_dir": data_dir,
        "cache_dir": directory / "cache",
        "manifest": directory / "network.toml",
        "listen": ("/ip4/127.0.0.1/tcp/0",),
        "allow_peers": frozenset(),
        "deny_peers": frozenset(),
        "network_key": None,
        "security": "noise",
        "operators": frozenset(),
        "admins": frozenset(),
        "kademlia": "auto",
        "mdns": False,
        "roles": (),
        "relay": "auto",
        "public_address": "127.0.0.1",
        "api_socket": directory / "run" / "node.sock",
        "api_tcp": "",
        "hypervisor": "none",
        "accelerator": "auto",
        "vcpus": 1,
        "memory_mib": 256,
        "disk_gib": 1,
        "log_level": "info",
        "log_format": "json",
    }
    return NodeSettings(**fields | changes)


async def ask(path: Path, target: str = "/v1/status") -> tuple[bytes, bytes]:
    """Send a GET over the socket, and return the response's head and body."""
    stream = await trio.open_unix_socket(str(path))
    async with stream:
        await stream.send_all(f"GET {target} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n".encode())
        answer = b"".join([chunk async for chunk in stream])
    head, _, body = answer.partition(b"\r\n\r\n")
    return head, body


def only(group: BaseException) -> BaseException:
    while isinstance(group, BaseExceptionGroup):
        assert len(group.exceptions) == 1
        group = group.exceptions[0]
    return group


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_node_starts_serves_and_shuts_down(number: signal.Signals, tmp_path: Path, process: None) -> None:
    """The private socket exists once the node is ready. A signal stops the services and removes the socket."""
    settings = make_settings(tmp_path, api_tcp="127.0.0.1:0")
    nodes: list[Node] = []
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            ready = trio.Event()

            def on_ready(node: Node) -> None:
                nodes.append(node)
                ready.set()

            nursery.start_soon(partial(run_node, settings, on_ready=on_ready))
            await ready.wait()
            assert stat.S_IMODE(settings.api_socket.stat().st_mode) == 0o600
            assert (settings.data_dir / "api.token").exists()
            head, body = await ask(settings.api_socket)
            assert head.startswith(b"HTTP/1.1 200")
            assert json.loads(body)["node"]["id"] == VOTER.node_id
            with pytest.raises(ConflictError, match="another node is running in"):
                await run_node(settings)
            while nodes[0].state.view.node(VOTER.node_id) is None:  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(0.01)
            os.kill(os.getpid(), number)
    assert not settings.api_socket.exists()
    with _directory_lock(settings.data_dir):
        pass
    with pytest.raises(FormationError):
        await nodes[0].state.append_event(advertised(nodes[0]), VOTER.node_id)


@pytest.mark.net
async def test_a_failed_stream_is_not_terminated_on_the_wire(tmp_path: Path) -> None:
    """The missing last chunk tells clients that the response is incomplete."""

    async def job(send: SendBytes, error: FormationError | None) -> None:
        await send(b"words")
        if error is not None:
            raise error

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        # An ASGI application raises to signal that it does not support lifespan events.
        assert scope["type"] == "http"
        error = HostError("gone") if scope["path"] == "/broken" else None
        await _StreamResponse(partial(job, error=error), _wait_disconnect, media_type="text/plain")(scope, receive, send)

    path = tmp_path / "node.sock"
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(serve, app, http_config(f"unix:{path}"), mode="asgi"))
            head, body = await ask(path, "/whole")
            assert b"transfer-encoding: chunked" in head.lower()
            assert (b"words" in body, body.endswith(b"0\r\n\r\n")) == (True, True)
            _, body = await ask(path, "/broken")
            assert (b"words" in body, body.endswith(b"0\r\n\r\n")) == (True, False)
            nursery.cancel_scope.cancel()


@pytest.mark.net
@pytest.mark.slow
async def test_a_node_advertises_itself_only_when_it_has_changed(tmp_path: Path, process: None, monkeypatch) -> None:
    settings = make_settings(tmp_path, listen=("/ip4/127.0.0.1/tcp/0",))
    published = []

    async def publish(advertiser, event, real=Advertiser._publish):
        published.append(event.name)
        await real(advertiser, event)

    monkeypatch.setattr(Advertiser, "_publish", publish)
    for name in ("n0", "renamed"):
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                ready = await started(nursery, dataclasses.replace(settings, name=name))
                await eventually_named(ready, name)
                await ready.advertiser.advertise()
                os.kill(os.getpid(), signal.SIGTERM)
    assert published == ["n0", "renamed"]


@pytest.mark.net
@pytest.mark.slow
async def test_a_follower_serves_reads_and_writes_nothing(tmp_path: Path, process: None) -> None:
    settings = make_settings(tmp_path, key=KeyPair(b"x" * 32))
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            node = await started(nursery, settings)
            assert (await ask(settings.api_socket, "/v1/nodes"))[1] == b"[]"
            assert node.state.status().observed_count == 0
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.net
@pytest.mark.slow
async def test_the_tasks_on_real_sockets_return_after_an_error(tmp_path: Path, process: None, task_faults) -> None:
    """The simulator does not run these."""
    settings = make_settings(tmp_path, listen=("/ip4/127.0.0.1/tcp/0",))
    dns = dataclasses.replace(settings.dns, listen=(("127.0.0.1", 0),))
    settings = dataclasses.replace(settings, api_tcp="127.0.0.1:0", routes_ports=True, dns=dns)
    with trio.fail_after(90):
        async with trio.open_nursery() as nursery:
            node = await started(nursery, settings)
            await trio.sleep(1)
            waiting = partial(tasks_below, node.host_tasks())
            expected = {"API socket", "DNS server", "remote API", "port routing", "dashboard"}
            # A task that is runnable at this moment is not listed.
            await eventually(lambda: expected <= {service for service, _ in waiting()})
            keys = list(waiting())
            for key in keys:
                await eventually(lambda key=key: key in (tasks := waiting()) and raise_in(tasks[key]))
                await trio.sleep(0.1)
                await eventually(lambda key=key: key in waiting())
            assert b"the task 'DNS server' failed" in (await ask(settings.api_socket, "/v1/status"))[1]
            os.kill(os.getpid(), signal.SIGTERM)
    assert len(task_faults.readlines()) == len(keys)


async def test_a_follower_advertises_itself_once_admitted(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """Before that, the voters would reject its write."""
    async with running(tmp_path, observers=1, hosts=frozenset()) as nodes, trio.open_nursery() as nursery:
        follower = nodes[1]
        nursery.start_soon(follower.advertiser.advertise)
        await trio.sleep(60)
        assert follower.state.status().observed_count == nodes[0].state.status().observed_count
        await nodes[0].state.append_event(NodeAdmitted(), follower.key.node_id, level=Level.FINAL)
        await eventually(lambda: nodes[0].state.view.node(follower.key.node_id) is not None)
        nursery.cancel_scope.cancel()


@pytest.mark.net
@pytest.mark.slow
async def test_failing_to_listen_gives_a_clear_error(tmp_path: Path, process: None) -> None:
    """The cases are a port in use, a socket in use, and a file in place of a directory. The other process's socket is kept."""
    with socket.socket() as other, trio.fail_after(60):
        other.bind(("127.0.0.1", 0))
        other.listen()
        settings = make_settings(tmp_path, api_tcp=f"127.0.0.1:{other.getsockname()[1]}")
        with pytest.raises(BaseExceptionGroup) as caught:
            await run_node(settings)
        error = only(caught.value)
        assert isinstance(error, HostError)
        assert settings.api_tcp in error.message
        assert not settings.api_socket.exists()
    with socket.socket(socket.AF_UNIX) as owner, trio.fail_after(60):
        owner.bind(str(settings.api_socket))
        owner.listen()
        with pytest.raises(BaseExceptionGroup) as caught:
            await run_node(dataclasses.replace(settings, api_tcp=""))
        assert isinstance(only(caught.value), ConflictError)
        assert settings.api_socket.exists()
    (tmp_path / "file").write_text("")
    with trio.fail_after(60), pytest.raises(BaseExceptionGroup) as caught:
        await run_node(dataclasses.replace(settings, api_tcp="", api_socket=tmp_path / "file" / "node.sock"))
    assert isinstance(only(caught.value), HostError)


async def test_a_missing_manifest_fails_before_any_service_starts(tmp_path: Path, process: None) -> None:
    """The error is therefore not wrapped in an exception group."""
    with pytest.raises(NotFoundError, match="no manifest"):
        await run_node(make_settings(tmp_path, manifest=tmp_path / "missing.toml"))


def test_an_inaccessible_token_file_is_a_host_error(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="cannot write"):
        api_token(tmp_path / "missing")
    (tmp_path / "api.token").mkdir()
    with pytest.raises(HostError, match="cannot read"):
        api_token(tmp_path)


async def started(nursery: trio.Nursery, settings: NodeSettings) -> Node:
    nodes: list[Node] = []
    ready = trio.Event()

    def on_ready(node: Node) -> None:
        nodes.append(node)
        ready.set()

    nursery.start_soon(partial(run_node, settings, on_ready=on_ready))
    await ready.wait()
    return nodes[0]


async def eventually_named(node: Node, name: str) -> None:
    while [record.name for record in node.state.view.nodes()] != [name]:  # noqa: ASYNC110 - as above
        await trio.sleep(0.01)


STUCK = """
import trio
from formation.node.run import _end_on_signal

async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_on_signal, nursery.cancel_scope)
        await trio.lowlevel.checkpoint()
        await trio.testing.wait_all_tasks_blocked()
        print("runs", flush=True)
        try:
            await trio.sleep_forever()
        finally:
            print("drains", flush=True)
            with trio.CancelScope(shield=True):
                await trio.sleep_forever()

import trio.testing
trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("second", "status"), [(signal.SIGTERM, 128 + 15), (signal.SIGINT, 128 + 2), (signal.SIGALRM, 1)])
def test_a_hung_shutdown_is_ended_by_a_second_signal_or_a_timeout(second: signal.Signals, status: int) -> None:
    """SIGALRM stands for the timeout."""
    argv = [sys.executable, "-c", STUCK]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=ROOT) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == b"runs\n"
            child.send_signal(signal.SIGINT)
            lines = [child.stdout.readline() for _ in range(2)]
            assert lines[-1] == b"drains\n"
            child.send_signal(second)
            assert child.wait(20) == status
        finally:
            child.kill()
