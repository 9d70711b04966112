"""The export of a service, whose point has the root disk of a whole app VM."""

from contextlib import closing

import pytest

from formation.backup.archive import Kind
from formation.backup.attachment import Attachment
from formation.backup.ext4.check import find_damage
from formation.backup.reader import restore_disk
from formation.backup.store import ObjectStore
from formation.client.backups import api
from formation.client.backups.files import VerifiedFile, extract_disks
from formation.vmm.hypervisor.process.disk_files import DiskFile
from tests.unit.backup.archives import OWNER, SPEC, archive_of
from tests.unit.backup.ext4_images import debugfs, make_image, write_to_journal
from tests.unit.backup.points import KEYRING, MemoryDisk, block_of
from tests.unit.backup.test_service_root import FILES
from tests.unit.node.features.backups.folders.home import write

pytestmark = pytest.mark.slow


@pytest.fixture
def export(tmp_path, monkeypatch):
    """Return a function that exports a container, and returns the result and the file."""
    write(tmp_path / "tree", {name: text.encode() for name, text in FILES.items()})
    write_to_journal(make_image(tmp_path / "disk.raw", tmp_path / "tree"), "upper/etc/hostname", b"FOREIGN journal")

    def export(container_id):
        attachment = Attachment(SPEC, b"", is_extract=True, container_id=container_id)
        with closing(DiskFile.open(tmp_path, "root")) as root:
            disks = [MemoryDisk({0: block_of(1)}, name="data"), root, MemoryDisk({1: block_of(2)}, name="uploads")]
            data, pieces = archive_of(tmp_path, disks=disks, attachment=attachment), []
        monkeypatch.setattr(api.Backups, "point", lambda *_: ({"set_id": "vm-db", "name": "db"}, {}))
        monkeypatch.setattr(api.Backups, "read_point", lambda *_, **__: VerifiedFile([data], OWNER, what="it"))
        return api.Backups(None, None).export("db", pieces.append, key=OWNER), pieces

    return export


def test_nothing_of_the_other_services_is_in_the_file(tmp_path, export):
    result, pieces = export("vm-a")
    assert "warning" not in result
    store, file = ObjectStore(tmp_path / "objects"), VerifiedFile(pieces, OWNER, what="it")
    for _, records in file.read("", lambda *_: None):
        for kind, data in records:
            if kind is Kind.OBJECT:
                store.put(data)
    restore_disk(store, KEYRING, file.header.root, "root", image := tmp_path / "exported.raw")
    with closing(DiskFile.open(tmp_path, "root", file_name=image.name)) as disk:
        assert not any(b"FOREIGN" in disk.read(block) for block in disk.blocks())
        assert not find_damage(disk.fd)

    extract_disks(VerifiedFile(pieces, OWNER, what="it"), disks := tmp_path / "disks")
    assert debugfs(disks / "disk.raw", "cat /upper/etc/hostname") == "own"
    assert (disks / "volume-data.raw").read_bytes().startswith(block_of(1))
    assert block_of(2) in (disks / "volume-uploads.raw").read_bytes()
    assert (disks / "image.tar").read_bytes() == b"image"


def test_a_service_without_a_root_has_only_its_volumes(export):
    assert [disk.name for disk in VerifiedFile(export("vm-c")[1], OWNER, what="it").manifest.disks] == ["data", "uploads"]


def test_a_client_that_cannot_remove_them_says_so(tmp_path, export, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    result, pieces = export("vm-a")
    assert "also has the other services' changes" in result["warning"]
    assert VerifiedFile(pieces, OWNER, what="it").has_shared_root
