"""The cache of single guest layers, which images with the same lower layers share. All functions block.

| `oci/layers/KEY/` | content |
|---|---|
| `001.erofs`, `001.json` | the layer and its `LayerRecord`; neither, if its source layers change nothing |
| `sha256:HEX` | empty; the layer's digest |
| `merged.tree` | the `stored_tree` of this layer and all below it |
| `files.json` | the digests of the tree and the record |
"""

from __future__ import annotations

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.core.files.atomic_write import publish_directory
from formation.core.ids import Digest, digest_of
from formation.core.linux.syscalls import start_writeback
from formation.pack.store.blobs import digest_of_file
from formation.pack.store.chunker import chunk_file
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES, chunk_list_bytes

LAYER_NAME = "001.erofs"
TREE_NAME = "merged.tree"
_FILES = "files.json"


class LayerRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What the image store needs to know of a layer."""

    digest: Digest
    size_bytes: int
    modified_ns: int
    """The time that the file had when it was hashed."""
    chunks: bytes
    """Its chunk list; empty if it needs none."""


def write_record(layer: Path) -> LayerRecord:
    """Hash a new layer, while the disk writes it. May raise OSError."""
    with layer.open("rb") as file, ThreadPoolExecutor(1) as pool:
        status, digest = layer.stat(), pool.submit(digest_of_file, layer)
        start_writeback(file.fileno())
        chunks = chunk_list_bytes(chunk_file(layer)) if status.st_size > CHUNK_SIZE_MAX_BYTES else b""
    record = LayerRecord(digest=digest.result(), size_bytes=status.st_size, modified_ns=status.st_mtime_ns, chunks=chunks)
    data = msgspec.json.encode(record)
    layer.with_suffix(".json").write_bytes(msgspec.json.encode((digest_of(data), msgspec.Raw(data))))
    return record


def read_record(layer: Path) -> LayerRecord | None:
    """Return a layer's record, or None if that is unreadable or corrupt."""
    try:
        digest, data = msgspec.json.decode(layer.with_suffix(".json").read_bytes(), type=tuple[str, msgspec.Raw])
        return msgspec.json.decode(data, type=LayerRecord) if digest_of(bytes(data)) == digest else None
    except (OSError, ValueError, msgspec.MsgspecError):
        return None


def link_layer(layer: Path, target: Path) -> None:
    """Give a layer and its record a further name. May raise OSError."""
    for suffix in (".erofs", ".json"):
        target.with_suffix(suffix).unlink(missing_ok=True)
        try:
            os.link(layer.with_suffix(suffix), target.with_suffix(suffix))
        except PermissionError:  # Another user's node owns it.
            shutil.copyfile(layer.with_suffix(suffix), target.with_suffix(suffix))


def is_intact(entry: Path) -> bool:
    """Whether an entry exists with its small files unchanged. The image store verifies the layer."""
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        has_both = (entry / LAYER_NAME).exists() == (entry / LAYER_NAME).with_suffix(".json").exists()
        return has_both and msgspec.json.decode((entry / _FILES).read_bytes()) == _digests(entry)
    return False


def publish_entry(made: Path, entry: Path) -> None:
    """Move a directory with a tree and any layer into the cache. The caller holds the key's lock. May raise OSError."""
    entry.parent.mkdir(exist_ok=True)
    shutil.rmtree(entry, ignore_errors=True)
    if (layer := made / LAYER_NAME).exists():
        digest = write_record(layer).digest
        # Other source layers may have given the same layer, of which the image store links only one copy.
        if same := next((each.parent for each in entry.parent.glob(f"*/{digest}") if is_intact(each.parent)), None):
            link_layer(same / LAYER_NAME, layer)
        (made / digest).touch()
    (made / _FILES).write_bytes(msgspec.json.encode(_digests(made)))
    publish_directory(made, entry)


def _digests(entry: Path) -> dict[str, Digest]:
    paths = (path for path in entry.iterdir() if path.suffix not in ("", ".erofs") and path.name != _FILES)
    return {path.name: digest_of_file(path) for path in paths}
