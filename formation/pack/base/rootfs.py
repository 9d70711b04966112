"""Builds the kernel and busybox initramfs that all images of an architecture share, from Debian packages.

The result is cached under a key of all inputs. The same packages and compiler give the same bytes on every host. A file lock
serialises concurrent builds, and the result is renamed into place.
"""

from __future__ import annotations

import filecmp
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from formation.core.codec import encode
from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.linux.architecture import ARCHITECTURES, NATIVE, Architecture
from formation.pack.base import crun, ssh_server
from formation.pack.base.agent_binary import Compiler, agent_key, compile_agent, find_compiler
from formation.pack.base.apt import DebianSuite, cache_hint
from formation.pack.base.cross import CrossPackages
from formation.pack.base.guest_runtime import RUNTIME_VERSION, SCRIPTS, agent_sources, guest_file
from formation.pack.base.initramfs import base_entries, list_applets
from formation.pack.base.modules import (
    MODULES_CONTAINERS,
    MODULES_FIRST,
    MODULES_LATER,
    MODULES_LAYERS,
    MODULES_OPTIONAL,
    MODULES_SHARES,
    container_module_entries,
    optional_entries,
)
from formation.pack.base.packages import BASE_SUITE, base_packages, crun_packages, locked, unpack_packages
from formation.pack.base.users import BASE_ETC_FILES
from formation.pack.base.vmlinux import read_kernel
from formation.pack.fs.cpio import with_parents, write_cpio
from formation.pack.store.blobs import digest_of_file
from formation.pack.store.caches import TEMPORARY, WEEK_S, Cache, cache_of, mark_used

# Increment this when the same packages should give different output. Guest files are already part of the key.
BASE_VERSION = 2
_KEY_PATTERN = "[0-9a-f]" * 16
_BASE_FILES = ("vmlinux", "initramfs.cpio", "ssh.cpio", "optional.cpio", "containers.cpio")
# A JSON object with the digest of each of these files.
_SUMS_FILE = "sums.json"
# Included in the base unchanged, and part of its key.
GUEST_FILES = (*SCRIPTS, "ssh/serve-ssh", "ssh/serve-sftp")

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseFiles:
    """The cached kernel and initramfs archives."""

    kernel_path: Path
    initramfs_path: Path
    ssh_path: Path
    """The extra archive for images with an SSH server."""
    optional_modules_path: Path
    """The extra archive for images that need the kernel's optional modules."""
    container_modules_path: Path
    """The extra kernel modules for the image of an app VM."""
    prepare_crun: Callable[[], Path]
    """Returns the archive with crun, for that image. It blocks, may download, and raises HostError."""
    sources: tuple[str, ...]
    """The file names of the kernel and busybox packages."""
    cached: bool


class PrepareBase(Protocol):
    """The signature of `prepare_base`."""

    def __call__(self, cache_dir: Path, *, report: Callable[[str], None], architecture: Architecture) -> BaseFiles:
        """Build the kernel and base initramfs, or find them in the cache."""


def prepare_base(
    cache_dir: Path, *, report: Callable[[str], None], mirror: Sequence[str] = (), architecture: Architecture = NATIVE
) -> BaseFiles:
    """Build the kernel and base initramfs, or find them in `cache_dir`, which nodes on one host may share. Blocks.

    Args:
      mirror: the value of `node.debian_mirror`.

    Raises:
      HostError: apt or dpkg is missing or failed, or the disk is full.
    """
    directory = cache_of(cache_dir, architecture)
    try:
        with locked(directory / "base.lock"):
            for left in (*directory.glob("download-*"), *directory.glob("base/building-*")):
                shutil.rmtree(left, ignore_errors=True)  # left by a killed process, since we hold the lock
            suite = DebianSuite(cache_dir, BASE_SUITE, mirror=mirror, architecture=architecture)
            packages = base_packages(directory / "packages", suite, report)
            compiler = find_compiler(architecture, cache_dir, mirror=mirror, report=report)
            place = directory / "base" / _base_key(packages, compiler)
            base = BaseFiles(
                kernel_path=place / "vmlinux",
                initramfs_path=place / "initramfs.cpio",
                ssh_path=place / "ssh.cpio",
                optional_modules_path=place / "optional.cpio",
                container_modules_path=place / "containers.cpio",
                prepare_crun=partial(_prepare_crun, directory, place, suite, report),
                sources=tuple(path.name for path in packages[:2]),
                cached=_is_whole(place),
            )
            if not base.cached:
                busybox = () if architecture is NATIVE else CrossPackages(cache_dir, architecture, mirror, report).busybox()
                report("unpacking kernel and busybox")
                _build_base(packages, place, architecture, compiler, host_busybox=busybox)
            mark_used(place)
            return base
    except OSError as exc:
        raise HostError(f"cannot prepare the base image in {cache_dir}: {exc}", hint=cache_hint(exc)) from exc


def _prepare_crun(directory: Path, place: Path, suite: DebianSuite, report: Callable[[str], None]) -> Path:
    """Add crun's archive to a base. It is made on demand, so that the cache of an older version builds other images offline."""
    with disk_errors(directory), locked(directory / "base.lock"):
        for path in place.glob("crun-*.cpio"):
            if path.name == _crun_name(path):
                return path
        with tempfile.TemporaryDirectory(dir=place.parent, prefix="building-") as name:
            tree, made = Path(name) / "tree", Path(name) / "made"
            unpack_packages(crun_packages(directory / "packages", suite, report), tree)
            _write(made, write_cpio(with_parents(crun.crun_entries(tree, suite.architecture))))
            return made.replace(place / _crun_name(made))


