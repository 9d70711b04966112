"""The node service that configures the real HAProxy from the names in the state."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import IO
from unittest.mock import patch

import pytest
import trio

from formation.core.errors import HostError
from formation.core.spec import PortMap
from formation.net.dns.index import Names
from formation.net.ingress.haproxy.process import stop_all
from formation.net.ingress.service import IngressService
from formation.net.ingress.settings import IngressSettings
from formation.net.service import NetService
from formation.supervision import Faults, TaskStatus
from tests.unit.net.ingress.world import (
    GET,
    HOST,
    NEEDS_HAPROXY,
    POST,
    TIMEOUT_S,
    asked,
    free_port,
    lone_p2p,
    ok,
    pids_under,
    read_all,
    read_message,
    status_of,
    until,
)
from tests.unit.net.zones import ADA, NODES, SUFFIX, lease, vm, vm_id, zone

pytestmark = NEEDS_HAPROXY

CLOSING = GET[:-2] + b"Connection: close\r\n\r\n"


def service_of(names: Names, net: NetService, settings: IngressSettings) -> IngressService:
    return IngressService(settings=settings, names=names, suffix=SUFFIX, node_id=NODES[0], net=net, p2p=lone_p2p())


async def running(names: Names, net: NetService, settings: IngressSettings, *, task_status: TaskStatus[IngressService]) -> None:
    """Run the service until cancelled, and leave no HAProxy behind."""
    assert settings.data_dir is not None
    service = service_of(names, net, settings)
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            task_status.started(service)
    finally:
        stop_all(settings.data_dir)


async def test_a_port_conflict_with_a_vm_names_the_other_side(tmp_path: Path) -> None:
    http, https = free_port(), free_port()
    net = NetService(data_dir=tmp_path, public_address="127.0.0.1", rng=random.SystemRandom())
    guest = await net.attach_nic(vm_id(0), [PortMap(443, "tcp", https)])
    settings = IngressSettings(is_on=True, http_port=http, https_port=https, data_dir=tmp_path)
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            service = await nursery.start(running, zone(vm(ports=guest.ports)).names, net, settings)
            await until(service.problems)
            assert service.problems() == {f"https port {https}": "the VM web publishes it; give that VM another port"}
            assert service.is_loopback_only
            with pytest.raises(HostError, match="used by the node's ingress"):
                await net.attach_nic(vm_id(1), [PortMap(80, "tcp", http)])
            nursery.cancel_scope.cancel()


async def test_new_settings_start_and_stop_the_proxy(tmp_path: Path) -> None:
    net = NetService(data_dir=tmp_path, public_address="127.0.0.1", rng=random.SystemRandom())
    off, port, switches = IngressSettings(data_dir=tmp_path), free_port(), []
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            service = await nursery.start(running, zone().names, net, off)
            service.on_switch = lambda: switches.append(service.is_on)
            service.configure(IngressSettings(is_on=True, http_port=port, https_port=0, data_dir=tmp_path))
            async with await asked(port, CLOSING) as client:
                assert status_of(await read_all(client)) == 404
            service.configure(off)
            await until(lambda: not pids_under(tmp_path))
            assert switches == [True, False]
            nursery.cancel_scope.cancel()


async def test_routes_follow_the_state_and_outlive_the_node(tmp_path: Path) -> None:
    """A drain waits for a request that an earlier node process's HAProxy is still serving."""
    port, began, go_on = free_port(), trio.Event(), trio.Event()

    async def serve(stream: trio.SocketStream) -> None:
        while request := await read_message(stream):
            if request.startswith(b"POST"):
                began.set()
                await go_on.wait()
            await stream.send_all(ok("hello"))

    async def status() -> int:
        async with await asked(port, CLOSING) as client:
            return status_of(await read_all(client))

    async def until_status(wanted: int) -> None:
        while await status() != wanted:  # noqa: ASYNC110 - another process has no event
            await trio.sleep(0.05)

    net = NetService(data_dir=tmp_path, public_address="127.0.0.1", rng=random.SystemRandom())
    guest = await net.attach_nic(vm_id(0), [PortMap(80, "tcp", 0)])
    names = zone(vm(ports=guest.ports)).names
    settings = IngressSettings(is_on=True, http_port=port, https_port=0, data_dir=tmp_path)
    try:
        with trio.fail_after(TIMEOUT_S):
            async with trio.open_nursery() as world:
                await world.start(partial(trio.serve_tcp, serve, guest.ports[0].host_port, host="127.0.0.1"))
                async with trio.open_nursery() as node:
                    await node.start((service := service_of(names, net, settings)).run)
                    assert await status() == 404
                    names.put_claim("ingress", HOST, lease(ADA, note="to=web:80"))
                    await until_status(200)
                    await until(lambda: service.report.request_count)
                    assert service.problems() == {}
                    node.cancel_scope.cancel()
                slow = await asked(port, POST)
                await began.wait()

                async with trio.open_nursery() as node:
                    await node.start((service := service_of(names, net, settings)).run)
                    async with trio.open_nursery() as draining:
                        draining.start_soon(service.drain, vm_id(0))
                        await until_status(503)
                        await trio.sleep(0.5)
                        assert draining.child_tasks
                        go_on.set()
                    assert (await read_message(slow)).endswith(b"hello")
                    service.resume(vm_id(0))
                    await until_status(200)
                    names.put_claim("ingress", HOST, None)
                    await until_status(404)
                    node.cancel_scope.cancel()
                # Without routes, there is nothing to keep serving.
                assert not pids_under(tmp_path)
                world.cancel_scope.cancel()
    finally:
        stop_all(tmp_path)


@asynccontextmanager
async def about_to_fail(tmp_path: Path, task_faults: IO[str]) -> AsyncIterator[IngressService]:
    """Yield a service with one route, whose next update fails."""
    net = NetService(data_dir=tmp_path, public_address="127.0.0.1", rng=random.SystemRandom())
    names = zone(vm()).names
    names.put_claim("ingress", HOST, lease(ADA, note="to=web:80"))
    settings = IngressSettings(is_on=True, http_port=free_port(), https_port=0, data_dir=tmp_path)
    with trio.fail_after(TIMEOUT_S), Faults().collecting():
        async with trio.open_nursery() as nursery:
            service = await nursery.start(running, names, net, settings)
            await service.wait_applied()
            with patch.object(service, "_look_at_mesh", side_effect=chain([KeyError], repeat(None))):
                yield service
            nursery.cancel_scope.cancel()
    assert task_faults.read() == "ingress: KeyError\n"


async def test_the_routes_survive_a_restart_of_the_task(tmp_path: Path, task_faults: IO[str]) -> None:
    async with about_to_fail(tmp_path, task_faults) as service:
        await until(lambda: service._look_at_mesh.await_count)
        await service.wait_applied()
        async with await asked(service.settings.http_port, CLOSING) as client:
            # The route has no backend. Without the route, the status is 404.
            assert status_of(await read_all(client)) == 503


async def test_a_drain_finishes_although_its_update_has_failed(tmp_path: Path, task_faults: IO[str]) -> None:
    async with about_to_fail(tmp_path, task_faults) as service:
        await service.drain(vm_id(0))
        assert service._look_at_mesh.await_count > 1
