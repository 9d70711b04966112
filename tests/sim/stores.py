"""Damages the store of a stopped in-memory node. Its contents pass through real files, and the real repair."""

import shutil
from unittest.mock import patch

from formation.core.model.recovered import state_folder
from formation.p2p.peers.address_book import PeerBook
from formation.state.store.disk import DiskStore
from formation.state.store.spare import spare_of
from formation.testing.store import MemoryDisk, MemoryStore

COMMIT_RECORD_COUNT = 3
HARMLESS = ("journal byte", "database byte", "database")
"""A single machine loses nothing by these."""
LOSSY = ("journal sectors", "journal header", "journal end", "journal", "directory", "everything")


def small_segments():
    """Reading 64 MiB of zeros would be most of the cost of a repair."""
    return patch.dict(DiskStore.__init__.__kwdefaults__, segment_size_bytes=1 << 20)


def write_files(disk, data_dir, manifest):
    """Return the directory of a real store with the contents of a `MemoryDisk`."""
    folder = state_folder(data_dir, manifest)
    shutil.rmtree(folder, ignore_errors=True)
    spare_of(folder).unlink(missing_ok=True)
    store = DiskStore(folder, has_spare=True)
    with patch("os.fdatasync"):
        store.open(manifest.network_id)
        if disk.meta:
            store.checkpoint(disk.meta, disk.buckets, ())
        for at in range(0, len(disk.journal), COMMIT_RECORD_COUNT):
            store.commit(disk.journal[at : at + COMMIT_RECORD_COUNT])
    store.close()
    return folder


def read_files(data_dir, manifest):
    disk = MemoryDisk()
    source, target = DiskStore(state_folder(data_dir, manifest), has_spare=True), MemoryStore(disk)
    try:
        for store in (source, target):
            store.open(manifest.network_id)
        loaded = source.load()
        target.checkpoint(loaded.meta, dict(loaded.buckets), list(loaded.records))
    finally:
        source.close()
        target.close()
    return disk


def write_address_book(data_dir, own_id, node_ids):
    """The in-memory nodes keep theirs in memory."""
    book = PeerBook(own_id)
    for node_id in sorted(set(node_ids) - {own_id}):
        book.note_reached(node_id, "/ip4/192.0.2.1/tcp/4700", now_ms=0)
    (data_dir / "peers.cbor").write_bytes(book.encode())


def damage(folder, kind, share=0.5):
    """`share` is the position in the used part of the file, or bytes that stand there."""
    path = folder / "state.db" if kind.startswith("database") else max(folder.glob("journal/*.log"))
    data = bytearray(path.read_bytes())
    at = data.index(share) if isinstance(share, bytes) else int(len(data.rstrip(b"\0")) * share)
    match kind:
        case "journal byte" | "database byte":
            data[at] ^= 0x5A
        case "journal sectors":
            data[at : at + 1024] = b"\xee" * 1024
        case "journal header":
            data[:512] = bytes(512)
        case "journal end":
            del data[at:]
    path.write_bytes(data)
    if kind in ("journal", "database"):
        path.unlink()
    if kind in ("directory", "everything"):
        shutil.rmtree(folder)
    if kind == "everything":
        spare_of(folder).unlink()
