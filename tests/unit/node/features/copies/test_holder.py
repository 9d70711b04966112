"""Transfers of points and the limits of holders, on complete nodes in virtual time."""

import shutil
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.codec import encode
from formation.core.errors import (
    ConflictError,
    DeniedError,
    FormationError,
    HostError,
    NotFoundError,
    RemoteFault,
    UnavailableError,
)
from formation.core.event.copies import is_receipt_valid, sign_receipt
from formation.core.model.sharing import Limits, SharingPolicy
from formation.core.spec import Cordon
from formation.core.units import GIB, MIB
from formation.p2p.wire.frames import encode_frame
from formation.p2p.wire.rpc import encode_response
from formation.vmm.copies import stores
from formation.vmm.copies.objects import server
from formation.vmm.copies.objects.wire import HOLD_PROTOCOL, OBJECTS_PROTOCOL, HoldRequest, HoldUpdate, Open
from tests.runner.tiers import sweep
from tests.unit.backup.points import KEYRING, blocks_at
from tests.unit.node.features.copies.holding import hand_runner, noise
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


class Tampered:
    """A source's stream whose output passes through `send(stream, data)`."""

    def __init__(self, stream, send):
        self.receive_some, self.aclose = stream.receive_some, stream.aclose
        self.send_all = lambda data: send(stream, data)


def tamper(vm, index, send):
    serve = vm.copies(index).transfer._server.serve
    vm.nodes[index].p2p.serve_stream(OBJECTS_PROTOCOL, lambda peer, stream: serve(peer, Tampered(stream, send)))


async def corrupt(stream, data):
    await stream.send_all(data[:-1] + bytes([data[-1] ^ 1]) if len(data) > 5 else data)


async def trickle(stream, data):
    for offset in range(0, len(data), 100):
        await stream.send_all(data[offset : offset + 100])
        await trio.sleep(1)


async def withhold(stream, data):
    if len(data) > 5:
        await trio.sleep_forever()
    await stream.send_all(data)


