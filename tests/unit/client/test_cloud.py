"""`formation.client` against a fake node: results and errors."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import trio

import formation.client
import formation.client.trio
from formation.client.facts import Finished, Port
from formation.core.errors import ConflictError, NotFoundError, QuorumError, UnavailableError, UsageError
from formation.core.event import ValuePut
from formation.core.spec import PortMap
from tests.unit.cli.fake_node import FakeNode


def test_vm_lifecycle_from_create_to_delete(node: FakeNode) -> None:
    """Each method returns the VM's new state. Unspecified resources default to the image's."""
    with formation.client.connect() as cloud:
        vm = cloud.vms.create("hello", name="web", env={"A": "b"}, publish=[PortMap(80, "tcp", 8080)]).wait_ready()
        assert (vm.name, vm.phase, vm.owner, vm.node) == ("web", "running", cloud.account_id, "n2")
        assert vm.ports == (Port(80, "tcp", 8080),)
        assert (vm.record["spec"]["env"], vm.record["spec"]["memory_mib"]) == ({"A": "b"}, 256)
        assert vm.run("sh", "-c", "cat; echo no >&2; exit 3", data=b"in") == Finished(status=3, output=b"in", errors=b"no\n")
        assert b"".join(vm.logs()) == node.log
        assert [vm.stop().phase, vm.start().phase] == ["stopped", "running"]
        assert cloud.vms.list() == (vm.refresh(),) == (vm.look(),)
        vm.delete()
        with pytest.raises(NotFoundError):
            vm.look()
        told = list(cloud.events(since="0", follow=False, object=vm.id))
        assert (told[0].verb, told[-1].verb, told[-1].object_id) == ("vm.claimed", "vm.gone", vm.id)


def test_create_overrides_the_service(node: FakeNode) -> None:
    """An entrypoint is one program or a list; a string in place of the arguments would be split into letters."""
    vms = formation.client.connect().vms
    vm = vms.create("hello", entrypoint="my sh", args=["-c", "x"], user="ada", workdir="/srv", stop_timeout_s=0)
    expected = {"entrypoint": ["my sh"], "args": ["-c", "x"], "user": "ada", "workdir": "/srv", "stop_timeout_s": 0}
    assert vm.record["spec"]["process"] == expected
    with pytest.raises(UsageError, match="expected a list"):
        vms.create("hello", args="serve")
    with pytest.raises(UsageError, match="no command is left"):
        vms.create("hello", entrypoint="")


def test_a_failed_wait_reports_the_reason(node: FakeNode) -> None:
    cloud = formation.client.connect()
    node.outcome = "failed"
    with pytest.raises(ConflictError, match=r"hello-\w{4} failed: the hypervisor exited with status 1"):
        cloud.vms.create("hello").wait_ready()
    node.outcome = "silent"
    with pytest.raises(QuorumError, match="is not running after 0ms; it is pending: no node has enough capacity"):
        cloud.vms.create("hello").wait_ready(timeout_s=0)


def test_a_name_resolves_only_to_the_accounts_own_vm(node: FakeNode) -> None:
    """Data sent to "db" must never reach another account's VM of that name."""
    cloud = formation.client.connect()
    theirs = node.add_vm("db")
    assert cloud.vms.get(theirs["vm_id"]).name == "db"
    with pytest.raises(NotFoundError, match="belongs to another account"):
        cloud.vms.get("db")
    node.add_vm("db", letter="b", owner=cloud.account_id)
    assert cloud.vms.get("db").owner == cloud.account_id


def test_any_event_can_be_submitted(node: FakeNode) -> None:
    """`Cloud.wish` is the released name of `Cloud.submit`."""
    cloud = formation.client.connect()
    cloud.submit(ValuePut(value=b"42"), f"{cloud.account_id}/a")
    cloud.wish(ValuePut(value=b"43"), f"{cloud.account_id}/b")
    assert node.accounts.events == [ValuePut(value=b"42"), ValuePut(value=b"43")]


def test_malformed_responses_and_invalid_settings_raise_errors(node: FakeNode, tmp_path: Path) -> None:
    node.vms["vm-x"] = {"vm_id": "vm-x", "spec": {}}
    node.images = [{"digest": "sha256:00", "tags": []}]
    cloud = formation.client.connect()
    for ask in (cloud.vms.list, cloud.images.list):
        with pytest.raises(UnavailableError, match="the node returned a malformed"):
            ask()
    with pytest.raises(NotFoundError):
        _ = formation.client.connect(account_key=tmp_path / "none.key").account_id
    with pytest.raises(UsageError, match="not an address"):
        formation.client.connect("ftp://x")


async def test_the_trio_client_is_awaitable_and_cancellable(node: FakeNode) -> None:
    async with formation.client.trio.connect() as cloud:
        vm = await (await cloud.vms.create("hello", name="web")).wait_ready()
        assert (await vm.run("echo", "hi")).output == b"hi\n"
        assert [piece async for piece in vm.logs()] == [node.log]
        assert [each.name for each in await cloud.vms.list()] == ["web"]
        with trio.move_on_after(0.2) as scope:
            async for _ in cloud.events():
                pass
        assert scope.cancelled_caught
        await vm.delete()
        assert await cloud.vms.list() == ()


async def test_a_cancelled_call_releases_its_connection_and_thread(home: Path) -> None:
    """Otherwise 40 calls to a silent node would exhaust trio's thread limiter and block the whole program."""
    is_left, call = trio.Event(), trio.CancelScope()

    async def serve(listener: trio.SocketListener) -> None:
        async with await listener.accept() as stream:
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            call.deadline = trio.current_time() + 0.2
            assert await stream.receive_some() == b""
            is_left.set()

    path = home / "silent.sock"
    with socket.socket(socket.AF_UNIX) as own:
        own.bind(str(path))
        own.listen()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, trio.SocketListener(trio.socket.from_stdlib_socket(own)))
            with trio.fail_after(30), call:
                async for _ in formation.client.trio.connect(str(path)).events():
                    pass
            with trio.fail_after(30):
                await is_left.wait()
                while trio.to_thread.current_default_thread_limiter().borrowed_tokens:  # noqa: ASYNC110 - there is no event to wait for
                    await trio.sleep(0.01)


async def test_a_vm_sleeps_and_wakes(node: FakeNode) -> None:
    """The trio client calls the synchronous one, so this covers both."""
    vm = await formation.client.trio.connect().vms.create("hello", sleep_after_s=300)
    assert (vm.record["spec"]["sleep_after_s"], vm.is_asleep) == (300, False)
    asleep = await vm.sleep()
    assert (asleep.phase, asleep.is_asleep) == ("running", True)
    assert (await vm.wait("sleeping")).is_asleep
    assert (await vm.wait_ready()).is_asleep
    assert not (await vm.wake()).is_asleep
    assert (await vm.set_sleep_after(0)).record["spec"]["sleep_after_s"] == 0
    with pytest.raises(UsageError, match="out of range"):
        await vm.set_sleep_after(-1)


def test_a_wait_ends_if_the_boot_has_failed_and_is_being_retried(node: FakeNode) -> None:
    vm = node.add_vm("web", phase="fetching", reason="the kernel panicked; restarting in 2s, for the 1st time")
    with pytest.raises(ConflictError, match=r"web is restarting: the kernel panicked.*left running"):
        formation.client.connect().vms.get(vm["vm_id"]).wait_ready(timeout_s=0)
