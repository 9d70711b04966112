"""VMs start from their copies, and keys follow their owner, on complete nodes in virtual time."""

import random
import shutil

import pytest
import trio

from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.key_bundle import seal_bundle
from formation.backup.keyring import Keyring, open_keyring
from formation.backup.objects import children_of
from formation.backup.reader import read_manifest
from formation.backup.writer import write_point
from formation.client.copies.keys import reseal
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError, UnavailableError
from formation.core.event import (
    AccountKeyRotated,
    AccountRecoverySet,
    PointRecorded,
    VmCopiesSet,
    VmDesired,
    VmFailoverSet,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRestricted,
    VolumeAdded,
    VolumeRemoved,
    event_body,
)
from formation.core.event.copies import sign_receipt
from formation.core.failover import EMPTY_DISKS
from formation.core.intent import Intent, sign_intent
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.model.secret import Secret, Secrets, encode_secrets, private_secret
from formation.core.model.sharing import Limits, SharingPolicy
from formation.core.model.workload.private import PrivateConfig, PrivateFile
from formation.core.model.workload.reasons import RESTORED
from formation.core.spec import FailoverPolicy, PortMap, VolumeSpec, WhenCutOff
from formation.state.change_feed import Level
from formation.vmm.copies.keys import KEEP_UNUSED_S, PROTOCOL, KeyRequest
from formation.vmm.copies.restorer import UNREACHABLE_S_MAX, WITHHELD_S_MAX
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, USER, eventually, now_ms

pytestmark = pytest.mark.slow

DATA = VolumeSpec(name="data", size_gib=1, path="/data")
AFTER_S = 20
NEW_KEY, PAPER_KEY = KeyPair(b"n" * 32), KeyPair(b"p" * 32)


def backups(nodes, vm_id):
    return nodes[nodes.seen_by].state.view.backup_set(vm_id, Level.FINAL)


def index_of(nodes, node_id):
    return [key.node_id for key in nodes.keys].index(node_id)


def standby(nodes, vm_id):
    return index_of(nodes, backups(nodes, vm_id).points[-1].copy_holders[0])


def key_holders(nodes, vm_id):
    return {index for index in range(len(nodes.keys)) if (nodes.folder / f"n{index}/vms/copy-keys/{vm_id}.json").exists()}


async def copied_vm(nodes, *, failover_s=AFTER_S, every_s=3600, **fields):
    vm_id = await nodes.run_vm(failover_s=failover_s, volumes=(DATA,), **fields)
    await nodes.submit(VmCopiesSet(policy=CopyPolicy(every_s=every_s)), vm_id)
    await eventually(lambda: (found := backups(nodes, vm_id)) and found.points and found.points[-1].copy_holders)
    await nodes.await_others()
    return vm_id


async def commit(nodes, vm_id, *, also_to=None):
    """Write a row and take a point."""
    row = nodes.write(vm_id)
    point = await nodes[nodes.holder(vm_id)].vmm.copies.copier.copy_now(vm_id, also_to=also_to)
    await eventually(lambda: backups(nodes, vm_id).head == point)
    await nodes.await_others()
    return row


async def desire(nodes, vm_id, desired):
    generation = nodes.record(vm_id).spec.generation + 1
    await nodes.submit(VmDesired(desired=desired, generation=generation), vm_id)
    await eventually(lambda: (nodes.record(vm_id).status.phase, nodes.record(vm_id).status.generation) == (desired, generation))


async def send_keys(nodes, vm_id, index, keyring=None):
    node_id, keyring = nodes.keys[index].node_id, keyring or open_keyring(backups(nodes, vm_id).sealed_keys, USER)
    return await nodes.client(nodes.seen_by).post(f"/v1/backups/{vm_id}/keys/{node_id}", seal_bundle([keyring], node_id))


async def submit_with(nodes, key, event, object_id):
    """Submit an intent of the usual account that another key signs."""
    intent = Intent(
        account=USER.public_key,
        verb=event.verb,
        object_id=object_id,
        body=event_body(event),
        nonce=now_ms().to_bytes(16, "big"),
        created_ms=now_ms(),
        expires_ms=now_ms() + 60_000,
        key=key.public_key,
    )
    signed = sign_intent(key.sign, intent, network_id=nodes.manifest.network_id)
    await nodes[nodes.seen_by].state.append_intent(signed, level=Level.FINAL)


