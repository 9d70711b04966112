"""Writes a container image's layers as guest layers.

The image's layers are applied to one merged view and written as at most `BASE_LAYER_COUNT_MAX` EROFS layers. The lowest ones
stay separate, because images often share them, and the rest are merged. If that makes a layer too large, the files are
spread evenly over up to `SPLIT_LAYER_COUNT_MAX` layers instead. The result is the same on every node.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_digest, digest_of
from formation.core.units import MIB, format_size
from formation.pack.fs.erofs_content import Spool
from formation.pack.fs.runtime_files import directory_entries, profile_entries
from formation.pack.oci.blob import BlobFile, ByteProgress, open_layer
from formation.pack.oci.extract import ImageFiles
from formation.pack.oci.layer_cache import LAYER_NAME, TREE_NAME, is_intact, link_layer, publish_entry, write_record
from formation.pack.oci.merge import Directory, difference
from formation.pack.oci.split import split_files
from formation.pack.oci.tar import TarReader
from formation.pack.store.key_locks import key_lock

# A guest mounts six layers, which leaves two for the Formfile's steps before any are merged.
BASE_LAYER_COUNT_MAX = 4
SPLIT_LAYER_COUNT_MAX = BASE_LAYER_COUNT_MAX + 1
# Increment this when the same image should give different layers or a different `run.json`.
VERSION = 6
# Increment this when an entry of the `layer_cache` gets other files for the same layer. Those of 0.4.0 have no number.
_ENTRY_FORMAT = 2
RUNTIME_LAYER = "runtime.erofs"
"""Has the `runtime_files`, which a build adds after its steps instead."""
_SPOOL_BUFFER_BYTES = 1 * MIB

FetchLayer = Callable[[int], BlobFile]
"""Waits for the blob of the image's layer with this index."""


class SourceLayer(msgspec.Struct, frozen=True, kw_only=True):
    """The two digests of a layer of the container image."""

    digest: str
    diff_id: str


class Conversion(msgspec.Struct, frozen=True, kw_only=True):
    """The input of `make_layers`."""

    cache: str
    work: str
    """A directory for this conversion alone, on the cache's file system."""
    what: str
    layers: tuple[SourceLayer, ...]
    workdir: str = "/"
    env: tuple[tuple[str, str], ...] = ()
    layer_size_max_bytes: int
    version: int


@dataclass(frozen=True, slots=True)
class Part:
    """The source layers of one guest layer, and its entry in the `layer_cache`."""

    indices: range
    entry: Path


def parts_of(job: Conversion) -> list[Part]:
    """Return the parts of an image, lowest first. A part depends on all layers below it, whose links it follows."""
    bounds = (*range(min(BASE_LAYER_COUNT_MAX, len(job.layers))), len(job.layers))
    keys = {end: digest_of(msgspec.json.encode(job.layers[:end])).removeprefix("sha256:") for end in bounds}
    entries = {end: Path(job.cache, "layers", f"{key}-{VERSION}-{_ENTRY_FORMAT}") for end, key in keys.items()}
    return [Part(range(first, end), entries[end]) for first, end in pairwise(bounds)]


def make_layers(job: Conversion, report: Callable[[str], None], fetch: FetchLayer) -> None:
    """Write `made/N.erofs` and any `RUNTIME_LAYER`, with their records. Blocks, and raises UsageError, HostError or OSError."""
    with tempfile.TemporaryFile(dir=job.work, buffering=_SPOOL_BUFFER_BYTES) as spool:
        files = ImageFiles(Spool(spool), Path(job.cache), what=job.what, on_bytes=ByteProgress(report, "unpacked").add)
        _Converter(job, files, report, fetch).run()


class _Converter:
    def __init__(self, job: Conversion, files: ImageFiles, report: Callable[[str], None], fetch: FetchLayer) -> None:
        self._job, self._files, self._report, self._fetch = job, files, report, fetch
        self._made = Path(job.work, "made")

    def run(self) -> None:
        self._made.mkdir()
        parts, do_all_fit = parts_of(self._job), True
        for number, part in enumerate(parts, start=1):
            with key_lock(Path(self._job.cache), part.entry.name, waits=True):
                if is_intact(part.entry):
                    self._reuse(part)
                else:
                    self._report(f"compressing, part {number} of {len(parts)}")
                    do_all_fit &= self._convert(part)
        if do_all_fit:
            for number, layer in enumerate(filter(Path.exists, (part.entry / LAYER_NAME for part in parts)), start=1):
                link_layer(layer, self._made / f"{number:03}.erofs")
        else:
            self._split()
        self._add_runtime_files()

    def _reuse(self, part: Part) -> None:
        with suppress(PermissionError):
            os.utime(part.entry)
        layers = [partial(self._open, index) for index in range(part.indices.stop)]
        self._files.restore((part.entry / TREE_NAME).read_bytes(), layers)

    def _convert(self, part: Part) -> bool:
        """Add a part to the cache. Return False if its layer is too large."""
        (made := Path(self._job.work, part.entry.name)).mkdir()
        below = self._files.snapshot() if part.indices[0] else None
        for index in part.indices:
            self._files.add_layer(partial(self._open, index), what=self._name(index))
        changes = difference(below, self._files.snapshot())
        if changes and not self._files.write_layer(changes, made / LAYER_NAME, size_max_bytes=self._job.layer_size_max_bytes):
            return False
        self._files.discard_content()
        (made / TREE_NAME).write_bytes(self._files.save())
        publish_entry(made, part.entry)
        return True

    def _split(self) -> None:
        files, size_max_bytes = self._files, self._job.layer_size_max_bytes
        self._report(f"a layer exceeds {format_size(size_max_bytes)}; spreading the files evenly over the layers")
        trees = split_files(
            files.snapshot(), size_of=files.size_of, size_max_bytes=size_max_bytes, count_max=SPLIT_LAYER_COUNT_MAX
        )
        for number, tree in enumerate(trees, start=1):
            self._write(tree, f"{number:03}.erofs")

    def _add_runtime_files(self) -> None:
        below = self._files.snapshot()
        self._files.add_entries(
            (*directory_entries(self._job.workdir, has_mount_points=False), *profile_entries(self._job.env))
        )
        if changes := difference(below, self._files.snapshot()):
            self._write(changes, RUNTIME_LAYER)

    def _write(self, tree: Directory, name: str) -> None:
        if not self._files.write_layer(tree, self._made / name, size_max_bytes=self._job.layer_size_max_bytes):
            layers = f"{SPLIT_LAYER_COUNT_MAX} compressed layers of {format_size(self._job.layer_size_max_bytes)}"
            raise UsageError(
                f"{self._job.what} does not fit into {layers}; a file cannot span layers",
                hint="put large data into a volume instead",
            )
        write_record(self._made / name)

    @contextmanager
    def _open(self, index: int) -> Iterator[TarReader]:
        layer, what = self._job.layers[index], self._name(index)
        with open_layer(self._fetch(index), digest=check_digest(layer.digest), diff_id=layer.diff_id, what=what) as tar:
            yield TarReader(tar, what=what)

    def _name(self, index: int) -> str:
        return f"layer {index + 1} of {self._job.what}"
