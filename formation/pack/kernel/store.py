"""Keeps a node's kernel updates.

Updates come only from Debian's mirror, verified by apt, and never from peers. They are apart from the packages and package
lists of builds, so no image's digest depends on them. They are in the data directory, because clearing a cache must not bring
an old kernel back.

An update takes effect when the index is replaced, after its files are synced. Only a cold boot reads them: a guest that runs,
sleeps, moves or is in a snapshot has its kernel in its memory.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import structlog
from msgspec.structs import replace

from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors, publish_directory, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_list
from formation.core.linux.architecture import Architecture
from formation.core.model.images.kernel import KernelBuild, version_order
from formation.core.units import MIB, format_size
from formation.pack.base.apt import DebianSuite
from formation.pack.base.packages import BASE_SUITE, locked
from formation.pack.kernel.boot import BootFiles, own_files, with_update
from formation.pack.kernel.files import KERNEL_FILE, MODULES, Update, kernel_in, make_update, newest_packages
from formation.pack.store.blobs import digest_of_file
from formation.pack.store.caches import cache_of

# For each architecture, the newest update and one to fall back to. Each takes 65 MB.
KEPT_COUNT = 2
# The package lists, the packages, their unpacked files and the result.
WORK_SIZE_BYTES = 400 * MIB
_INDEX_FILE, _WORK_FOLDER = "updates.json", "work"
_VERIFIED_COUNT_MAX = 64

log = structlog.get_logger(__name__)


class KernelStore:
    """The updates in `directory`. All methods but `newest` block.

    Args:
      cache_dir: has the kernel that builds put into images.
      mirror: the value of `node.debian_mirror`.
    """

    def __init__(self, directory: Path, *, cache_dir: Path, mirror: Sequence[str] = ()) -> None:
        self.directory, self._cache_dir, self._mirror = directory, cache_dir, mirror
        self._updates: tuple[Update, ...] = ()
        """Newest first."""
        try:
            self._updates = tuple(read_list(directory / _INDEX_FILE, "updates", Update, fix="formation kernel update"))
        except UnreadableFileError as exc:
            log.warning("kernel.updates_unreadable", error=exc.message, hint=exc.hint)

    def newest(self, architecture: str) -> Update | None:
        """Return the update that boots use."""
        return next(iter(self._of(architecture)), None)

    def _of(self, architecture: str) -> list[Update]:
        return [update for update in self._updates if update.kernel.architecture == architecture]

    def built_in(self, architecture: Architecture) -> tuple[KernelBuild, float] | None:
        """Return the kernel that builds put into images, and the Unix time of its download; None before the first build."""
        cache = cache_of(self._cache_dir, architecture)
        with suppress(OSError, ValueError):
            if kernel := kernel_in(max(cache.glob(f"base/*/{KERNEL_FILE}"), key=lambda path: path.parent.stat().st_ctime)):
                return kernel, (cache / "packages").stat().st_mtime
        return None

    def boot_files(self, kernel_path: Path, initrd_paths: Sequence[Path], *, skipped: Collection[str] = ()) -> BootFiles:
        """Return an image's files, with the newest intact update whose name is not in `skipped`."""
        own = own_files(kernel_path, initrd_paths)
        for update in self._of(own.kernel.architecture) if own.kernel else ():
            try:
                if update.name not in skipped and self.is_intact(update):
                    return with_update(own, update, self.directory / update.name)
            except (HostError, OSError) as exc:
                log.warning("kernel.update_unusable", version=update.kernel.version, error=str(exc))
        return own

    def is_intact(self, update: Update) -> bool:
        """Whether its files have their digests. A file is hashed once, and again after any change."""
        with suppress(OSError):
            paths = {self.directory / update.name / name: digest for name, digest in update.digests.items()}
            if all(_digest(path, path.stat().st_ctime_ns) == digest for path, digest in paths.items()):
                return True
        log.warning("kernel.update_damaged", version=update.kernel.version, hint="formation kernel update")
        return False

    def update(self, architecture: Architecture, report: Callable[[str], None]) -> Update:
        """Get the newest packages, and return the update that boots now use. An exception, also of `report`, changes nothing.

        Raises:
          HostError: the mirror is unreachable or out of date, a package fails its verification, or the disk is full.
        """
        with disk_errors(self.directory), locked(self.directory / "lock"):
            self._collect()
            if shutil.disk_usage(self.directory).free < WORK_SIZE_BYTES:
                text = f"cannot update the kernel: {self.directory} has less than {format_size(WORK_SIZE_BYTES)} free"
                raise HostError(text, hint="free some space, as with formation image prune")
            try:
                update = self._fetch(architecture, report)
                self._save(architecture, [update, *(one for one in self._of(architecture.name) if one.name != update.name)])
            finally:
                self._collect()
        log.info("kernel.checked", version=update.kernel.version, release=update.kernel.release)
        return update

    def _fetch(self, architecture: Architecture, report: Callable[[str], None]) -> Update:
        work, current, now_s = self.directory / _WORK_FOLDER, self.newest(architecture.name), time.time()
        suite = DebianSuite(work, BASE_SUITE, mirror=self._mirror, architecture=architecture)
        suite.refresh(report)
        packages = newest_packages(suite)
        for name, had in current.packages.items() if current else ():
            if version_order(packages.get(name, had)) < version_order(had):
                text = f"the Debian mirror is out of date: it has {name} {packages[name]}, and this node already has {had}"
                raise HostError(text, hint="try again later, or set node.debian_mirror to another mirror")
        if current is not None and (current.packages, current.modules) == (packages, MODULES) and self.is_intact(current):
            return replace(current, checked_s=now_s)
        report(f"downloading the kernel, busybox, crun and the SSH server for {architecture} (35 MB)")
        update = make_update(suite, packages, work=work, result=work / "result", checked_s=now_s)
        report(f"storing kernel {update.kernel.version}")
        if not ((self.directory / update.name).exists() and self.is_intact(update)):
            shutil.rmtree(self.directory / update.name, ignore_errors=True)
            publish_directory(work / "result", self.directory / update.name)
        return update

    def roll_back(self, architecture: Architecture) -> None:
        """Stop using the newest update. Its files stay until the next update, as a boot may be reading them."""
        with disk_errors(self.directory), locked(self.directory / "lock"):
            self._save(architecture, self._of(architecture.name)[1:])

    def _save(self, architecture: Architecture, updates: Sequence[Update]) -> None:
        others = (update for update in self._updates if update.kernel.architecture != architecture.name)
        kept = (*updates[:KEPT_COUNT], *others)
        replace_durably(self.directory / _INDEX_FILE, encode_file({"updates": kept}))
        self._updates = kept

    def _collect(self) -> None:
        """Remove the updates that are no longer listed, and what an interrupted one has left."""
        for path in self.directory.iterdir():
            if path.is_dir() and all(path.name != update.name for update in self._updates):
                shutil.rmtree(path, ignore_errors=True)


@lru_cache(maxsize=_VERIFIED_COUNT_MAX)
def _digest(path: Path, _changed_ns: int) -> str:
    return digest_of_file(path)
