"""Merging container layers and writing their differences to disk, including hostile layers."""

from __future__ import annotations

import io
import os
import stat
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest

from formation.core.errors import UsageError
from formation.pack.fs.erofs import extract_erofs
from formation.pack.fs.erofs_content import Spool
from formation.pack.oci import merge as oci_files
from formation.pack.oci.extract import ImageFiles
from formation.pack.oci.merge import MergedFiles, difference
from formation.pack.oci.tar import TarMember, TarReader
from tests.unit.pack.container_images import folder, hard_link, link, make_tar, member

WHITEOUT = "gone"


def unpack(place: Path, *layers: bytes, merged: bool = False) -> list[dict[str, str]]:
    """Unpack layers into one tree each, or one in total. Each tree maps paths to content, link target or kind."""
    place.mkdir(exist_ok=True)
    below, trees = None, []
    with tempfile.TemporaryFile(dir=place) as spool:
        files = ImageFiles(Spool(spool), place, what="image")
        for number, data in enumerate(layers):
            what = f"layer {number}"
            files.add_layer(partial(nullcontext, TarReader(io.BytesIO(data), what=what)), what=what)
            if merged and number < len(layers) - 1:
                continue
            now = files.snapshot()
            part = difference(below, now)
            below = now
            if part is not None:
                assert files.write_layer(part, place / f"{number}.erofs", size_max_bytes=2**30)
                extract_erofs(place / f"{number}.erofs", place / f"tree{number}")
            trees.append(look(place / f"tree{number}") if part is not None else {})
    return trees


def look(tree: Path) -> dict[str, str]:
    return {
        str(Path(root, name).relative_to(tree)): look_at(Path(root, name))
        for root, folders, names in os.walk(tree)
        for name in (*folders, *names)
    }


def look_at(path: Path) -> str:
    status = path.lstat()
    if stat.S_ISCHR(status.st_mode):
        assert status.st_rdev == 0
        return WHITEOUT
    if stat.S_ISLNK(status.st_mode):
        return f"->{path.readlink()}"
    return "/" if stat.S_ISDIR(status.st_mode) else "|" if stat.S_ISFIFO(status.st_mode) else path.read_text()


BASE = make_tar(
    folder("usr"),
    folder("usr/lib", mode=0o711, uid=7),
    member("usr/lib/a", "a"),
    link("lib", "usr/lib"),
    member("opt/x/y", "y"),
)


def test_a_layer_has_only_what_it_changes(tmp_path: Path) -> None:
    """That is changed files, their parent directories, and whiteouts for files that existed."""
    change = make_tar(member("usr/lib/b", "b"), member("opt/.wh.x"), member("opt/.wh.never"), member(".wh.nothing"))
    _, upper = unpack(tmp_path, BASE, change)
    assert upper == {"usr": "/", "usr/lib": "/", "usr/lib/b": "b", "opt": "/", "opt/x": WHITEOUT}


def test_a_path_through_a_link_is_resolved(tmp_path: Path) -> None:
    """As in a running container, `lib/b` ends up in `usr/lib`, and the link is kept."""
    assert unpack(tmp_path, BASE, make_tar(member("lib/b", "b")))[1] == {"usr": "/", "usr/lib": "/", "usr/lib/b": "b"}


def test_a_layer_without_a_change_makes_no_tree(tmp_path: Path) -> None:
    assert unpack(tmp_path, BASE, make_tar(folder("usr")), make_tar()) == [*unpack(tmp_path / "one", BASE), {}, {}]


@pytest.mark.parametrize("turn", [lambda x: x, lambda x: x[::-1]])
def test_a_whiteout_affects_only_lower_layers(
    tmp_path: Path, turn: Callable[[Sequence[object]], Sequence[tuple[tarfile.TarInfo, bytes]]]
) -> None:
    """The order of the members does not matter."""
    layer = turn([member("opt/x/new", "n"), member("opt/.wh.x"), member("usr/lib/new", "n"), member("usr/lib/.wh..wh..opq")])
    _, upper = unpack(tmp_path, BASE, make_tar(*layer))
    assert upper == {
        "opt": "/",
        "opt/x": "/",
        "opt/x/new": "n",
        "opt/x/y": WHITEOUT,
        "usr": "/",
        "usr/lib": "/",
        "usr/lib/new": "n",
        "usr/lib/a": WHITEOUT,
    }


def test_files_and_directories_replace_each_other(tmp_path: Path) -> None:
    """A file removes the directory's contents, even if a directory later replaces the file."""
    trees = unpack(tmp_path, BASE, make_tar(member("opt", "file")), make_tar(folder("opt"), member("opt/z", "z")))
    assert trees[1:] == [{"opt": "file"}, {"opt": "/", "opt/z": "z"}]
    # Both replacements in one layer.
    assert unpack(tmp_path / "b", BASE, make_tar(member("opt", "f"), folder("opt")))[1] == {"opt": "/", "opt/x": WHITEOUT}


def test_a_hard_link_may_point_into_a_lower_layer(tmp_path: Path) -> None:
    """Links within a layer share an inode. A link into a lower layer becomes a separate file."""
    first, second = unpack(tmp_path, make_tar(member("a", "a"), hard_link("b", "/a")), make_tar(hard_link("c", "a")))
    assert (first, second) == ({"a": "a", "b": "a"}, {"c": "a"})
    assert (tmp_path / "tree0/a").stat().st_ino == (tmp_path / "tree0/b").stat().st_ino


