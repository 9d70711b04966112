"""Changes, replacements and failures of the real HAProxy."""

from __future__ import annotations

import os
import signal
import socket
from collections import Counter
from pathlib import Path

import pytest
import trio

from formation.net.ingress.control import Route
from formation.net.ingress.haproxy import supervisor
from formation.net.ingress.haproxy.config import Limits
from formation.net.ingress.haproxy.process import stop_all
from formation.net.ingress.haproxy.supervisor import Supervisor
from tests.unit.net.ingress.test_haproxy import BOTH_PATHS, GET_OTHER, OTHER, UPGRADE, shout
from tests.unit.net.ingress.world import (
    GET,
    HOST,
    NEEDS_HAPROXY,
    POST,
    World,
    exchange,
    free_port,
    make_pem,
    ok,
    page,
    read_all,
    read_message,
    read_until,
    status_of,
    until,
    world,
)

pytestmark = NEEDS_HAPROXY


async def open_websocket(it: World) -> trio.SocketStream:
    await it.publish(await it.guest(shout), host=OTHER)
    client = await it.connect()
    assert status_of(await exchange(client, UPGRADE.replace(HOST.encode(), OTHER.encode()))) == 101
    return client


async def poll_until_alone(it: World) -> None:
    while len(it.pids()) > 1:
        await it.supervisor.poll()
        await trio.sleep(0.02)


async def test_routes_and_certificates_change_in_one_process(tmp_path: Path) -> None:
    """A certificate that HAProxy rejects is reported, and affects no other, even when a process starts."""
    async with world(tmp_path) as it:
        pids, client = it.pids(), await it.connect()
        for text in ("one", "two", "one"):
            it.pems[HOST] = make_pem(HOST)
            await it.publish(await it.guest(page(text)))
            assert (await exchange(client, POST)).endswith(text.encode())
            assert (await exchange(await it.connect_tls(it.pems[HOST]))).endswith(text.encode())
        it.pems[OTHER] = make_pem(OTHER).partition("-----BEGIN PRIVATE")[0] + "".join(
            make_pem(OTHER).partition("-----BEGIN PRIVATE")[1:]
        )
        await it.publish(await it.guest(page("two")), host=OTHER)
        assert it.pids() == pids
        for _ in range(2):
            assert it.supervisor.report().lacks.keys() == {f"certificate for {OTHER}"}
            assert status_of(await exchange(await it.connect_tls(it.pems[HOST]))) == 200
            await it.publish_port(await it.guest(page("port")))
        pem, it.pems[HOST] = it.pems[HOST], it.pems[OTHER]
        await it.apply()
        assert status_of(await exchange(await it.connect_tls(pem))) == 200
        del it.pems[HOST], it.pems[OTHER]
        await it.apply()
        with pytest.raises(trio.BrokenResourceError):
            await (await it.connect_tls(pem)).do_handshake()


async def test_values_from_accounts_are_only_data(tmp_path: Path) -> None:
    """Invalid hostnames and challenges are left out, and thousands of hostnames do not exceed a command's size."""
    async with world(tmp_path) as it:
        route = Route((await it.guest(page("one")),), (), False, "a\nshutdown frontend http")
        it.table.hosts.update({f"{number}.{'x' * 60}.example.org": route for number in range(2_000)})
        it.table.hosts.update({"a.org h0\n\nshutdown frontend http\n": route, "a.org; quit": route, HOST: route})
        path = "/.well-known/acme-challenge/"
        it.table.challenges.update({f"{HOST}{path}a-1": "a-1.key", f"{HOST}{path}b": "b\n\nshutdown frontend http"})
        for _ in range(2):
            await it.apply()
            assert (await it.ask(GET.replace(b"shop", b"1999." + b"x" * 60))).endswith(b"one")
            assert (await it.ask(GET.replace(b"/ ", f"{path}a-1 ".encode()))).endswith(b"\r\n\r\na-1.key")
            assert (await it.ask(GET.replace(b"/ ", f"{path}b ".encode()))).endswith(b"one")
            assert status_of(await it.ask(GET.replace(HOST.encode(), b"a.org"))) == 404
            await it.publish_port(*route.backends)


async def test_replacing_the_process_drops_no_connection(tmp_path: Path) -> None:
    """An idle connection to the old process follows later changes, and the counters only grow."""
    statuses: Counter[int] = Counter()

    async def load() -> None:
        while True:
            statuses[status_of(await it.ask(POST))] += 1

    async with world(tmp_path) as it:
        it.pems[HOST] = make_pem(HOST)
        await it.publish(await it.guest(page("one")))
        websocket, idle, idle_tls = await open_websocket(it), await it.connect(), await it.connect_tls(it.pems[HOST])
        assert [status_of(await exchange(each)) for each in (idle, idle_tls)] == [200, 200]
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(load)
            for _ in range(3):
                await it.publish_port(await it.guest(page("port")))
            await it.publish(await it.guest(page("two")))
            nursery.cancel_scope.cancel()
        assert statuses.keys() == {200}
        for client in (idle, idle_tls):
            answer = await exchange(client, POST)
            assert answer.endswith(b"two")
            assert b"connection: close" in answer
        await websocket.send_all(b"still")
        await read_until(websocket, b"STILL")
        assert len(it.pids()) > 1
        await websocket.aclose()
        await poll_until_alone(it)
        await it.supervisor.poll()
        assert statuses[200] + 5 <= it.supervisor.report().request_count <= statuses[200] + 5 + 4


