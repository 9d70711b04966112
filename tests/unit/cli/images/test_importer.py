"""What `image import` does with a file before it uploads anything."""

import gzip
import hashlib
import tarfile

import pytest

from formation.cli.images import build_output
from formation.cli.images.importer import _describe_local
from formation.core.errors import UsageError
from formation.core.units import GIB
from tests.unit.pack.container_images import make_tar, member


class Lines(list):
    """A progress display that is not on a terminal."""

    moves = False
    print_message = list.append


def header(name, size_bytes):
    info = tarfile.TarInfo(name)
    info.size = size_bytes
    return info.tobuf()


@pytest.mark.parametrize(
    ("start", "why"),
    [
        (b"", "is not an image"),
        (b"QFI\xfb", "not a tar archive"),
        (header("disk.raw", 7 * GIB), "is not an image"),
        (gzip.compress(header("disk.raw", 7 * GIB)), "is not an image"),
        (gzip.compress(make_tar(member("etc/passwd", "x"))), "is not an image"),
        (header("blobs/a", 2**40), "truncated"),
    ],
    ids=["zeros", "qcow2", "tar", "gzip", "root file system", "truncated"],
)
def test_a_huge_file_that_is_not_an_image_is_rejected_without_being_read(tmp_path, start, why):
    with (tmp_path / "a.tar").open("wb") as file:
        file.write(start)
        file.truncate(8 * GIB)
    lines = Lines()
    with pytest.raises(UsageError, match=why):
        _describe_local(tmp_path / "a.tar", build_output.BuildLines(lines).take)
    assert not lines


def test_a_directory_that_is_not_a_layout_is_rejected(tmp_path):
    (tmp_path / "notes").write_text("private")
    with pytest.raises(UsageError, match="is not an image"):
        _describe_local(tmp_path, build_output.BuildLines(Lines()).take)


def test_an_archive_above_the_upload_limit_is_rejected(tmp_path):
    with (tmp_path / "a.tar").open("wb") as file:
        file.write(make_tar(member("index.json", "{}")))
        file.truncate(17 * GIB)
    with pytest.raises(UsageError, match="the limit is 16"):
        _describe_local(tmp_path / "a.tar", build_output.BuildLines(Lines()).take)


def test_hashing_shows_progress_and_follows_a_link_to_the_archive(tmp_path, monkeypatch):
    monkeypatch.setattr(build_output, "_REPORT_SIZE_BYTES", 4 << 20)
    data = make_tar(member("index.json", "{}"), member("blob", bytes(8 << 20)))
    (tmp_path / "a.tar").write_bytes(data)
    (tmp_path / "result").symlink_to("a.tar")
    lines = Lines()
    reference, _, (item,) = _describe_local(tmp_path / "result", build_output.BuildLines(lines).take)
    assert (reference, item.content) == ("oci:./a.tar", hashlib.sha256(data).hexdigest())
    assert [line.startswith("checksum, ") for line in lines] == [True, True]
