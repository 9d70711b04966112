"""Builds an image's config and layers from a Formfile and its context.

An image that only copies files onto busybox or scratch is packed directly as one layer. Any other image is built step by step
by `StepBuilder`. In both cases the same input gives the same bytes.
"""

from __future__ import annotations

import shutil
import stat
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError, UsageError
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest
from formation.core.linux.architecture import NATIVE, Architecture
from formation.pack.base.apt import DebianSuite, debian_caches
from formation.pack.builder.bases import Base
from formation.pack.builder.cache import BuildCache
from formation.pack.builder.executor import BuildStep, StepBuilder
from formation.pack.builder.layers import BuildStack
from formation.pack.builder.log import BuildLog
from formation.pack.builder.plan import BuildPlan, ContextFile, build_layer, copied_entries, inherit_from_base, plan_digest
from formation.pack.builder.sandbox.job import DEFAULT_LIMITS
from formation.pack.fs.cpio import CpioEntry, read_cpio
from formation.pack.fs.erofs import make_erofs
from formation.pack.fs.erofs_metadata import FileMetadata
from formation.pack.fs.tree import write_tree
from formation.pack.manifest import BUSYBOX, MEDIA_LAYER, BlobRef, ImageConfig
from formation.pack.store.blobs import BlobStore, digest_of_file
from formation.pack.store.caches import Cache

