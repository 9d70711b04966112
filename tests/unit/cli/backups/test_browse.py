"""`backup ls`, `cp` and `extract` of an exported file whose real ext4 volume was not unmounted."""

import json
import os
from contextlib import closing

import msgspec
import pytest

from formation.core.crypto.keys import write_key_file
from formation.core.spec import VolumeSpec
from formation.vmm.hypervisor.process.disk_files import DiskFile
from tests.unit.backup.archives import OWNER, SPEC, archive_of
from tests.unit.backup.ext4_images import debugfs, make_image, write_to_journal

pytestmark = pytest.mark.slow

ODD_NAME = os.fsdecode(b'a "b"\n\ndebugfs: cd <2>\n\x1b[2J\xff')
CONTENT = b"debugfs: cd <2>\n" + bytes(300_000) + b"end"


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    folder = tmp_path_factory.mktemp("point")
    for name in ("root/upper/srv", "data/tree/empty", "data/loop"):
        (folder / name).mkdir(parents=True)
    for name, content in {"root/upper/srv/conf": b"conf", "data/rows": b"old", f"data/tree/{ODD_NAME}": CONTENT}.items():
        (folder / name).write_bytes(content)
        (folder / name).chmod(0o4750)
        os.utime(folder / name, (1000, 1000))
    for name, target in {"up": "../conf", "self": "self", "tree/long": "/srv/" + "./" * 50 + "conf"}.items():
        (folder / "data" / name).symlink_to(target)
    os.mkfifo(folder / "data/tree/pipe")
    make_image(folder / "disk.raw", folder / "root")
    volume = make_image(folder / "volume-data.raw", folder / "data")
    debugfs(volume, "link loop loop/again", "mkdir broken", "zap_block -f broken 0")
    write_to_journal(volume, "rows", b"new")
    spec = msgspec.structs.replace(SPEC, volumes=(VolumeSpec(name="data", size_gib=1, path="/srv/data"),))
    with closing(DiskFile.open(folder, "root")) as root, closing(DiskFile.open(folder, "data")) as data:
        (folder / "db.backup").write_bytes(archive_of(folder, disks=[root, data], spec=spec))
    write_key_file(folder / "key", OWNER)
    return folder


@pytest.fixture
def backup(run, exported):
    return lambda verb, path, *more: run(
        "backup", verb, f"{exported}/db.backup{path}", *map(str, more), "--key", f"{exported}/key"
    )


@pytest.mark.parametrize("arguments", [(), ("db",)])
def test_ls_without_a_path_is_list(run, node, arguments):
    assert run("backup", "ls", *arguments) == run("backup", "list", *arguments)


def test_a_listing_joins_the_root_and_its_volumes(backup):
    rows = json.loads(backup("ls", ":/srv", "--json").out)
    assert [(row["path"], row["disk"]) for row in rows] == [("/srv/conf", "root"), ("/srv/data", "data")]
    table = backup("ls", ":/srv/data/tree").out
    assert "long -> /srv/./" in table
    assert "\x1b" not in table


@pytest.mark.parametrize(("path", "content"), [("rows", "new"), ("up", "conf")])
def test_a_file_is_read_as_its_guest_would(backup, path, content):
    assert backup("cp", f":/srv/data/{path}", "-").out == content


def test_a_tree_is_copied_once(backup, tmp_path):
    assert "skipped 1 special file" in backup("cp", ":/srv/data/tree", tmp_path).err
    file = tmp_path / "tree" / ODD_NAME
    assert set(os.listdir(file.parent)) == {ODD_NAME, "empty", "long"}
    assert (file.read_bytes(), file.stat().st_mode & 0o7777, file.stat().st_mtime) == (CONTENT, 0o750, 1000)
    assert "already exists" in backup("cp", ":/srv/data/rows", file).err


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("none", "has no /srv/data/none"),
        ("loop", "form a loop"),
        ("broken", "invalid content"),
        pytest.param("self/", "too many levels", marks=pytest.mark.deep("faults")),
    ],
)
def test_a_failed_copy_leaves_nothing(backup, tmp_path, path, error):
    (target := tmp_path / "target").mkdir()
    assert error in backup("cp", f":/srv/data/{path}", target).err
    assert not os.listdir(target)


def test_an_extracted_disk_has_what_was_in_its_journal(backup, tmp_path):
    backup("extract", "", tmp_path / "disks")
    assert debugfs(tmp_path / "disks/volume-data.raw", "cat rows") == "new"
