"""Which directories can be offered as host folders, and to whom."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from formation.core.errors import FormationError, UsageError
from formation.core.files.mounts import Mount
from formation.core.share import ShareSpec, check_shares, file_share_path, folder_share_name, lacking_share
from formation.vmm.devices.folders.events import Request, Watches
from formation.vmm.devices.folders.offers import FolderMissingError, FolderOffers, Offer
from formation.vmm.devices.folders.owners import id_map
from formation.vmm.devices.folders.paths import find_overlap
from formation.vmm.hypervisor.hardware import Owners, Share


def offers_in(directory: Path) -> FolderOffers:
    (directory / "node").mkdir(exist_ok=True)
    (directory / "photos").mkdir(exist_ok=True)
    return FolderOffers(directory / "node")


def offer(path: Path, **fields: str) -> Offer:
    return Offer(path=str(path), account="alice", is_read_only=True, user=os.geteuid(), **fields)


def mounts(path: Path, *, is_read_only: bool = True) -> tuple[ShareSpec]:
    return (ShareSpec(name=folder_share_name(path), path="/mount", is_read_only=is_read_only),)


async def test_an_offer_persists_and_is_for_one_account_and_access(tmp_path: Path) -> None:
    photos = tmp_path / "photos"
    await offers_in(tmp_path).add(offer(photos))
    offers = offers_in(tmp_path)
    assert [share.path for share in (await offers.resolve("alice", mounts(photos))).values()] == [photos]
    assert lacking_share(mounts(photos), offers.labels, owner="alice") == ""
    for account, wanted in (("mallory", mounts(photos)), ("alice", mounts(photos, is_read_only=False))):
        assert lacking_share(wanted, offers.labels, owner=account)
        with pytest.raises(FolderMissingError, match="does not offer it"):
            await offers.resolve(account, wanted)
    await offers.withdraw(str(photos), "")
    assert offers_in(tmp_path).labels == {}


async def test_protected_paths_are_refused_also_through_links(tmp_path: Path) -> None:
    offers, photos = offers_in(tmp_path), tmp_path / "photos"
    (tmp_path / "link").symlink_to(tmp_path / "node")
    for path, why in (
        (tmp_path, "private to the node"),
        (tmp_path / "link", "symbolic link"),
        (photos / ".." / "node", "not a plain absolute path"),
        (tmp_path / "none", "does not exist"),
        (Path("/usr/share"), "a system directory"),
    ):
        with pytest.raises(FormationError, match=why):
            await offers.add(offer(path), is_preview=True)
    await offers.add(offer(photos))
    photos.rmdir()
    photos.symlink_to(tmp_path / "node")
    with pytest.raises(FolderMissingError, match=r"^the host folder at /mount: its path contains a symbolic link$"):
        await offers.resolve("alice", mounts(photos))


async def test_the_offer_of_a_file_covers_only_that_file(tmp_path: Path) -> None:
    offers, file = offers_in(tmp_path), tmp_path / "photos/acme.json"
    wanted = (ShareSpec(name=folder_share_name(file), path=file_share_path(folder_share_name(file))),)
    file.touch()
    await offers.add(offer(file))
    assert await offers_in(tmp_path).resolve("alice", wanted)
    for other, why in ((mounts(file.parent), "does not offer it"), (mounts(file), "it is a file")):
        with pytest.raises(FolderMissingError, match=why):
            await offers.resolve("alice", other)
    file.unlink()
    file.mkdir()
    with pytest.raises(FolderMissingError, match="no longer a regular file"):
        await offers.resolve("alice", wanted)


async def test_an_empty_mount_point_is_missing(tmp_path: Path) -> None:
    photos = tmp_path / "photos"
    assert await offers_in(tmp_path).why_missing(offer(photos, mount_point=str(photos))) == "its file system is not mounted"


def test_a_bind_mount_hides_no_protected_path() -> None:
    table = (
        Mount(point=Path("/"), device="8:1", root=Path("/")),
        Mount(point=Path("/mnt/a/b"), device="8:1", root=Path("/etc/ssh")),
        Mount(point=Path("/run/media/me/stick"), device="8:17", root=Path("/")),
    )
    found = [find_overlap(Path(path), (Path("/etc"), Path("/run")), table) for path in ("/mnt/a", "/mnt/c", table[2].point)]
    assert found == [Path("/etc"), None, None]


def test_a_user_keeps_its_own_id() -> None:
    assert id_map({1000}, range(100_000, 165_536)) == ((0, 100_000, 1000), (1000, 1000, 1), (1001, 101_001, 64_535))


def test_only_a_host_folder_can_contain_a_volume() -> None:
    check_shares(mounts(Path("/a")), volume_paths=["/mount/cache"])
    for shares, path in ((mounts(Path("/a")), "/mount"), ((ShareSpec(name="media", path="/mount"),), "/mount/cache")):
        with pytest.raises(UsageError, match="would hide the volume"):
            check_shares(shares, volume_paths=[path])


def test_a_guest_cannot_watch_outside_its_folder(tmp_path: Path) -> None:
    photos = tmp_path / "photos"
    photos.mkdir()
    (photos / "out").symlink_to(tmp_path)
    watches = Watches({"a": Share(name="a", path=photos, owners=Owners(user=0, groups=(0,)))})
    outside = [watches.add(Request(1, tmp_path.stat().st_ino, 0, "a", path)) for path in (b"..", b"out", bytes(tmp_path))]
    inside = watches.add(Request(2, photos.stat().st_ino, 0, "a", b"."))
    watches.close()
    assert (outside, b"out" in inside) == ([b""] * 3, True)
