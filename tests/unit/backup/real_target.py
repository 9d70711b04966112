"""A target with the backup of a real ext4 volume, in which single objects can be damaged."""

import re
from contextlib import closing, contextmanager
from random import Random

from msgspec.structs import replace

from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.keyring import seal_keyring
from formation.backup.objects import SLOT_COUNT, TOP_LEVEL, decode_header
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.target.history import BackupName
from formation.backup.target.packs import Packs
from formation.backup.target.record import AppBackup, SavedVolume, WriterKey, encode_record
from formation.backup.target.repository import RECORDS_FOLDER, packs_folder
from formation.backup.target.storage import Directory, read_marker
from formation.backup.writer import write_point
from formation.core.app import AppRelease, ServiceRelease
from formation.core.spec import VolumeSpec
from formation.core.units import MIB
from formation.vmm.hypervisor.process.disk_files import DiskFile
from tests.unit.backup.archives import OWNER, SPEC
from tests.unit.backup.ext4_images import BLOCK_SIZE, debugfs, make_image, overwrite, write_to_journal
from tests.unit.backup.points import KEYRING

VOLUME = "shop-data"
DB = replace(SPEC, name="shop-db", volumes=(VolumeSpec(name=VOLUME, size_gib=1, path="/data"),), named_volumes=(VOLUME,))
RELEASE = AppRelease(number=1, created_ms=1, services=(ServiceRelease(name="db", spec=DB),))
WRITER = WriterKey.derive(OWNER, "attic")


def saved_volume(**fields):
    sealed_keys = (seal_keyring(KEYRING, OWNER.public_key),)
    usual = {"name": VOLUME, "size_gib": 1, "set_id": "", "root": bytes(32), "taken_ms": 1, "size_bytes": 1, "image": ""}
    return SavedVolume(**usual | fields, sealed_keys=sealed_keys)


def record_of(volumes, *, taken_ms=1000, number=1, machine="attic", owner=OWNER, **fields):
    """Return a record's name and content."""
    key = WriterKey.derive(owner, machine)
    backup = AppBackup(
        app="shop", taken_ms=taken_ms, volumes=tuple(volumes), **{"release": RELEASE, "node_name": machine} | fields
    )
    data = encode_record(backup, key, [owner.public_key])
    return BackupName("shop", key.writer, number, taken_ms, len(data)), data


class RealTarget:
    """Its volume was not unmounted: only the journal has the present content of `rows`."""

    def __init__(self, folder):
        self.path, self.image = folder / "target", folder / f"volume-{VOLUME}.raw"
        # In this order, the large files keep the others in separate blocks.
        sizes = {"first": MIB, "rows": 3, "video": 34 * MIB, "album/a": MIB, "album/b": 100}
        self.files = {name: Random(name).randbytes(size) for name, size in sizes.items()}
        (folder / "tree").mkdir()
        make_image(self.image, folder / "tree")
        for name, content in self.files.items():
            (folder / "file").write_bytes(content)
            debugfs(self.image, *["mkdir album"] * (name == "album/a"), f"write {folder}/file {name}")
        write_to_journal(self.image, "rows", b"new")
        self.files["rows"] = b"new"
        read_marker(storage := Directory(str(self.path)), may_create=True)
        with self.packs() as packs, closing(DiskFile.open(folder, VOLUME)) as disk:
            point = write_point(packs, KEYRING, [disk], base=None, attachment=encode_attachment(Attachment(DB, b"")))
            packs.flush()
        self.root = point.root
        name, data = record_of([saved_volume(root=point.root, size_bytes=point.size_bytes, data_bytes=point.size_bytes)])
        storage.write(f"{RECORDS_FOLDER}/{name}", [data])

    @contextmanager
    def packs(self):
        (cache := self.path.with_name("cache.db")).unlink(missing_ok=True)
        with closing(Packs(Directory(str(self.path)), packs_folder("shop", WRITER.writer), cache, lambda: None)) as packs:
            packs.refresh()
            yield packs

    def offset_of(self, name, position=0):
        return int(debugfs(self.image, f"bmap {name} {position // BLOCK_SIZE}")) * BLOCK_SIZE

    def inode_offset_of(self, name):
        return int(re.search(r"at block (\d+)", debugfs(self.image, f"imap {name}"))[1]) * BLOCK_SIZE

    @contextmanager
    def damaged(self, offset, *, level=0, loses_pack=False):
        """Flip a bit in the block at an offset of the volume, or in the index page of that level above it."""
        with self.packs() as packs:
            wanted = decode_header(packs.get(self.root)).children[0]
            for below in reversed(range(level, TOP_LEVEL)):
                wanted = decode_header(packs.get(wanted)).children[offset // BLOCK_SIZE_BYTES // SLOT_COUNT**below % SLOT_COUNT]
            (place,) = packs.index.places(wanted)
        (pack,), at = self.path.rglob(place.pack), place.offset + place.size_bytes // 2
        whole = pack.read_bytes()
        overwrite(pack, at, bytes([whole[at] ^ 1]))
        if loses_pack:
            pack.unlink()
        try:
            yield
        finally:
            pack.write_bytes(whole)