def opens_head(nodes, vm_id, key):
    found = backups(nodes, vm_id)
    root = nodes[standby(nodes, vm_id)].vmm.copies.stores.open(vm_id).get(found.points[-1].root)
    try:
        read_manifest(root, open_keyring(found.sealed_keys, key))
    except (DecodeError, DeniedError):
        return False
    return True


def reason(nodes, vm_id):
    return nodes[nodes.seen_by].vm_views.show(nodes.record(vm_id))["reason"]


# --- restoring ---


async def test_a_vm_fails_over_to_its_standby_with_its_data_and_the_newer_disks_are_retained(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        rows = [await commit(nodes, vm_id)]
        late, home, heir = nodes.write(vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        number = backups(nodes, vm_id).head.number
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) != home)
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (heir, rows)
        assert reason(nodes, vm_id).startswith(f"{RESTORED} {number}, which was ")
        assert f"old: failover from n{home}" in reason(nodes, vm_id)
        await nodes.boot_machines(home)
        await eventually(lambda: late in nodes.retained_rows())

        rows.append(await commit(nodes, vm_id))
        await nodes.cut_power(heir)
        await eventually(lambda: nodes.holder(vm_id) != heir)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == rows


async def test_a_node_whose_disks_were_wiped_restores_them(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=300)
        row, home = await commit(nodes, vm_id), nodes.holder(vm_id)
        await nodes.cut_power(home)
        shutil.rmtree(tmp_path / f"n{home}" / "vms")
        for stored in (nodes.worlds[home].disks, nodes.worlds[home].data, nodes.worlds[home].logs):
            stored.clear()
        await nodes.boot_machines(home)
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (home, [row])
        await eventually(lambda: "its disks were missing" in reason(nodes, vm_id))


async def test_no_node_claims_a_vm_while_its_copy_is_unreachable(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=7) as nodes:
        vm_id = await copied_vm(nodes)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        await nodes.cut_power(home, heir)
        await trio.sleep(3 * AFTER_S)
        assert nodes.holder(vm_id) == home
        assert "no reachable node has a copy" in reason(nodes, vm_id)
        await nodes.boot_machines(heir)
        await eventually(lambda: nodes.holder(vm_id) == heir)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]


async def test_a_head_that_does_not_decrypt_is_skipped(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        good, record, copies = backups(nodes, vm_id).head.number, nodes.record(vm_id), nodes[home].vmm.copies
        with copies.copier.suspended(vm_id):
            async with copies.stores.pin(vm_id, None):
                attachment = encode_attachment(Attachment(record.spec, b""))
                rubbish = write_point(copies.stores.open(vm_id), Keyring.generate(), (), base=None, attachment=attachment)
                # A standby refuses what it cannot decrypt, so the point gets there as if the standby had had no keys.
                async with nodes[heir].vmm.copies.stores.pin(vm_id, None):
                    await nodes[heir].vmm.copies.transfer.fetch(vm_id, rubbish.root, [nodes.keys[home].node_id])
                event = PointRecorded(
                    fence=record.placement.fence,
                    root=rubbish.root,
                    taken_ms=now_ms(),
                    size_bytes=rubbish.size_bytes,
                    image=NO_IMAGE,
                    receipts=(sign_receipt(nodes.keys[heir], vm_id, rubbish.root, is_verified=False),),
                )
                await nodes[home].state.append_event(event, vm_id, level=Level.FINAL)
            await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) != home)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
        assert f"{RESTORED} {good}," in reason(nodes, vm_id)
        assert f"skipped point {good + 1}" in reason(nodes, vm_id)


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.deep("faults")
async def test_an_older_point_is_used_only_after_the_heads_holder_has_stayed_away(tmp_path, autojump_clock, returns):
    async with cluster(tmp_path, voters=7) as nodes:
        vm_id = await copied_vm(nodes)
        old, home, first = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        await nodes.kill(first)
        await eventually(lambda: not nodes[home].vmm.copies.context.is_live(nodes.keys[first].node_id))
        second = min(set(range(7)) - {home, first})
        new = await commit(nodes, vm_id, also_to=nodes.keys[second].node_id)
        await nodes.cut_power(home, second)
        await nodes.boot_machines(first)
        await eventually(lambda: nodes.holder(vm_id) == first, 120)
        await trio.sleep(UNREACHABLE_S_MAX / 5)
        assert not nodes.runs_on(vm_id)
        assert f"unreachable (n{second})" in reason(nodes, vm_id)
        if returns:
            await nodes.boot_machines(second)
        await nodes.settle(vm_id, 2 * UNREACHABLE_S_MAX)
        assert nodes.rows(vm_id) == ([old, new] if returns else [old])
        assert ("skipped point" in reason(nodes, vm_id)) is not returns