def _crun_name(path: Path) -> str:
    return f"crun-{digest_of_file(path)[-16:]}.cpio"


def base_caches(cache_dir: Path) -> Iterator[Cache]:
    """Describe what `prepare_base` and `runtime_upgrade` leave in the cache directory."""
    for architecture in ARCHITECTURES:
        yield from _caches_in(cache_of(cache_dir, architecture))


def _caches_in(cache_dir: Path) -> tuple[Cache, ...]:
    pattern = f"base/{_KEY_PATTERN}"

    def is_current(place: Path) -> bool:
        return place == max(cache_dir.glob(pattern), key=lambda path: path.stat().st_ctime_ns)

    cache = partial(Cache, name="guest kernel", directory=cache_dir, lock_file=cache_dir / "base.lock")
    return (
        cache(pattern=pattern, idle_max_s=WEEK_S, is_needed=is_current),
        # Another download could bring a newer kernel, which would change the digest of every image that is built again.
        cache(pattern="packages", idle_max_s=None),
        cache(pattern="crun", idle_max_s=None),
        cache(name="cross compiler", pattern="cross", idle_max_s=None),
        # A VM reads its runtime archive at every boot.
        cache(pattern="runtime", idle_max_s=None),
        cache(name=TEMPORARY, pattern="download-*", idle_max_s=0.0),
        cache(name=TEMPORARY, pattern="base/building-*", idle_max_s=0.0),
    )


def find_base_file(cache_dir: Path, *, size_bytes: int) -> tuple[Path, ...]:
    """Return the cached base files of this size, which are candidates for a blob of a peer's image."""
    try:
        files = (path for each in ARCHITECTURES for path in cache_of(cache_dir, each).glob("base/*/*"))
        return tuple(p for p in sorted(files) if p.stat().st_size == size_bytes)
    except OSError:
        return ()


def _build_base(
    packages: Sequence[Path], place: Path, architecture: Architecture, compiler: Compiler, *, host_busybox: Sequence[Path]
) -> None:
    place.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=place.parent, prefix="building-") as name:
        tree, result = Path(name) / "tree", Path(name) / "result"
        result.mkdir()
        unpack_packages(packages, tree)
        unpack_packages(host_busybox, Path(name) / "host")
        applets = list_applets(Path(name) / "host" if host_busybox else tree)
        _write(result / "vmlinux", read_kernel(tree, architecture))
        _share_file(result / "vmlinux", place.parent.glob(f"{_KEY_PATTERN}/vmlinux"))
        agent = compile_agent(agent_sources(), Path(name), compiler)
        _write(result / "initramfs.cpio", write_cpio(with_parents(base_entries(tree, agent, applets))))
        _write(result / "ssh.cpio", write_cpio(with_parents(ssh_server.ssh_entries(tree, guest_file, architecture))))
        _write(result / "optional.cpio", write_cpio(with_parents(optional_entries(tree))))
        _write(result / "containers.cpio", write_cpio(with_parents(container_module_entries(tree))))
        sums = {path.name: digest_of_file(path) for path in sorted(result.iterdir())}
        _write(result / _SUMS_FILE, json.dumps(sums).encode())
        # Replace a corrupt base. Existing hard links and open files are unaffected.
        shutil.rmtree(place, ignore_errors=True)
        os.replace(result, place)
    log.info("base.built", place=str(place))


def _is_whole(place: Path) -> bool:
    """Whether a cached base is intact. It is hashed every time, because corruption would spread to every later image."""
    try:
        sums = json.loads((place / _SUMS_FILE).read_bytes())
        return set(sums) == set(_BASE_FILES) and all(digest_of_file(place / name) == sums[name] for name in _BASE_FILES)
    except FileNotFoundError:
        return False
    except (OSError, ValueError, TypeError) as exc:
        log.warning("base.unreadable", place=str(place), error=str(exc))
        return False


def _base_key(packages: Sequence[Path], compiler: Compiler) -> str:
    """Return a hash of all inputs of the base, as 16 hex digits."""
    digest = hashlib.sha256(f"{BASE_VERSION} {MODULES_FIRST} {MODULES_LAYERS} {MODULES_LATER} {MODULES_SHARES}".encode())
    digest.update(encode([RUNTIME_VERSION, dict(BASE_ETC_FILES), MODULES_OPTIONAL, MODULES_CONTAINERS, crun.PACKAGES]))
    for name in GUEST_FILES:
        digest.update(guest_file(name))
    digest.update(agent_key(agent_sources(), compiler))
    for package in packages:
        digest.update(hashlib.sha256(package.read_bytes()).digest())
    return digest.hexdigest()[:16]


def _write(path: Path, data: bytes) -> None:
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _share_file(path: Path, others: Iterable[Path]) -> None:
    """Replace a file with a hard link to an equal one. Each release makes a new base with the kernel that images have."""
    for other in others:
        with suppress(OSError):
            if filecmp.cmp(other, path, shallow=False):
                (link := path.with_suffix(".link")).hardlink_to(other)
                link.replace(path)
                return
