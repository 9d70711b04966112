"""Writes a container image's layers as guest layers.

The image's layers are applied to one merged view and written as at most `BASE_LAYER_COUNT_MAX` EROFS layers. The lowest ones
stay separate, because images often share them, and the rest are merged. If that makes a layer too large, the files are
spread evenly over up to `SPLIT_LAYER_COUNT_MAX` layers instead. The result is the same on every node.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_digest, digest_of
from formation.core.units import format_size
from formation.pack.fs.erofs import make_erofs
from formation.pack.manifest import LAYER_COUNT_MAX
from formation.pack.oci.blob import BlobFile, ByteProgress, open_layer
from formation.pack.oci.extract import ImageFiles
from formation.pack.oci.merge import Directory, difference
from formation.pack.oci.split import split_files
from formation.pack.oci.tar import TarReader

# A guest mounts six layers, which leaves two for the Formfile's steps before any are merged.
BASE_LAYER_COUNT_MAX = 4
SPLIT_LAYER_COUNT_MAX = LAYER_COUNT_MAX - 1
# Increment this when the same image should give different layers or a different `run.json`.
VERSION = 5


class SourceLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer of the container image: its two digests, and the range of the file that holds it."""

    digest: str
    diff_id: str
    path: str
    offset: int
    size_bytes: int


class Conversion(msgspec.Struct, frozen=True, kw_only=True):
    """The input of `make_layers`."""

    work: str
    """An empty directory beside the cache's `images`."""
    what: str
    layers: tuple[SourceLayer, ...]
    layer_size_max_bytes: int
    version: int


def make_layers(job: Conversion, report: Callable[[str], None]) -> None:
    """Write the converted layers as `made/N.erofs`. Blocks, and raises UsageError, HostError or OSError."""
    work, what, diff_ids = Path(job.work), job.what, [layer.diff_id for layer in job.layers]
    (work / "files").mkdir(mode=0o700)
    files = ImageFiles(work / "files", what=what, on_bytes=ByteProgress(report, "unpacked").add)
    parts: list[Directory] = []
    keys: list[str] = []
    below, below_count = None, 0
    for number, layer in enumerate(job.layers, start=1):
        blob = BlobFile(path=Path(layer.path), offset=layer.offset, size_bytes=layer.size_bytes)
        name = f"layer {number} of {what}"
        with open_layer(blob, digest=check_digest(layer.digest), diff_id=layer.diff_id, what=name) as tar:
            files.add_layer(TarReader(tar, what=name), what=name)
        if number < BASE_LAYER_COUNT_MAX or number == len(job.layers):
            now = files.snapshot()
            if (part := difference(below, now)) is not None:
                parts.append(part)
                keys.append(digest_of(f"{below_count} {diff_ids[:number]}".encode()).removeprefix("sha256:"))
            below, below_count = now, number
    if _write_layers(job, files, parts, report, keys):
        return
    limit = format_size(job.layer_size_max_bytes)
    report(f"a layer exceeds {limit}; spreading the files evenly over the layers")
    parts = split_files(
        files.snapshot(), size_of=files.size_of, size_max_bytes=job.layer_size_max_bytes, count_max=SPLIT_LAYER_COUNT_MAX
    )
    if not _write_layers(job, files, parts, report):
        raise UsageError(
            f"{what} does not fit into {SPLIT_LAYER_COUNT_MAX} compressed layers of {limit}; a file cannot span layers",
            hint="put large data into a volume instead",
        )


def _write_layers(
    job: Conversion, files: ImageFiles, parts: Sequence[Directory], report: Callable[[str], None], keys: Sequence[str] = ()
) -> bool:
    """Write a layer for each part into a new `made`. Return False, and leave nothing, if one is too large."""
    work = Path(job.work)
    (work / "made").mkdir()
    for number, part in enumerate(parts, start=1):
        layer = work / "made" / f"{number:03}.erofs"
        if keys:
            (marker := layer.with_suffix(f".{keys[number - 1]}")).touch()
            if _reuse_layer(work.parent, marker.name, layer):
                continue
        report(f"compressing, part {number} of {len(parts)}")
        make_erofs(work / "tree", layer, metadata=files.write_tree(part, work / "tree"))
        shutil.rmtree(work / "tree")
        if layer.stat().st_size > job.layer_size_max_bytes:
            shutil.rmtree(work / "made")
            return False
    return True


def _reuse_layer(directory: Path, marker_name: str, layer: Path) -> bool:
    """Link the layer of a cached image that has this marker. Return whether there is one."""
    for marker in directory.glob(f"images/*-{VERSION}/{marker_name}"):
        # This fails if another user's node owns the file.
        with suppress(OSError):
            layer.hardlink_to(marker.with_suffix(".erofs"))
            return True
    return False
