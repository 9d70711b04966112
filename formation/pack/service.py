"""The image service: builds, stores, serves and pulls images.

Builds run one at a time, and imports beside them and each other. Concurrent requests for an image share one pull. Disk I/O,
hashing and package tools run in threads.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.crypto.registry_login import RegistryLogin
from formation.core.errors import ConflictError, HostError, NotFoundError, UsageError
from formation.core.files.containment import stays_inside
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest, NodeId, check_digest, check_label
from formation.core.linux.architecture import ARCHITECTURES, NATIVE, Architecture
from formation.core.model.workload.container import CONTAINERS_VARIABLE
from formation.core.model.workload.kernel_modules import MODULE_VARIABLES
from formation.core.units import GIB, format_size
from formation.p2p.kad.wire import image_key
from formation.p2p.service import P2pService
from formation.pack.base.rootfs import BaseFiles, PrepareBase, base_caches, prepare_base
from formation.pack.builder.bases import Base, FindImage, base_of_image
from formation.pack.builder.context import read_context, read_small_file
from formation.pack.builder.env_expansion import expand_environment
from formation.pack.builder.image import BuildProgress, ImageBuilder, ImageParts
from formation.pack.builder.plan import (
    BuildPlan,
    ContextFile,
    check_copy_size,
    has_ssh,
    inherit_from_base,
    is_one_layer,
    plan_build,
    plan_digest,
    with_followed_source,
)
from formation.pack.builder.requirements import check_can_run
from formation.pack.builder.warnings import build_warnings
from formation.pack.formfile.model import Copy
from formation.pack.formfile.parser import FORMFILE_SIZE_MAX_BYTES, decode_formfile, parse_formfile
from formation.pack.fs.cpio import read_cpio
from formation.pack.kernel.files import SSH_PATH
from formation.pack.manifest import (
    MEDIA_INITRAMFS,
    BlobRef,
    ImageConfig,
    ImageManifest,
    manifest_bytes,
    parse_manifest,
)
from formation.pack.oci.convert import find_converted, oci_base
from formation.pack.oci.converted import ConvertedImages, OciBase, oci_caches
from formation.pack.oci.import_export import ImageExchange, ImportedImage, name_of
from formation.pack.oci.layout import ImageBundle
from formation.pack.oci.mirrors import Mirror
from formation.pack.oci.platforms import platform_error
from formation.pack.oci.registry_worker import RegistryWorker, SharedProcess
from formation.pack.oci.schema import Manifest
from formation.pack.oci.source import ImageSource, find_manifest, open_source, read_architecture
from formation.pack.provenance import Provenance
from formation.pack.pull.protocol import PROTOCOL, BandwidthLimit, BlobServer
from formation.pack.pull.resolver import LocalImage, PullProgress, Resolver, VerifyResult
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore, digest_of_file
from formation.pack.store.caches import Caches
from formation.pack.store.gc import ImageCollector, RemovalResult, StoreUsage
from formation.pack.store.gc_policy import FindNeeds
from formation.pack.store.index import ImageIndex, names_of
from formation.pack.store.reservations import SpaceReservations
from formation.supervision import TaskStatus, supervise

FORMFILE_NAME = "Formfile"
IMPORT_COUNT_MAX = 6
# A host runs one import at a time for each such part of its memory. The largest public images need almost half of it.
IMPORT_MEMORY_BYTES = 1 * GIB

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class BuiltImage:
    """The result of a build."""

    digest: Digest
    manifest: ImageManifest
    size_bytes: int
    cached: bool
    """Whether this node already had the image."""
    source: str = ""
    """For a base that is a container image: the digest that FROM named, which is the same for all platforms of one index."""
    offered: tuple[Architecture, ...] = ARCHITECTURES
    """The architectures that the base may have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PackStatistics:
    """Gauges, and counters since startup."""

    image_count: int
    served_bytes: int
    pulled_bytes: int