@pytest.mark.parametrize("has_spare", [True, False])
async def test_damaged_blocks_come_from_another_holder_or_the_point_is_skipped(tmp_path, autojump_clock, has_spare):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        old, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        spare = min({0, 1, 2, 3} - {home, heir})
        files = set((tmp_path / f"n{heir}/vms/copies/{vm_id}/objects").rglob("*"))
        new = await commit(nodes, vm_id, also_to=nodes.keys[spare].node_id if has_spare else None)
        await nodes.cut_power(home)
        await nodes[spare].vmm.update_policy(lambda _: SharingPolicy(others=Limits(memory_mib=1)))
        for path in set((tmp_path / f"n{heir}/vms/copies/{vm_id}/objects").rglob("*")) - files:
            if path.is_file() and not children_of(data := path.read_bytes()):
                path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
        await eventually(lambda: nodes.holder(vm_id) != home)
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (heir, [old, new] if has_spare else [old])


async def test_a_restore_reports_progress_outlasts_its_lease_and_survives_a_restart(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        # Restores take turns at the disk.
        nodes[heir].vmm.copies.restorer._writing.total_tokens = 1
        async with nodes[heir].vmm.copies.restorer._writing:
            await nodes.cut_power(home)
            await eventually(lambda: nodes.record(vm_id).status.copy.activity == "restoring")
            fence = nodes.record(vm_id).placement.fence
            await trio.sleep(3 * AFTER_S)
            assert (nodes.record(vm_id).placement.fence, nodes.runs_on(vm_id)) == (fence, [])
            await nodes.kill(heir)
        await nodes.boot_machines(heir)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
        await eventually(lambda: nodes.record(vm_id).status.copy.activity == "")
        assert not list((tmp_path / f"n{heir}/vms/restoring").iterdir())


async def test_volumes_follow_the_spec_and_a_reused_name_starts_empty(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        for name in ("gone", "reused"):
            await nodes.submit(VolumeAdded(volume=VolumeSpec(name=name, size_gib=3, path=f"/{name}")), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.revision == nodes.record(vm_id).spec.revision)
        row, home = await commit(nodes, vm_id), nodes.holder(vm_id)
        await nodes.cut_power(home)
        for event in (
            VolumeRemoved(name="gone"),
            VolumeRemoved(name="reused"),
            VolumeAdded(volume=VolumeSpec(name="reused", size_gib=1, path="/reused")),
            VolumeAdded(volume=VolumeSpec(name="new", size_gib=2, path="/new")),
        ):
            await nodes.submit(event, vm_id)
        await eventually(lambda: nodes.holder(vm_id) != home)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
        # A restored volume would have kept its size.
        assert nodes.worlds[nodes.holder(vm_id)].disks[vm_id] == {"root": 1, "data": 1, "reused": 1, "new": 2}


async def test_a_volume_that_was_added_after_the_first_point_is_restored(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        await nodes.submit(VolumeAdded(volume=VolumeSpec(name="later", size_gib=1, path="/later")), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.revision == nodes.record(vm_id).spec.revision == 1)
        await commit(nodes, vm_id)
        head, copies = backups(nodes, vm_id).head, nodes[standby(nodes, vm_id)].vmm.copies
        await copies.restorer.restore(nodes.record(vm_id), head, tmp_path / "disks")
        assert {path.name for path in (tmp_path / "disks").iterdir()} == {"disk.raw", "volume-data.raw", "volume-later.raw"}


@pytest.mark.deep("faults")
async def test_a_holder_that_has_just_returned_gets_time_to_deliver_the_head(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path, voters=7) as nodes:
        vm_id = await copied_vm(nodes)
        old, home, first = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        await nodes.kill(first)
        await eventually(lambda: not nodes[home].vmm.copies.context.is_live(nodes.keys[first].node_id))
        second = min(set(range(7)) - {home, first})
        new = await commit(nodes, vm_id, also_to=nodes.keys[second].node_id)
        await nodes.cut_power(home, second)
        await nodes.boot_machines(first)
        await eventually(lambda: f"unreachable (n{second})" in reason(nodes, vm_id), 120)
        await trio.sleep(WITHHELD_S_MAX + 10)
        transfer, failures = nodes[first].vmm.copies.transfer, [UnavailableError("the link failed")]
        fetch = transfer.fetch

        async def fail_once(set_id, root, sources, **options):
            if failures and nodes.keys[second].node_id in sources:
                raise failures.pop()
            await fetch(set_id, root, sources, **options)

        monkeypatch.setattr(transfer, "fetch", fail_once)
        await nodes.boot_machines(second)
        await nodes.settle(vm_id, UNREACHABLE_S_MAX)
        assert (failures, nodes.rows(vm_id)) == ([], [old, new])


async def test_without_failover_the_owner_supplies_the_keys_and_the_point_the_secrets(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        # Larger than a block, even when compressed.
        large = private_secret(PrivateConfig(files=(PrivateFile(path="/key", content=random.Random(1).randbytes(1 << 20)),)))
        secrets = encode_secrets(Secrets(account=USER.account_id, salt=bytes(32), secrets=(Secret("A", b"b"), large)))
        digest = await nodes[0].vmm.secrets.keep(secrets)
        vm_id = await copied_vm(nodes, failover_s=0, secrets=digest)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        assert key_holders(nodes, vm_id) == {home}
        head = backups(nodes, vm_id).head
        await nodes.cut_power(home)
        # The node that the test now asks may not have applied the newest point yet.
        await eventually(lambda: backups(nodes, vm_id).head == head)
        for folder in tmp_path.glob("n*/vms/secrets"):
            shutil.rmtree(folder)
        await nodes.submit(VmRecoveredFromPoint(node_id=nodes.keys[heir].node_id, point=head), vm_id)
        await eventually(lambda: "no reachable node has its keys" in reason(nodes, vm_id))
        assert not nodes.runs_on(vm_id)
        assert (await send_keys(nodes, vm_id, heir, Keyring.generate())).error() == (403, "denied")
        assert (await send_keys(nodes, vm_id, heir)).status == 204
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
        assert "its owner recovered it" in reason(nodes, vm_id)


async def test_a_runner_without_the_keys_leaves_older_points_readable(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        before = backups(nodes, vm_id).head
        await nodes.cut_power(home)
        await nodes.submit(VmRecovered(node_id=nodes.keys[heir].node_id, disk_id=""), vm_id)
        await nodes.settle(vm_id)
        assert EMPTY_DISKS in reason(nodes, vm_id)
        other = await commit(nodes, vm_id)
        assert opens_head(nodes, vm_id, USER)
        for box in backups(nodes, vm_id).sealed_keys:
            assert (await send_keys(nodes, vm_id, heir, open_keyring([box], USER))).status == 204
        await nodes.submit(VmRecoveredFromPoint(node_id=nodes.keys[heir].node_id, point=PointRef(vm_id, before.number)), vm_id)
        await eventually(lambda: RESTORED in reason(nodes, vm_id))
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
        assert other in nodes.retained_rows()


# --- keys ---


async def test_a_former_account_key_opens_no_new_point_and_failover_still_works(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        rows, home = [await commit(nodes, vm_id)], nodes.holder(vm_id)
        assert opens_head(nodes, vm_id, USER)
        await nodes.submit(AccountRecoverySet(recovery_key=PAPER_KEY.public_key), USER.account_id)
        await eventually(lambda: opens_head(nodes, vm_id, PAPER_KEY))
        await nodes.submit(AccountKeyRotated(new_key=NEW_KEY.public_key), USER.account_id)
        await eventually(lambda: opens_head(nodes, vm_id, NEW_KEY))
        rows.append(await commit(nodes, vm_id))
        assert [opens_head(nodes, vm_id, key) for key in (USER, NEW_KEY, PAPER_KEY)] == [False, True, True]
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) != home)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == rows


async def test_the_owner_reseals_the_backups_of_a_deleted_vm_with_the_recovery_key(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        # The rotation leaves a redundant box.
        await nodes.submit(VmRestricted(only_on=(nodes.keys[nodes.holder(vm_id)].node_id,)), vm_id)
        await commit(nodes, vm_id)
        await nodes.delete(vm_id)
        await eventually(lambda: not key_holders(nodes, vm_id))
        await nodes.submit(AccountRecoverySet(recovery_key=PAPER_KEY.public_key), USER.account_id)
        events = []
        assert reseal(backups(nodes, vm_id), [USER], (USER.public_key, PAPER_KEY.public_key), events.append)
        for event in events:
            await nodes.submit(event, vm_id)
        assert len(backups(nodes, vm_id).sealed_keys) == 2
        await submit_with(nodes, PAPER_KEY, AccountKeyRotated(new_key=NEW_KEY.public_key), USER.account_id)
        recipients, events = (NEW_KEY.public_key, PAPER_KEY.public_key), []
        assert not reseal(backups(nodes, vm_id), [NEW_KEY], recipients, events.append)
        assert reseal(backups(nodes, vm_id), [NEW_KEY, PAPER_KEY], recipients, events.append)
        (event,) = events
        await submit_with(nodes, NEW_KEY, event, vm_id)
        assert opens_head(nodes, vm_id, NEW_KEY)


@pytest.mark.parametrize("change", ["failover off", "restriction"])
async def test_a_node_that_is_no_longer_a_standby_loses_the_keys(tmp_path, autojump_clock, change):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes)
        home, heir = nodes.holder(vm_id), standby(nodes, vm_id)
        assert key_holders(nodes, vm_id) == {home, heir}
        known = await nodes[heir].vmm.copies.keys.local(vm_id)
        off = VmFailoverSet(policy=FailoverPolicy(failover_s=0, when_cut_off=WhenCutOff.RUN))
        await nodes.submit(off if change == "failover off" else VmRestricted(only_on=(nodes.keys[home].node_id,)), vm_id)
        await eventually(lambda: key_holders(nodes, vm_id) == {home}, KEEP_UNUSED_S / 10)
        await commit(nodes, vm_id)
        root = nodes[home].vmm.copies.stores.open(vm_id).get(backups(nodes, vm_id).points[-1].root)
        with pytest.raises(DecodeError):
            read_manifest(root, known)
        assert opens_head(nodes, vm_id, USER)
        for index in {0, 1, 2, 3} - {home}:
            request = encode(KeyRequest(vm_id, vm_id, b""))
            with pytest.raises(DeniedError):
                await nodes[index].p2p.request(nodes.keys[home].node_id, PROTOCOL, request, response_size_max_bytes=4096)


@pytest.mark.deep("faults")
async def test_a_vm_fails_over_to_a_node_without_its_copy_if_the_holder_has_its_port_in_use(tmp_path, autojump_clock):
    ports = (PortMap(80, "tcp", 8080),)
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, publish=ports)
        home, row = nodes.holder(vm_id), await commit(nodes, vm_id)
        (holder,) = (index for index in nodes.running if nodes.keys[index].node_id in backups(nodes, vm_id).holders)
        await nodes.run_vm("other", failover_s=0, publish=ports, require={"node": f"n{holder}"})
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) != home, 5 * AFTER_S)
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id) != holder, nodes.rows(vm_id)) == (True, [row])