def test_devices_in_dev_are_skipped(tmp_path: Path) -> None:
    """Old images contain /dev/null."""
    layer = make_tar(folder("dev"), member("dev/null", type=tarfile.CHRTYPE, devmajor=1, devminor=3))
    assert unpack(tmp_path, layer) == [{"dev": "/"}]


def test_other_devices_are_skipped_with_their_links_and_hide_lower_files(tmp_path: Path) -> None:
    """Postfix has devices in its chroot."""
    devices = member("spool/urandom", type=tarfile.CHRTYPE, devmajor=1, devminor=9), member("disk", type=tarfile.BLKTYPE)
    upper = make_tar(*devices, hard_link("spool/random", "spool/urandom"))
    assert unpack(tmp_path, make_tar(member("disk", "old")), upper, merged=True) == [{"spool": "/"}]


def test_a_whiteout_of_overlayfs_is_never_created(tmp_path: Path) -> None:
    assert unpack(tmp_path, make_tar(member("x", type=tarfile.CHRTYPE))) == [{}]


HOSTILE = {
    "a way up": [member("a/../../../escaped")],
    "a name that is the folder above": [member("..")],
    "a file in a file": [member("a"), member("a/b")],
    "a hard link outwards": [hard_link("a", "../../etc/passwd")],
    "a hard link to what the host has": [hard_link("a", "/etc/passwd")],
    "a hard link to a folder": [folder("a"), hard_link("b", "a")],
    "links that go round": [link("a", "b"), link("b", "a"), member("a/c")],
    "a link of a thousand steps": [link("a", "x/../" * 800), member("a/c")],
    "a link to nowhere": [link("a", "")],
    "a whiteout of its own folder": [member("a/.wh..")],
    "a whiteout of the folder above": [member("a/.wh...")],
    "a whiteout without a name": [member("a/.wh.")],
    "a name of 300 letters": [member("a" * 300)],
    "a link to a name of 300 letters": [link("a", "b" * 300), member("a/c")],
    "an attribute of 64 KiB": [member("a", pax_headers={"SCHILY.xattr.user.a": "x" * 65536})],
    "an attribute's name of 300 letters": [member("a", pax_headers={f"SCHILY.xattr.user.{'a' * 300}": "x"})],
    "a thousand folders": [member("a/" * 1000 + "b")],
    "an owner that chown takes for nobody": [member("a", uid=2**32 - 1)],
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_members_are_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(UsageError, match=r"^layer 0: .* is not allowed: "):
        unpack(tmp_path / "in", make_tar(*HOSTILE[name]))
    assert [path.name for path in tmp_path.iterdir()] == ["in"]


CONTAINED = {
    "an absolute name": ([member("/escaped", "x")], {"escaped": "x"}),
    "through a link to the root": ([link("a", "/"), member("a/escaped", "x")], {"a": "->/", "escaped": "x"}),
    "through a link far above": (
        [link("a", "../" * 30), member("a/escaped", "x")],
        {"a": "->" + "../" * 29 + "..", "escaped": "x"},
    ),
    "through two links": (
        [link("a", ".."), link("b", "a/../.."), member("b/escaped", "x")],
        {"a": "->..", "b": "->a/../..", "escaped": "x"},
    ),
    "over a link": ([link("a", "/etc/passwd"), member("a", "x")], {"a": "x"}),
    "twice": ([member("a", "1"), member("a", "2")], {"a": "2"}),
}


@pytest.mark.parametrize("name", CONTAINED)
def test_paths_cannot_escape_the_image(tmp_path: Path, name: str) -> None:
    """Absolute paths and links are resolved against the image's root."""
    members, expected = CONTAINED[name]
    assert unpack(tmp_path / "in", make_tar(*members)) == [expected]
    assert [path.name for path in tmp_path.iterdir()] == ["in"]


def test_counts_and_names_have_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limits bound memory use."""
    monkeypatch.setattr(oci_files, "ENTRY_COUNT_MAX", 2)
    with pytest.raises(UsageError, match="more than 2 files"):
        unpack(tmp_path / "a", make_tar(*(member(str(n)) for n in range(3))))
    with pytest.raises(UsageError, match="more than 2 files"):
        unpack(tmp_path / "implied", make_tar(member("a/b/c")))
    monkeypatch.setattr(oci_files, "TEXT_SIZE_MAX_BYTES", 100)
    with pytest.raises(UsageError, match="100B of names"):
        unpack(tmp_path / "b", make_tar(link("a", "b" * 200)))


@pytest.mark.slow
def test_repeated_whiteouts_are_not_quadratic() -> None:
    files = MergedFiles()
    files.begin_layer("layer")

    def apply(name: str) -> None:
        files.apply(TarMember(name=name, kind="file", mode=0o644, user_id=0, group_id=0, size_bytes=0))

    for number in range(20_000):
        apply(f"a/{number}")
    for _ in range(20_000):
        apply("a/.wh..wh..opq")
        apply(".wh.a")