FreeSpace = Callable[[int], Awaitable[None]]
_BUSYBOX_DIRECTORY = "base/"
"""The location of the busybox userland in the initramfs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BuildProgress:
    """A progress message of a build."""

    step: str
    """`read`, `warning`, `base`, `step` (a Formfile step), `log` (a step's output), `layer` or `store`."""
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageParts:
    """The config and layers that a build produced."""

    config: ImageConfig
    layers: tuple[BlobRef, ...]


class ImageBuilder:
    """Builds images one at a time in `folder` and adds their layers to `store`. Nodes on one host may share `cache_dir`."""

    def __init__(self, folder: Path, *, cache_dir: Path, store: BlobStore, debian_mirror: Sequence[str] = ()) -> None:
        self._cache, self._cache_dir, self._store = BuildCache(folder), cache_dir, store
        self._debian_mirror = debian_mirror

    def caches(self) -> tuple[Cache, ...]:
        """Describe what builds leave in `folder` and, for Debian, in the cache directory."""
        return (*debian_caches(self._cache_dir), *self._cache.caches())

    def make_plain(
        self, plan: BuildPlan, files: Sequence[ContextFile], built_from: Digest, *, make_room: FreeSpace
    ) -> ImageParts:
        """Build an image for which `is_one_layer` is true. Call it in a trio worker thread.

        Raises:
          UsageError: a COPY is invalid.
          HostError: a disk error.
        """
        entries = build_layer(plan, files)
        trio.from_thread.run(make_room, sum(entry.size_bytes for entry in entries))
        return ImageParts(
            config=msgspec.structs.replace(plan.config, built_from=built_from), layers=self._pack(entries) if entries else ()
        )

    def _pack(self, entries: Sequence[CpioEntry]) -> tuple[BlobRef, ...]:
        with self._store.temporary_directory() as folder:
            write_tree(entries, folder / "tree")
            owners = {e.name: FileMetadata(stat.S_IMODE(e.mode), e.owner_id, e.owner_id) for e in entries}
            make_erofs(folder / "tree", folder / "layer", metadata=owners, is_dated=True)
            return (self._add(folder / "layer", digest_of_file(folder / "layer")),)

    def _add(self, layer: Path, digest: Digest) -> BlobRef:
        size_bytes = layer.stat().st_size
        # Evict a corrupt copy first, so that this one replaces it.
        self._store.check_blob(digest, size_bytes=size_bytes)
        if not self._store.add_file(layer, digest=digest):
            self._cache.forget(digest)
            raise HostError(f"cached layer {layer} is corrupt", hint="build again to recreate the layer")
        return BlobRef(MEDIA_LAYER, digest, size_bytes)

    def copy_from_layer(self, layer: Path, directory: str, into: Path) -> None:
        """Unpack a layer in the sandbox, and copy the files of a top-level directory. Call it in a trio worker thread."""
        self._cache.prepare()
        log_path = self._cache.root / "logs" / "layer.copy.log"
        with (
            BuildLog(log_path, on_line=lambda _: None, size_max_bytes=DEFAULT_LIMITS.log_bytes) as log,
            host_errors(f"cannot copy {directory} from a layer", hint="check that the disk is not full"),
        ):
            stack = BuildStack(self._cache, log=log, keep_going=trio.from_thread.check_cancelled, limits=DEFAULT_LIMITS)
            source = self._cache.root / stack.tree_of(stack.adopt(layer)) / directory.lstrip("/")
            # A link would lead to a file of this host.
            is_directory = source.is_dir() and not source.is_symlink()
            if not is_directory or not all(stat.S_ISREG(each.lstat().st_mode) for each in source.iterdir()):
                raise UsageError(f"the image has no directory {directory} of regular files", hint="build it again")
            into.mkdir()
            for path in source.iterdir():
                shutil.copyfile(path, into / path.name)

    def make_by_steps(
        self,
        plan: BuildPlan,
        files: Sequence[ContextFile],
        base: Base | None,
        *,
        architecture: Architecture = NATIVE,
        initramfs: Path,
        base_digests: Sequence[str],
        make_room: FreeSpace,
        progress: Callable[[BuildProgress], None],
    ) -> ImageParts:
        """Build an image step by step. Call it in a trio worker thread, whose cancellation kills the running step.

        Args:
          files: the part of the context that the plan uses.
          base: the base image, or None if `plan.base` is scratch, busybox or Debian.
          initramfs: the archive that contains busybox.
          base_digests: digests of the kernel and the initramfs archives.
          make_room: frees the given number of bytes in the store.
          progress: called in the trio thread.

        Raises:
          UsageError: a step is invalid.
          FormationError: a command failed. The error has its last output.
          HostError: this host cannot build.
        """

        def emit(step: str, text: str) -> None:
            trio.from_thread.run_sync(progress, BuildProgress(step=step, text=text))

        self._cache.prepare()
        log_path = self._cache.root / "logs" / f"{plan.config.name}.log"
        with BuildLog(log_path, on_line=partial(emit, "log"), size_max_bytes=DEFAULT_LIMITS.log_bytes) as log:
            builder = StepBuilder(
                self._cache,
                suite_of=partial(DebianSuite, self._cache_dir, mirror=self._debian_mirror, architecture=architecture),
                log=log,
                report=lambda step: emit("step", step_line(step)),
                note=partial(emit, "base"),
                keep_going=trio.from_thread.check_cancelled,
            )
            config = plan.config
            layers: tuple[Path, ...] = ()
            if base is not None:
                layers = base.layers
                config = inherit_from_base(config, base.defaults, users=base.users, service_env=base.service_env)
            elif plan.base.kind == "debian":
                layers = (builder.debian_layer(plan.base.name),)
            if plan.base.kind == "busybox" or (base is not None and base.is_on_busybox):
                config = msgspec.structs.replace(config, base=BUSYBOX)
                builder.use_busybox_base(busybox_entries(initramfs))
            builder.use_base(layers)
            below = builder.layers
            made, history = builder.build(
                plan.steps, config, entries_of=lambda copy: tuple(copied_entries(copy, files, workdir=config.workdir))
            )
        built_from = plan_digest(plan, files, base_digests=[*base_digests, *below])
        new = {step.layer: step.size_bytes for step in made if not self._store.has_blob(Digest(step.layer))}
        trio.from_thread.run(make_room, sum(new.values()))
        refs = tuple(self._add(self._cache.layer_path(step.layer), Digest(step.layer)) for step in made)
        if not plan.steps:
            # Such a build unpacks its base only to add a few files, and the trees are twice as large as the image.
            self._cache.discard_trees(step.layer for step in made)
        return ImageParts(config=msgspec.structs.replace(config, built_from=built_from, history=history), layers=refs)


def busybox_entries(initramfs: Path) -> tuple[CpioEntry, ...]:
    """Return the userland files below an image that is FROM busybox."""
    entries = read_cpio(initramfs.read_bytes())
    return tuple(
        replace(entry, name=entry.name.removeprefix(_BUSYBOX_DIRECTORY))
        for entry in entries
        if entry.name.startswith(_BUSYBOX_DIRECTORY)
    )


def step_line(step: BuildStep) -> str:
    """Format a step as `2/5 RUN make`."""
    return f"{step.index}/{step.count} {step.text}{' (cached)' if step.is_cached else ''}"
