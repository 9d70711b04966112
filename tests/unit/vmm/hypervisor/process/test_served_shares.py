"""Which of a VM's host folders are no longer what its process has."""

from pathlib import Path

import pytest

from formation.core.files.mounts import Mount
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.process import served_shares
from formation.vmm.hypervisor.process.served_shares import find_changed, note_served


@pytest.fixture
def share(tmp_path):
    (tmp_path / "node").mkdir()
    (tmp_path / "media").mkdir()
    return Share(name="media", path=tmp_path / "media")


def test_a_replaced_folder_has_changed_but_not_an_edited_or_a_missing_one(tmp_path, share):
    note_served(tmp_path, [share])
    (share.path / "film").touch()
    assert find_changed(tmp_path, [share]) == []
    share.path.rename(tmp_path / "old")
    assert find_changed(tmp_path, [share]) == []
    share.path.mkdir()
    assert find_changed(tmp_path, [share]) == [share]


def test_a_process_without_a_record_has_no_changes(tmp_path, share):
    assert find_changed(tmp_path, [share]) == []


@pytest.mark.parametrize(
    ("inside", "device", "kind", "counts"),
    [
        ("disk", "8:17", "ext4", True),
        ("pool/\udcff", "0:50", "zfs", True),
        (".zfs/snapshot/daily", "0:51", "zfs", False),
        ("cache", "0:52", "tmpfs", False),
        ("../media-2", "8:17", "ext4", False),
    ],
)
def test_only_a_new_disk_counts_among_the_mounts(tmp_path, share, monkeypatch, inside, device, kind, counts):
    mounts = []
    monkeypatch.setattr(served_shares, "read_mounts", lambda: mounts)
    note_served(tmp_path, [share])
    mounts.append(Mount(point=(share.path / inside).resolve(), device=device, root=Path("/"), kind=kind))
    assert bool(find_changed(tmp_path, [share])) == counts
    note_served(tmp_path, [share])
    mounts.clear()
    assert find_changed(tmp_path, [share]) == []
