"""Imports and exports, against the real guest program and GNU tar."""

from __future__ import annotations

import gzip
import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from formation.client.trees.archive import HEADER_SIZE_MAX_BYTES, Archive
from formation.client.trees.channel import open_channel
from formation.client.trees.local import scan
from formation.client.trees.progress import Meter
from formation.client.trees.staging import discard_work, read_import_note
from formation.client.trees.transfer import check_replaceable, export_tree, import_tree
from formation.core.errors import ConflictError, UsageError
from tests.unit.client.trees.volume import Volume, described, odd_tree, texts, write

pytestmark = pytest.mark.slow


def channel_to(volume: Volume):
    return open_channel(volume.connect, Meter(None, ""), may_write=True)


def imported(volume: Volume, source: Path | bytes, *, replaces: bool = False) -> None:
    tree = scan(source) if isinstance(source, Path) else Archive(io.BytesIO(source), "the input")
    with channel_to(volume) as channel:
        top = check_replaceable(channel, volume.subpath, replaces=replaces)
        import_tree(channel, volume.subpath, tree, top=top, note=b"vm-1")


def tar_of(directory: Path, *options: str) -> bytes:
    return subprocess.run(
        ["tar", "-C", directory, "--format=posix", *options, "-c", "."], capture_output=True, check=True
    ).stdout


def crafted(*members: tuple[str, bytes, str]) -> bytes:
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        for name, kind, target in members:
            member = tarfile.TarInfo(name)
            member.type, member.linkname = kind, target
            archive.addfile(member)
    return data.getvalue()


@pytest.mark.parametrize("options", [(), ("--gzip", "--sparse")])
def test_archive_survives_import_and_export(tmp_path: Path, options: tuple[str, ...]) -> None:
    volume, source, back = Volume(tmp_path / "volume"), odd_tree(tmp_path / "source"), write(tmp_path / "back", {})
    os.utime(source / "new\nline", (0, 5))
    imported(volume, tar_of(source, *options))
    assert described(volume.content) == described(source)
    with channel_to(volume) as channel:
        export_tree(channel, volume.subpath, (data := io.BytesIO()).write)
    subprocess.run(["tar", "-C", back, "-xp"], input=data.getvalue(), capture_output=True, check=True)
    assert described(back) == described(source)


def test_existing_data_is_replaced_only_on_request_and_nothing_else_remains(tmp_path: Path) -> None:
    volume, source = Volume(tmp_path / "volume", ""), write(tmp_path / "source", {"d/new": "1"})
    write(volume.root, {"d/old": "1", "old": "1"})
    with pytest.raises(ConflictError, match="already has data"):
        imported(volume, source)
    source.chmod(0o700)
    imported(volume, source, replaces=True)
    assert (os.listdir(volume.root), texts(volume.root), volume.root.stat().st_mode & 0o777) == (["d"], {"d/new": "1"}, 0o700)


@pytest.mark.parametrize("cut", ["between members", "in a header", "in a file", "gzip checksum"])
def test_incomplete_archive_leaves_the_old_content_and_a_mark(tmp_path: Path, cut: str) -> None:
    volume, data = Volume(tmp_path / "volume", ""), tar_of(write(tmp_path / "source", {"a": "x" * 512, "b": "x" * 512}))
    write(volume.root, {"old": "1"})
    end = data.index(b"x" * 512) + 512
    damaged = {"between members": data[:end], "in a header": data[: end + 9], "in a file": data[: end - 9]}
    with pytest.raises(UsageError, match="not a complete tar archive"):
        imported(volume, damaged.get(cut, gzip.compress(data + bytes(2**18))[:-8] + bytes(8)), replaces=True)
    with pytest.raises(ConflictError, match="incomplete"):
        volume.send(tmp_path / "source")
    with channel_to(volume) as channel:
        assert read_import_note(channel) == b"vm-1"
        discard_work(channel)
    assert os.listdir(volume.root) == ["old"]


@pytest.mark.parametrize(
    "members",
    [
        [("../out", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, ".."), ("link/out", tarfile.REGTYPE, "")],
        [("hard", tarfile.LNKTYPE, "absent")],
        [(".", tarfile.SYMTYPE, "..")],
        [(".", tarfile.DIRTYPE, "")],
    ],
)
def test_unsafe_or_empty_archive_is_rejected(tmp_path: Path, members: list) -> None:
    volume = Volume(tmp_path / "volume")
    with pytest.raises(UsageError):
        imported(volume, crafted(*members))
    assert os.listdir(volume.root) == [".formation-sent"]


def test_export_fills_an_empty_directory(tmp_path: Path) -> None:
    volume, back = Volume(tmp_path / "volume"), write(tmp_path / "back", {})
    (odd_tree(volume.content) / "setuid").chmod(0o755)
    with channel_to(volume) as channel:
        export_tree(channel, volume.subpath, back)
    assert described(back) == described(volume.content)


def test_a_huge_header_is_refused_before_it_is_read(tmp_path: Path) -> None:
    header = tarfile.TarInfo("long")
    header.type, header.size = tarfile.GNUTYPE_LONGNAME, HEADER_SIZE_MAX_BYTES + 1
    with pytest.raises(UsageError, match="a header has an invalid size"):
        imported(Volume(tmp_path / "volume", ""), header.tobuf(tarfile.GNU_FORMAT))
