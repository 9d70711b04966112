"""Shared host directories: validation of the operator's setting, and placement of VMs that use them."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError, UsageError
from formation.core.share import ShareSpec
from formation.core.spec import SnapshotWish, VmPhase
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.devices.shares import check_folder, labels_of_shares, parse_offered
from formation.vmm.hypervisor.hardware import Share
from tests.unit.vmm.devices.test_passthrough import devices
from tests.unit.vmm.fakes import VM, FakeClock, FakeView, Rig, make_rig, record, run_vmm
from tests.unit.vmm.host.fake_sysfs import two_cards

MEDIA = Share(name="media", path=Path("/srv/media"))
SCRATCH = Share(name="scratch", path=Path("/srv/scratch"), is_read_only=False)


def test_shares_are_parsed_and_read_only_by_default() -> None:
    assert parse_offered(["media=/srv/media", "scratch=/srv/scratch:rw", "a=/b:c:ro"]) == (
        MEDIA,
        SCRATCH,
        Share(name="a", path=Path("/b:c")),
    )
    assert labels_of_shares([MEDIA, SCRATCH]) == {"share-media": "ro", "share-scratch": "rw"}


@pytest.mark.parametrize(
    ("texts", "why"),
    [
        (["/srv/media"], "'/srv/media' is not NAME=/absolute/path"),
        (["media=srv"], "'media=srv' is not NAME=/absolute/path"),
        (["Media=/srv"], "node.shares"),
        (["m" * 37 + "=/srv"], "is too long"),
        (["a=/b", "a=/c"], "duplicate name a"),
        ([f"a{n}=/b" for n in range(17)], "too many directories (17)"),
    ],
)
def test_invalid_shares_are_rejected(texts: list[str], why: str) -> None:
    with pytest.raises(UsageError, match=re.escape(why)):
        parse_offered(texts)


def test_unsafe_or_inaccessible_directory_is_rejected(tmp_path: Path) -> None:
    data, good = tmp_path / "data", tmp_path / "good"
    for folder in (data / "vms", good / "inner"):
        folder.mkdir(parents=True)
    (tmp_path / "link").symlink_to(good)
    (tmp_path / "file").touch()
    good.chmod(0o755)
    check_folder(Share(name="x", path=good), private=[data])
    for path, why in (
        (tmp_path / "none", "cannot access"),
        (tmp_path / "file", "is not a directory"),
        (tmp_path / "link", "resolves through a symbolic link to"),
        (tmp_path / "link" / "inner", "resolves through a symbolic link to"),
        (good / ".." / "good", "resolves through a symbolic link to"),
        (data / "vms", "overlaps the node's private directory"),
        (tmp_path, "overlaps the node's private directory"),
    ):
        with pytest.raises(UsageError, match=why):
            check_folder(Share(name="x", path=path), private=[data])
    with pytest.raises(UsageError, match="other users cannot access") as refused:
        check_folder(Share(name="x", path=good, is_read_only=False), private=[data])
    assert "chmod o+rwx" in refused.value.hint


def node(folder: Path, view: FakeView, node_id: str, *shares: Share) -> Rig:
    """Create a node that offers these shares."""
    host = devices(two_cards(folder / "sys"))
    host.shares = {share.name: share for share in shares}
    hypervisor = FakeHypervisor(clock=FakeClock(), world=FakeHost())
    rig = make_rig(folder, hypervisor, node_id=node_id, view=view, host_devices=host)
    view.node_records[node_id] = msgspec.structs.replace(view.node_records[node_id], labels=rig.service.labels)
    return rig


async def test_vm_is_placed_on_the_node_that_offers_its_shares(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """`vm why` reports what the other nodes lack. The VM can neither migrate nor snapshot its memory."""
    view = FakeView()
    wanted = (ShareSpec(name="media", path="/media"), ShareSpec(name="scratch", path="/scratch", is_read_only=False))
    view.vm_records = {VM: record(shares=wanted)}
    rigs = {
        "n1": node(tmp_path / "n1", view, "n1", MEDIA),
        "n2": node(tmp_path / "n2", view, "n2", MEDIA, SCRATCH),
        "n3": node(tmp_path / "n3", view, "n3", MEDIA, Share(name="scratch", path=Path("/srv/scratch"))),
    }
    async with trio.open_nursery() as nursery:
        for rig in rigs.values():
            await nursery.start(run_vmm, rig.service)
        await trio.sleep(30)
        assert view.vm_records[VM].status.phase is VmPhase.RUNNING
        (process,) = [vm for rig in rigs.values() for vm in rig.hypervisor.world.processes.values()]
        assert process is rigs["n2"].hypervisor.world.processes[VM]
        assert process.request.shares == (MEDIA, SCRATCH)
        _, verdicts = rigs["n1"].service.why.explain(VM, "did:key:z", view.vm_records[VM].spec)
        assert [verdict.why for verdict in verdicts if not verdict.fits] == [
            "offers no share scratch",
            "offers no writable share scratch",
        ]
        with pytest.raises(ConflictError, match=r"cannot migrate .*: it uses a shared directory"):
            await rigs["n2"].service.move_vm(VM)
        changed = msgspec.structs.replace(view.vm_records[VM].spec, snapshots=(SnapshotWish(name="s", revision=1),), revision=1)
        view.vm_records[VM] = msgspec.structs.replace(view.vm_records[VM], spec=changed)
        await rigs["n2"].service.reconcile_vm(VM)
        await trio.sleep(30)
        assert "cannot save the memory" in view.vm_records[VM].status.unkept
        nursery.cancel_scope.cancel()


async def test_vm_waits_if_no_node_offers_its_share(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    view = FakeView()
    view.vm_records = {VM: record(shares=(ShareSpec(name="scratch", path="/scratch", is_read_only=False),))}
    rig = node(tmp_path, view, "n1", MEDIA)
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        await trio.sleep(30)
        assert rig.service.why.pending_reason(VM) == "no eligible node offers a share scratch"
        nursery.cancel_scope.cancel()