class PackService:
    """Manages the images of one node.

    Args:
      data_dir: this node's blobs and image index.
      cache_dir: downloaded packages and files built from them. Nodes on one host may share it.
      architecture: that of the images which it builds and imports by default.
      prepare: builds the kernel and base initramfs; by default from Debian's packages.
      debian_mirror: the value of `node.debian_mirror`.
      registry_mirrors: the value of `node.registry_mirrors`.
      quota_bytes: the disk quota for images; 0: none.
      rate_bytes_per_s: the bandwidth limit for image transfers in each direction; 0: none.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        cache_dir: Path,
        p2p: P2pService,
        architecture: Architecture = NATIVE,
        prepare: PrepareBase | None = None,
        debian_mirror: Sequence[str] = (),
        registry_mirrors: Sequence[Mirror] = (),
        quota_bytes: int = 0,
        rate_bytes_per_s: int = 0,
    ) -> None:
        self._data_dir, self._cache_dir, self._p2p = data_dir, cache_dir, p2p
        self._prepare = prepare or partial(prepare_base, mirror=debian_mirror)
        self.architecture, self._mirrors = architecture, registry_mirrors
        self._store = BlobStore(data_dir)
        self._images = ImageIndex(data_dir, self._store)
        build_dir = data_dir.with_name("build")
        self._builder = ImageBuilder(build_dir, cache_dir=cache_dir, store=self._store, debian_mirror=debian_mirror)
        self.caches = Caches(
            data_dir, cache_dir, (*base_caches(cache_dir), *oci_caches(cache_dir), *self._builder.caches()), build_dir=build_dir
        )
        self._collector = ImageCollector(self._images, self._store, self.caches, quota_bytes=quota_bytes, drop=self._forget)
        self._on_change: Callable[[], None] = lambda: None
        self._server = BlobServer(self._images.find_blob, BandwidthLimit(rate_bytes_per_s))
        self._resolver = Resolver(
            p2p=p2p,
            store=self._store,
            images=self._images,
            collector=self._collector,
            cache_dir=cache_dir,
            debian_mirror=debian_mirror,
            bandwidth=BandwidthLimit(rate_bytes_per_s),
            hold=self._hold,
            forget=self._forget,
        )
        self._file_digests: dict[Path, Digest] = {}
        memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
        self._imports = trio.CapacityLimiter(min(IMPORT_COUNT_MAX, max(1, memory_bytes // IMPORT_MEMORY_BYTES)))
        self._import_bases: dict[Architecture, BaseFiles] = {}
        """Imports that overlap share one verification of the guests' kernel."""
        self._import_space = SpaceReservations()
        self._registry_process = SharedProcess()
        self._storing = trio.Lock()
        """Keeps imports from hashing a shared blob twice, and from counting on the same free space."""
        self._exchange = ImageExchange(data_dir, self._store, self._resolver.lock_digest)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the stored images and serve them until cancelled. Raises HostError if the data directory is unusable."""
        await trio.to_thread.run_sync(self._images.recover)
        self._p2p.serve_stream(PROTOCOL, self._server.serve, is_bulk=True)
        for digest in self._images.held:
            self._p2p.provide(image_key(digest))
        log.info("pack.started", images=len(self._images.held))
        task_status.started(None)
        await supervise("cache limits", self._collector.run)

    # ---- local images

    def has_image(self, digest: str) -> bool:
        """Whether the image is complete on this node."""
        return digest in self._images.held

    def images(self) -> tuple[Digest, ...]:
        """Return the digests of the local images."""
        return tuple(sorted(self._images.held))

    def manifest(self, digest: str) -> ImageManifest:
        """Return a local image's manifest, or raise NotFoundError."""
        try:
            return self._images.held[Digest(digest)]
        except KeyError:
            raise NotFoundError(f"image {digest[:19]} is not on this node", hint="formation image list") from None

    def statistics(self) -> PackStatistics:
        """Gauges, and counters since startup."""
        return PackStatistics(
            image_count=len(self._images.held), served_bytes=self._server.served_bytes, pulled_bytes=self._resolver.pulled_bytes
        )

    def on_change(self, callback: Callable[[], None]) -> None:
        """Set the callback for when an image is added or removed. It must not block."""
        self._on_change = callback

    def _hold(self, digest: Digest, manifest: ImageManifest) -> None:
        """Start serving and advertising a complete image."""
        self._images.add(digest, manifest)
        self._p2p.provide(image_key(digest))
        self._on_change()

    def _forget(self, digest: Digest) -> None:
        if digest in self._images.held:
            self._images.forget(digest)
            self._p2p.stop_providing(image_key(digest))
            self._on_change()

    # ---- garbage collection

    def set_needs(self, find_needs: FindNeeds) -> None:
        """Set the source of reasons to keep images, such as VMs and names. Without it, only pins and pulls count."""
        self._collector.find_needs = find_needs

    async def usage(self) -> StoreUsage:
        """Return disk usage and the reasons to keep each image. Raises HostError on a disk error."""
        return await self._collector.usage()

    async def prune_images(self, *, is_all: bool = False, is_dry: bool = False) -> RemovalResult:
        """Remove unreferenced images and leftover files, and empty the caches. Raises HostError on a disk error.

        Args:
          is_all: also remove named images that other nodes have and no local VM uses.
          is_dry: only report what would be removed.
        """
        return await self._collector.prune(is_all=is_all, is_dry=is_dry)

    async def remove_image(self, digest: str, *, is_forced: bool = False) -> RemovalResult:
        """Remove an image from this node. `is_forced` also removes a pinned image or the only copy, but never one in use.

        Raises:
          NotFoundError: the image is not local.
          ConflictError: the image is protected. The message gives the reason.
          HostError: a disk error.
        """
        return await self._collector.remove(check_digest(digest), is_forced=is_forced)

    async def pin_image(self, digest: str, *, is_pinned: bool = True) -> None:
        """Pin or unpin an image. A pinned image is never removed automatically.

        Raises:
          NotFoundError: the image is not local.
          HostError: a disk error.
        """
        self.manifest(digest)
        await trio.to_thread.run_sync(partial(self._images.mark, Digest(digest), is_pinned=is_pinned))

    async def verify_image(self, digest: str, *, holders: Sequence[NodeId] | None = None) -> VerifyResult:
        """Verify all blobs of a local image, and repair corrupt ones from `holders` unless that is None.

        Raises:
          NotFoundError: the image is not local.
          UnavailableError: no provider supplied a missing blob.
          HostError: a disk error.
        """
        self.manifest(digest)
        return await self._resolver.verify(Digest(digest), holders=holders)

    # ---- building

    async def build_image(
        self,
        context_dir: Path,
        *,
        formfile_path: Path | None = None,
        name: str | None = None,
        architecture: Architecture | None = None,
        find_image: FindImage | None = None,
        login: RegistryLogin | None = None,
        ground: Base | None = None,
        progress: Callable[[BuildProgress], None],
    ) -> BuiltImage:
        """Build an image from a Formfile and its context. The same inputs give the same image.

        Args:
          formfile_path: defaults to `Formfile` in the context.
          name: overrides NAME.
          architecture: defaults to the node's.
          find_image: resolves FROM image:NAME.
          login: the caller's, for the base's registry.
          ground: what FROM names, if the caller has resolved that.
          progress: called in the caller's thread.

        Raises:
          PlatformError: the base is not for this architecture.
          UsageError: the Formfile or a context file is invalid, or a step needs a host of this architecture.
          FormationError: a step's command failed. The error has its last output.
          HostError: a package download or disk write failed.
        """
        if name is not None:
            check_label(name, what="image name")
        path, architecture = formfile_path or context_dir / FORMFILE_NAME, architecture or self.architecture
        async with self._collector.building():
            plan, files = await trio.to_thread.run_sync(partial(read_inputs, context_dir, path, name))
            check_can_run(plan, architecture)
            count = sum(file.kind == "file" for file in files)
            progress(
                BuildProgress(step="read", text=f"{path.name}: {count} files, {format_size(sum(f.size_bytes for f in files))}")
            )
            for warning in build_warnings(plan, files):
                progress(BuildProgress(step="warning", text=warning))
            base = await self._prepare_base(architecture, progress)
            paths = (base.kernel_path, base.initramfs_path, *await _extra_archives(base, plan.config))
            digests = [await self._digest_of_file(path) for path in paths]
            new_bytes = sum(p.stat().st_size for p, d in zip(paths, digests, strict=True) if not self._store.has_blob(d))

            async def make_room(layer_bytes: int) -> None:
                await self._collector.make_room(new_bytes + layer_bytes)

            inherited = Base(layers=())
            if is_one_layer(plan, files):
                plan = expand_environment(plan)
                built_from = await trio.to_thread.run_sync(lambda: plan_digest(plan, files, base_digests=digests))
                for digest, manifest in tuple(self._images.held.items()):
                    if manifest.config.built_from == built_from and await self._is_undamaged(digest):
                        await trio.to_thread.run_sync(self._images.mark, digest)
                        progress(BuildProgress(step="store", text=f"{digest[:19]} already exists"))
                        return BuiltImage(digest=digest, manifest=manifest, size_bytes=manifest.size_bytes, cached=True)
                parts = await trio.to_thread.run_sync(
                    partial(self._builder.make_plain, plan, files, built_from, make_room=make_room)
                )
            else:
                registry = RegistryWorker(plan.base, self._mirrors, login=login, shared=self._registry_process)
                ground = ground or await self._find_base(plan, context_dir, architecture, find_image, registry, progress)
                inherited = ground or inherited
                plan = expand_environment(plan, base_env=inherited.defaults.env, base_service_env=inherited.service_env)
                build = partial(
                    self._builder.make_by_steps,
                    plan,
                    files,
                    ground,
                    architecture=architecture,
                    initramfs=base.initramfs_path,
                    base_digests=digests,
                    make_room=make_room,
                    progress=progress,
                )
                parts = await trio.to_thread.run_sync(build)
            # What the image inherits from its base may need more, such as a user the SSH server.
            for inherited_path in [each for each in await _extra_archives(base, parts.config) if each not in paths]:
                paths, digests = (*paths, inherited_path), [*digests, await self._digest_of_file(inherited_path)]
            size_bytes = sum(layer.size_bytes for layer in parts.layers)
            progress(BuildProgress(step="layer", text=f"{len(parts.layers)} layers of {format_size(size_bytes)}"))
            digest, manifest = await trio.to_thread.run_sync(self._store_image, architecture, parts, paths, digests)
            is_known = digest in self._images.held
            self._hold(digest, manifest)
            progress(BuildProgress(step="store", text=f"{digest[:19]}, {format_size(manifest.size_bytes)}"))
            return BuiltImage(
                digest=digest,
                manifest=manifest,
                size_bytes=manifest.size_bytes,
                cached=is_known,
                source=inherited.source,
                offered=inherited.offered,
            )

    async def copy_from_layer(self, layer: Path, directory: str, *, into: Path) -> None:
        """Copy the files of a top-level directory of a layer. Raises UsageError or HostError."""
        async with self._collector.building():
            await trio.to_thread.run_sync(self._builder.copy_from_layer, layer, directory, into)

    async def _find_base(
        self,
        plan: BuildPlan,
        context_dir: Path,
        architecture: Architecture,
        find_image: FindImage | None,
        registry: RegistryWorker,
        progress: Callable[[BuildProgress], None],
    ) -> Base | None:
        """Resolve the base image, or return None for scratch, busybox and Debian."""
        reference = plan.base
        if reference.kind in ("registry", "layout"):
            made = await self._convert(reference, context_dir, architecture, registry, progress)
            return Base(layers=made.layers, defaults=made.run, source=made.source, offered=made.offered)
        if reference.kind != "image":
            return None
        if find_image is None:
            raise plan.base_place.error(
                "expected a base that is not a cluster image", hint="build this Formfile on a node of the cluster"
            )
        try:
            digest, holders = find_image(reference)
        except (NotFoundError, ConflictError, UsageError) as exc:
            raise plan.base_place.error(exc.message, hint=exc.hint) from exc
        progress(BuildProgress(step="base", text=f"{reference} is {digest[:19]}"))
        image = await self.resolve_image(digest, holders=holders, progress=lambda _: None)
        if image.manifest.architecture is not architecture:
            raise platform_error(str(reference), (architecture,), [image.manifest.architecture.platform])
        return base_of_image(image.manifest.config, image.layer_paths)

    async def _convert(
        self,
        reference: BaseReference,
        context_dir: Path,
        architecture: Architecture,
        registry: RegistryWorker,
        progress: Callable[[BuildProgress], None],
    ) -> OciBase:
        made = await oci_base(
            reference,
            context_dir=context_dir,
            cache_dir=self._cache_dir,
            report=lambda text: progress(BuildProgress(step="base", text=text)),
            architecture=architecture,
            registry=registry,
            space=self._import_space,
        )
        if made.run.has_more_ports:
            text = f"only {len(made.run.expose)} of the ports that {reference} exposes are published by default"
            progress(BuildProgress(step="warning", text=text))
        return made

    async def _is_undamaged(self, digest: Digest) -> bool:
        """Whether a local image is intact. A corrupt one is dropped from the index, so that rebuilding repairs it."""
        for name, size_bytes in self._images.marks[digest].blobs.items():
            if not await trio.to_thread.run_sync(partial(self._store.check_blob, name, size_bytes=size_bytes)):
                self._forget(digest)
                return False
        return True

    async def _prepare_base(self, architecture: Architecture, progress: Callable[[BuildProgress], None]) -> BaseFiles:
        def report(text: str) -> None:
            trio.from_thread.run_sync(progress, BuildProgress(step="base", text=text))

        # Abandon the thread on cancellation: a download takes minutes, and the next build waits for its lock.
        # libp2p installs type stubs for an older trio, which lack this argument.
        prepare = partial(self._prepare, self._cache_dir, report=report, architecture=architecture)
        base = await trio.to_thread.run_sync(prepare, abandon_on_cancel=True)  # type: ignore[call-arg]
        progress(BuildProgress(step="base", text=f"{', '.join(base.sources)}{' (cached)' if base.cached else ''}"))
        return base

    async def _digest_of_file(self, path: Path) -> Digest:
        """Return the digest of a base file that `prepare_base` has verified. A path's content never changes, so
        it is cached.
        """
        if path not in self._file_digests:
            self._file_digests[path] = await trio.to_thread.run_sync(digest_of_file, path)
        return self._file_digests[path]

    def _store_image(
        self, architecture: Architecture, parts: ImageParts, paths: Sequence[Path], digests: Sequence[Digest]
    ) -> tuple[Digest, ImageManifest]:
        refs: list[BlobRef] = []
        for path, digest in zip(paths, digests, strict=True):
            if not self._store.add_file(path, digest=digest):
                raise HostError(f"{path} changed while it was used", hint="clear the cache directory, then try again")
            refs.append(BlobRef(MEDIA_INITRAMFS if refs else architecture.kernel_media_type, digest, path.stat().st_size))
        manifest = ImageManifest(config=parts.config, kernel=refs[0], initramfs=tuple(refs[1:]), layers=parts.layers)
        manifest = self._images.list_all_chunks(manifest)
        # Peers will enforce the manifest limits, so check them here too.
        parse_manifest(manifest_bytes(manifest))
        digest = self._store.add_bytes(manifest_bytes(manifest))
        self._images.mark(digest)
        return digest, manifest

    # ---- export and import

    async def export_image(self, digest: str, *, key: KeyPair, built_by: str) -> ImageBundle:
        """Bundle a local image as an OCI layout, with a statement signed by this node's `key` that `built_by` built it.

        Raises:
          NotFoundError: the image is not local.
          HostError: a blob is corrupt.
        """
        return await self._exchange.export(Digest(digest), self.manifest(digest), key=key, built_by=built_by)

    async def ssh_server(self, architecture: Architecture) -> bytes:
        """Return the guests' SSH and SFTP servers with their libraries, as a gzipped tar archive. Raises HostError."""
        base = await self._prepare_base(architecture, lambda _: None)
        with host_errors(f"cannot read {base.ssh_path}", hint="clear the cache directory, then try again"):
            entries = read_cpio(await trio.Path(base.ssh_path).read_bytes())
        return next(entry.data for entry in entries if entry.name == SSH_PATH)

    async def import_image(
        self,
        reference: BaseReference,
        *,
        context_dir: Path,
        name: str = "",
        architecture: Architecture | None = None,
        login: RegistryLogin | None = None,
        pinned: Digest | None = None,
        progress: Callable[[BuildProgress], None],
    ) -> ImportedImage:
        """Import an image from a registry, layout or tar. A Formation image keeps its digest; a container image is converted.

        Args:
          context_dir: the directory that a layout's path is relative to.
          name: the name of a converted image. The default is derived from the reference.
          architecture: that of a converted image. The default is the node's if the image has it, otherwise another.
          login: the caller's, for the registry.
          pinned: the digest that the tag is taken to mean. The result is the same as when it did.
          progress: called in the caller's thread.

        Raises:
          PlatformError: the container image is not for this architecture.
          UsageError: the image is missing, corrupt or unsafe.
          DeniedError: a statement's signature is invalid, or the registry needs credentials.
          NotFoundError, UnavailableError: the registry does not have the image, or is unreachable.
          HostError: a disk error.
        """

        def report(text: str) -> None:
            progress(BuildProgress(step="read", text=text))

        wanted = [architecture] if architecture else sorted(ARCHITECTURES, key=lambda each: each is not self.architecture)
        registry = RegistryWorker(reference, self._mirrors, login=login, pinned=pinned, shared=self._registry_process)
        if not self._imports.borrowed_tokens:
            self._import_bases.clear()
        async with self._imports, registry:
            with self._store.temporary_directory() as work:
                chosen = await find_converted(reference, wanted, cache_dir=self._cache_dir, registry=registry)
                if chosen is None:
                    async with open_source(
                        reference, context_dir=context_dir, store=self._store, work=work, report=report, registry=registry
                    ) as source:
                        found = await find_manifest(source, reference, wanted)
                        if imported := await self._import_exported(source, found.manifest, report):
                            return imported
                        chosen = found.architecture or await read_architecture(
                            source, found.manifest, wanted, what=str(reference)
                        )
            formfile = f"NAME {name or name_of(reference)}\nFROM {reference}\n"
            plan = plan_build(parse_formfile(formfile, path=FORMFILE_NAME))
            async with self._collector.adding():
                made = await self._convert(reference, context_dir, chosen, registry, progress)
                if made.needs_build:
                    digest, manifest = await self._build_converted(formfile, made, chosen, progress)
                else:
                    async with self._storing:
                        digest, manifest = await self._store_converted(plan, made, chosen, progress)
        return ImportedImage(
            digest=digest, manifest=manifest, provenance=(), was_container=True, source=made.source, offered=made.offered
        )

    async def _build_converted(
        self, formfile: str, made: OciBase, architecture: Architecture, progress: Callable[[BuildProgress], None]
    ) -> tuple[Digest, ImageManifest]:
        with self._store.temporary_directory() as work:
            (work / FORMFILE_NAME).write_text(formfile)
            ground = Base(layers=made.layers, defaults=made.run)
            built = await self.build_image(work, architecture=architecture, ground=ground, progress=progress)
        return built.digest, built.manifest

    async def _store_converted(
        self, plan: BuildPlan, made: OciBase, architecture: Architecture, progress: Callable[[BuildProgress], None]
    ) -> tuple[Digest, ImageManifest]:
        if architecture not in self._import_bases:
            self._import_bases[architecture] = await self._prepare_base(architecture, progress)
        base, config = self._import_bases[architecture], inherit_from_base(plan.config, made.run)
        paths = (base.kernel_path, base.initramfs_path, *await _extra_archives(base, config))
        digests = [await self._digest_of_file(path) for path in paths]
        images = ConvertedImages(self._cache_dir, architecture)
        records = await trio.to_thread.run_sync(images.records, made)
        sizes = {name: path.stat().st_size for name, path in zip(digests, paths, strict=True)}
        sizes |= {record.digest: record.size_bytes for record in records.values()}
        await self._collector.make_room(sum(size for name, size in sizes.items() if not self._store.has_blob(name)))
        layers = await trio.to_thread.run_sync(images.store_layers, records, self._store)
        built_from = plan_digest(plan, (), base_digests=[*digests, *(layer.digest for layer in layers)])
        parts = ImageParts(config=msgspec.structs.replace(config, built_from=built_from), layers=layers)
        digest, manifest = await trio.to_thread.run_sync(self._store_image, architecture, parts, paths, digests)
        self._hold(digest, manifest)
        progress(BuildProgress(step="store", text=f"{digest[:19]}, {format_size(manifest.size_bytes)}"))
        return digest, manifest

    async def _import_exported(
        self, source: ImageSource, manifest: Manifest, report: Callable[[str], None]
    ) -> ImportedImage | None:
        """Import a Formation image of any architecture, or return None for a container image."""
        if (image := await self._exchange.find(source, manifest)) is None:
            return None
        with self._collector.working_on(names_of(image.digest, image.manifest)):
            await self._collector.make_room(image.manifest.size_bytes)
            await self._exchange.fetch(source, image, report=report)
            await self.resolve_image(image.digest, holders=(), progress=lambda _: None)
        return ImportedImage(
            digest=image.digest,
            manifest=image.manifest,
            provenance=image.provenance,
            was_container=False,
            offered=(image.manifest.architecture,),
        )

    def provenance(self, digest: str) -> tuple[Provenance, ...]:
        """Return a local image's verified provenance statements, or raise NotFoundError. Blocks."""
        return self._exchange.provenance(Digest(digest), self.manifest(digest))

    # ---- pulling

    async def resolve_image(
        self, digest: str, *, holders: Sequence[NodeId], progress: Callable[[PullProgress], None]
    ) -> LocalImage:
        """Make an image usable on this node: verify its local blobs and pull the rest from `holders`.

        Raises:
          UsageError: `digest` is invalid.
          UnavailableError: no provider supplied the image.
          HostError: a disk error.
        """
        return await self._resolver.resolve(check_digest(digest), holders=holders, progress=progress)