async def test_point_reaches_a_holder_as_ciphertext_and_only_new_objects_follow(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, secret = vm.others[0], b"the customer's card number"
        content = noise(range(8)) | {9: (secret * 20_000)[:BLOCK_SIZE_BYTES]}
        await vm.plan(holder)
        first = await vm.take(content, holder)
        assert vm.content_at(holder, first) == content
        stored = b"".join(path.read_bytes() for path in vm.folder(holder).parent.parent.rglob("*") if path.is_file())
        for plain in (secret, content[0][:32], b"attached", bytes(range(32))):
            assert plain not in stored
        assert not any(map(vm.store(vm.runner).has, vm.blocks_of(holder, first))), "the runner keeps only the index"
        assert vm.store(vm.runner).missing(first, limit=1, index_only=True) == []

        sent_bytes, content = vm.copies(vm.runner).transfer.served_bytes, content | noise([3], seed=1)
        second = await vm.take(content, holder)
        assert vm.content_at(holder, second) == content
        assert vm.copies(vm.runner).transfer.served_bytes - sent_bytes < 1.05 * BLOCK_SIZE_BYTES


async def test_small_point_takes_few_round_trips_and_a_large_one_is_pipelined(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        vm.nodes.network.delay_range_s = (0.025, 0.025)
        for content, round_trips_max in ((blocks_at([1, 70]), 6), (noise(range(600), size_bytes=4096), 20)):
            async with vm.written(content) as point:
                started_s = trio.current_time()
                await vm.send(point, vm.others[0])
                assert (trio.current_time() - started_s) / 0.05 <= round_trips_max, "in virtual time"


async def test_slow_link_is_never_asked_for_many_blocks_at_once(tmp_path, autojump_clock, monkeypatch):
    async with hand_runner(tmp_path) as vm:
        counts, split_ids = [], server.split_ids

        async def send_at_20_mbit(stream, data):
            await trio.sleep(len(data) / 2_500_000)
            await stream.send_all(data)

        monkeypatch.setattr(server, "split_ids", lambda frame: (counts.append(len(split_ids(frame))), split_ids(frame))[1])
        tamper(vm, vm.runner, send_at_20_mbit)
        async with vm.written(noise(range(24))) as point:
            await vm.send(point, vm.others[0])
        assert (counts[0], sum(counts[1:])) == (6, 24), "the pages, then the blocks"
        assert max(counts[1:]) <= 4


@pytest.mark.parametrize("fault", sweep([corrupt, trickle, withhold], "faults"))
async def test_faulty_source_is_left_for_the_next(tmp_path, autojump_clock, fault):
    async with hand_runner(tmp_path) as vm:
        (bad, good), content = vm.others, noise(range(6))
        await vm.plan(bad, good)
        root = await vm.take(content, bad, good)
        tamper(vm, bad, fault)
        fetch = vm.copies(vm.runner).transfer.fetch
        with trio.fail_after(120), pytest.raises(UnavailableError, match=f"from n{bad}: it (sent a corrupt|stalled)"):
            await fetch(vm.vm_id, root, [vm.id(bad)], is_urgent=True)
        with trio.fail_after(120):
            await fetch(vm.vm_id, root, [vm.id(bad), vm.id(good)], is_urgent=True)
        assert vm.content_at(vm.runner, root) == content


async def test_two_damaged_holders_together_supply_a_whole_point(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        content = blocks_at(range(300))
        await vm.plan(*vm.others)
        root = await vm.take(content, *vm.others)
        for position, block in enumerate(vm.blocks_of(vm.others[0], root)):
            vm.damage(vm.others[position % 2], block)
        await vm.copies(vm.runner).transfer.fetch(vm.vm_id, root, list(map(vm.id, vm.others)))
        assert vm.content_at(vm.runner, root) == content


async def test_first_copy_resumes_with_a_new_root_after_the_holder_restarts(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, content, transfer = vm.others[0], noise(range(40)), vm.copies(vm.runner).transfer
        transfer._server._limit.rate_bytes_per_s = MIB
        await vm.plan(holder)
        seen = []

        async def kill_midway():
            await eventually(lambda: seen and seen[-1] > 6 * MIB)
            await vm.nodes.kill(holder)

        async with vm.written(content) as point, trio.open_nursery() as nursery:
            nursery.start_soon(kill_midway)
            started_s = trio.current_time()
            with pytest.raises(UnavailableError):
                await vm.send(point, holder, progress=lambda done_bytes, _: seen.append(done_bytes))
            assert trio.current_time() - started_s > 5, "the bandwidth limit applies, in virtual time"
        await vm.nodes.boot_machines(holder)
        await trio.sleep(20)
        content |= noise([0], seed=1)
        assert vm.content_at(holder, await vm.take(content, holder)) == content
        assert transfer.served_bytes < 1.2 * 40 * BLOCK_SIZE_BYTES


async def test_only_members_with_a_reason_read_and_only_the_runner_writes(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, stranger = vm.others
        await vm.plan(holder)
        root = await vm.take(blocks_at([1]), holder)
        transfer = vm.copies(stranger).transfer
        for source in (holder, vm.runner):
            with pytest.raises(UnavailableError, match="neither holds nor uses"):
                await transfer.fetch(vm.vm_id, root, [vm.id(source)], proof=b"guess")
        assert not vm.store(stranger).has(root)
        with pytest.raises(DeniedError, match="only from the node that has the VM's placement"):
            await transfer.request_copy(vm.id(holder), vm.vm_id, root, 1)
        vm.copies(holder).transfer.allow_readers(lambda _node, _set, proof: proof == b"permit")
        await transfer.fetch(vm.vm_id, root, [vm.id(holder)], proof=b"permit")
        assert vm.content_at(stranger, root) == blocks_at([1])


async def test_full_holder_refuses_whatever_size_is_announced_and_keeps_its_points(tmp_path, autojump_clock, monkeypatch):
    async with hand_runner(tmp_path) as vm:
        holder, content = vm.others[0], noise(range(2))
        await vm.plan(holder)
        root = await vm.take(content, holder)

        def disk_usage(_):
            return SimpleNamespace(total=20 * GIB, free=GIB + 3 * MIB - vm.store(holder).allocated_bytes())

        monkeypatch.setattr(stores.shutil, "disk_usage", disk_usage)
        async with vm.written(noise(range(24), seed=1)) as point:
            for size_bytes in (point.size_bytes, 1):
                with pytest.raises(HostError, match="no space"):
                    await vm.send(point, holder, size_bytes=size_bytes)
        assert disk_usage("").free >= GIB
        await trio.sleep(15)
        assert (vm.held_by(holder), vm.content_at(holder, root)) == ([1], content)
        content = noise(range(5), seed=2)
        with pytest.raises(HostError, match="no space"):
            await vm.take(content, holder)
        assert vm.content_at(holder, await vm.take(content, holder)) == content, "the unfinished point made room"


async def test_sharing_policy_capacity_and_cordon_limit_a_holder(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, other = vm.others
        vmm = vm.nodes[holder].vmm
        await vm.plan(holder)
        await vm.take(noise(range(7)), holder)
        await eventually(lambda: vm.nodes[other].vmm.reservations.usage(vm.id(holder)))
        assert vm.nodes[other].vmm.reservations.usage(vm.id(holder))[USER.account_id].disk_mib == 2
        async with vm.written(blocks_at([1])) as point:
            for limits, why in ((None, "denied"), (Limits(disk_gib=0), "limit is 0.* with 2.* in use")):
                await vmm.update_policy(lambda _, limits=limits: SharingPolicy(accounts={USER.account_id: limits}))
                with pytest.raises(DeniedError, match=why):
                    await vm.send(point, holder, size_bytes=0)
            await vmm.update_policy(lambda _: SharingPolicy())
            vmm.capacity.offer = replace(vmm.capacity.offer, disk_gib=1)
            with pytest.raises(ConflictError, match="capacity"):
                await vm.send(point, holder, size_bytes=2 * GIB)
            for index in vm.others:
                await vm.nodes[index].vmm.set_cordon(Cordon.CORDONED)
            with pytest.raises(ConflictError, match="cordoned"):
                await vm.send(point, other)
            assert is_receipt_valid(await vm.send(point, holder), vm.vm_id, point.root)


async def test_standby_refuses_rubbish_and_an_incomplete_point_gets_no_receipt(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        standby, other = vm.others

        async def local_keys(_):
            return KEYRING

        vm.copies(standby).holder._local_keys = local_keys
        await vm.plan(standby)
        async with vm.written(blocks_at([1])) as point:
            assert (await vm.send(point, standby)).is_verified
            assert not (await vm.send(point, other)).is_verified
        async with vm.written(blocks_at([2]), keyring=KEYRING.rotated()) as newer:
            assert not (await vm.send(newer, standby)).is_verified, "an unknown key is no sign of rubbish"
        async with vm.written(blocks_at([2])) as point:
            store = vm.store(vm.runner)
            rubbish = point._replace(root=store.put(store.get(point.root)[:-4] + b"junk"))
            with pytest.raises(DeniedError, match="cannot decrypt"):
                await vm.send(rubbish, standby)
        await eventually(lambda: not vm.store(standby).has(rubbish.root))
        async with vm.written(blocks_at([3])) as point:
            vm.store(vm.runner).sync()
            vm.damage(vm.runner, vm.blocks_of(vm.runner, point.root)[0])
            with pytest.raises(NotFoundError, match="lacks"):
                await vm.send(point, standby)


async def test_receipt_does_not_rely_on_a_directory_that_vanished(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, content = vm.others[0], blocks_at(range(100))
        await vm.plan(holder)
        await vm.take(content, holder)
        shutil.rmtree(vm.folder(holder))
        content |= noise([99])
        assert vm.content_at(holder, await vm.take(content, holder)) == content


async def test_runner_gives_up_on_a_holder_that_pretends(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm, vm.written(blocks_at([1])) as point:
        liar = vm.others[0]

        async def claim_progress(_, stream):
            for count in range(10_000):
                await stream.send_all(encode_response(encode(HoldUpdate(count * GIB, 1 << 60, None))))
                await trio.sleep(5)

        async def sign_another_root(_, stream):
            receipt = sign_receipt(vm.nodes.keys[liar], vm.vm_id, bytes(32), is_verified=False)
            await stream.send_all(encode_response(encode(HoldUpdate(0, 0, receipt))))

        for handler, error in ((claim_progress, UnavailableError), (sign_another_root, RemoteFault)):
            vm.nodes[liar].p2p.serve_stream(HOLD_PROTOCOL, handler)
            with trio.fail_after(200), pytest.raises(error):
                await vm.send(point, liar)


async def test_mutated_streams_only_fail_the_transfer(tmp_path, autojump_clock):
    """Fuzz both ends of both protocols: an unexpected exception fails the test, or is logged by the server."""
    rng = Random(1)

    def mutated(data):
        at = rng.randrange(len(data))
        return rng.choice([data, data[:at], data[:at] + rng.randbytes(rng.randint(1, 4)) + data[at + rng.randint(0, 4) :]])

    async def send_mutated(stream, data):
        await stream.send_all(mutated(data))
        if rng.random() < 0.2:
            await stream.send_eof()

    async with hand_runner(tmp_path) as vm:
        holder, content = vm.others[0], blocks_at([1, 70])
        await vm.plan(holder)
        root = await vm.take(content, holder)
        tamper(vm, holder, send_mutated)
        requests = {
            OBJECTS_PROTOCOL: encode_frame(encode(Open(vm.vm_id, False, b""))) + encode_frame(root * 2),
            HOLD_PROTOCOL: encode_frame(encode(HoldRequest(vm.vm_id, root, 1, False, (root,)))),
        }
        with capture_logs() as logs:
            for _ in range(150):
                with trio.move_on_after(0.2), suppress(FormationError):
                    await vm.copies(vm.runner).transfer.fetch(vm.vm_id, root, [vm.id(holder)])
                await vm.copies(vm.runner).stores.change(vm.vm_id, lambda catalog: replace(catalog, arrivals=()))
                await vm.copies(vm.runner).stores.collect(vm.vm_id)
                for protocol, request in requests.items():
                    stream = await vm.nodes[vm.runner].p2p.open_stream(vm.id(holder), protocol)
                    with trio.move_on_after(0.05), suppress(UnavailableError):
                        await stream.send_all(mutated(request))
                        await stream.send_eof()
                        while await stream.receive_some(4096):
                            pass
                    await stream.aclose()
        assert [entry for entry in logs if entry["log_level"] == "error"] == []
        assert (vm.held_by(holder), vm.content_at(holder, root)) == ([1], content)