async def test_more_targets_than_slots_start_a_larger_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "SLOT_COUNT_MIN", 2)
    async with world(tmp_path) as it:
        for number in range(4):
            await it.publish(await it.guest(page(str(number))), host=f"{number}.example.org")
        assert [(await it.ask(GET.replace(b"shop", b"%d" % number)))[-1:] for number in range(4)] == [b"0", b"1", b"2", b"3"]


async def test_replaced_processes_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new port waits, instead of ending a recent stream. Routes still change meanwhile."""
    monkeypatch.setattr(supervisor, "RETIRED_COUNT_MAX", 1)
    async with world(tmp_path) as it:
        websocket, guest = await open_websocket(it), await it.guest(page("one"))
        await it.publish_port(guest)
        port = await it.publish_port(guest)
        await it.publish(guest)
        assert status_of(await it.ask()) == 200
        assert it.supervisor.report().lacks.keys() == {"HAProxy"}
        await websocket.send_all(b"still")
        await read_until(websocket, b"STILL")
        monkeypatch.setattr(supervisor, "RETIRED_S_MIN", 0)
        await it.apply()
        assert status_of(await exchange(await it.connect(port))) == 200
        assert it.supervisor.report().lacks == {}
        assert await read_all(websocket) == b""


@BOTH_PATHS
async def test_requests_in_flight_are_counted_in_replaced_processes(tmp_path: Path, is_direct: bool) -> None:
    """Idle connections do not count, and carry no further request to a VM that has left."""
    began, go_on = trio.Event(), trio.Event()

    async def slow(stream: trio.SocketStream) -> None:
        while request := await read_message(stream):
            if request.startswith(b"POST"):
                began.set()
                await go_on.wait()
            await stream.send_all(ok("old"))

    async with world(tmp_path) as it:
        old = await it.guest(slow, is_direct=is_direct)

        async def count() -> int:
            return await it.supervisor.request_count(old.vm_id, is_relayed=it.relay.has_connection(old.vm_id))

        await it.publish(old)
        idle, busy = await it.connect(), await it.connect()
        await exchange(idle)
        await busy.send_all(POST)
        await began.wait()
        new = await it.guest(page("new"), is_direct=is_direct)
        await it.publish_port(new)
        await it.publish(new)
        assert await count() == 1
        go_on.set()
        assert (await read_message(busy)).endswith(b"old")
        while await count():  # noqa: ASYNC110 - another process has no event
            await trio.sleep(0.02)
        assert (await exchange(idle)).endswith(b"new")


async def test_a_process_that_dies_is_restarted_with_the_waiting_connections(tmp_path: Path) -> None:
    async with world(tmp_path) as it:
        await it.publish(await it.guest(page("one")))
        (pid,) = it.pids()
        os.kill(pid, signal.SIGKILL)
        await until(lambda: "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text())
        client = await it.connect()
        await client.send_all(POST)
        await it.apply()
        assert (await read_message(client)).endswith(b"one")


async def test_the_next_node_process_takes_over_without_a_gap(tmp_path: Path) -> None:
    async with world(tmp_path) as it:
        await it.publish(await it.guest(page("one")))
        websocket, idle = await open_websocket(it), await it.connect()
        await exchange(idle)
        it.supervisor.close(keeps_serving=True)
        try:
            assert (await it.ask(POST)).endswith(b"one")
            it.supervisor = Supervisor(it.root, Limits())
            it.supervisor.adopt()
            await it.publish(await it.guest(page("two")))
            assert it.supervisor.report().lacks == {}
            assert (await it.ask()).endswith(b"two")
            assert (await exchange(idle, POST)).endswith(b"two")
            await websocket.send_all(b"still")
            await read_until(websocket, b"STILL")
            await websocket.aclose()
            await poll_until_alone(it)
            it.supervisor.close(keeps_serving=True)
        finally:
            stop_all(tmp_path)
        assert not it.pids()


async def test_a_process_without_a_node_exits_by_itself(tmp_path: Path) -> None:
    """Even an open stream does not keep it."""
    async with world(tmp_path, orphan_s=1, orphan_stream_s=1) as it:
        await open_websocket(it)
        it.supervisor.close(keeps_serving=True)
        await until(lambda: not it.pids())


async def test_a_taken_port_is_reported_and_retried(tmp_path: Path) -> None:
    async with world(tmp_path) as it:
        port, guest = free_port(), await it.guest(page("one"))
        with socket.create_server(("127.0.0.1", port)):
            it.table.ports[port] = Route((guest,), (), False)
            await it.publish(guest, host=OTHER)
            assert it.supervisor.report().lacks == {f"tcp port {port}": "Address already in use"}
            assert status_of(await it.ask(GET_OTHER)) == 200
        await it.apply()
        assert status_of(await exchange(await it.connect(port))) == 200
        assert it.supervisor.report().lacks == {}


async def test_a_missing_haproxy_is_reported_and_used_once_installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with world(tmp_path) as it:
        it.supervisor.close(keeps_serving=False)
        with monkeypatch.context() as patch:
            patch.setattr(supervisor, "PROGRAM", "no-such-haproxy")
            await it.publish(await it.guest(page("one")))
            assert it.supervisor.report().lacks["HAProxy"].startswith("not installed: install no-such-haproxy")
            with pytest.raises(OSError, match="attempts to connect"):
                await it.connect()
        await it.apply()
        assert (status_of(await it.ask()), it.supervisor.report().lacks) == (200, {})