def read_inputs(context_dir: Path, path: Path, name: str | None) -> tuple[BuildPlan, tuple[ContextFile, ...]]:
    """Return the build plan and the context files that it uses. Errors give the Formfile's path relative to the context."""
    shown = str(path.relative_to(context_dir)) if path.is_relative_to(context_dir) else str(path)
    if path.is_relative_to(context_dir) and not stays_inside(path, context_dir):
        # An uploaded link must not make the node read, and quote in an error, a file of its host.
        raise UsageError(f"{shown} is a link that points outside the build context", hint="upload the file itself")
    data = read_small_file(path, size_max_bytes=FORMFILE_SIZE_MAX_BYTES)
    plan = plan_build(parse_formfile(decode_formfile(data, path=shown), path=shown), name=name)
    copies = [step for step in plan.steps if isinstance(step, Copy)]
    files = read_context(context_dir, formfile_path=path, sources=[copy.source for copy in copies])
    for copy in copies:
        check_copy_size(with_followed_source(copy, files), ((file.path, file.size_bytes) for file in files))
    return plan, files


async def _extra_archives(base: BaseFiles, config: ImageConfig) -> list[Path]:
    variables = {variable.key for variable in config.env}
    paths = []
    # The containers of an app VM use its SSH server.
    if has_ssh(config) or CONTAINERS_VARIABLE in variables:
        paths.append(base.ssh_path)
    if variables.intersection(MODULE_VARIABLES):
        paths.append(base.optional_modules_path)
    if CONTAINERS_VARIABLE in variables:
        crun_path = await trio.to_thread.run_sync(base.prepare_crun, abandon_on_cancel=True)  # type: ignore[call-arg]
        paths += [base.container_modules_path, crun_path]
    return paths
