"""Builds the kernel and busybox initramfs that all images share, from Debian packages and without privileges.

The packages are Debian 12's on every host. apt fetches and verifies them, and `dpkg-deb -x` unpacks them. The kernel is
extracted as a PVH ELF file, along with the few modules that a guest needs. The guest agent is compiled. The result is cached
under a key of all inputs.

The same packages and compiler give the same bytes on every host. A file lock serialises concurrent builds, and the result is
renamed into place.
"""

from __future__ import annotations

import fcntl
import filecmp
import hashlib
import json
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from formation.core.codec import encode
from formation.core.errors import HostError
from formation.pack.base import ssh_server
from formation.pack.base.agent_binary import agent_key, compile_agent
from formation.pack.base.apt import DebianSuite
from formation.pack.base.guest_runtime import RUNTIME_VERSION, SCRIPTS, agent_sources, guest_file, runtime_entries
from formation.pack.base.users import BASE_ETC_FILES
from formation.pack.base.vmlinux import extract_vmlinux
from formation.pack.fs.cpio import CpioEntry, character_device, directory, regular_file, symbolic_link, with_parents, write_cpio
from formation.pack.guest import layer_serial
from formation.pack.host_tools import run_tool
from formation.pack.manifest import LAYER_COUNT_MAX
from formation.pack.store.blobs import digest_of_file
from formation.pack.store.caches import TEMPORARY, WEEK_S, Cache, mark_used

BASE_SUITE = "bookworm"
# The kernels of that suite. An older node may have cached the packages of its host's release instead.
_KERNEL_FILES = "linux-image-6.1.*"
KERNEL_PACKAGE = "linux-image-cloud-amd64"
BUSYBOX_PACKAGE = "busybox-static"
# Increment this when the same packages should give different output. Guest files are already part of the key.
BASE_VERSION = 2
_KEY_PATTERN = "[0-9a-f]" * 16
_BASE_FILES = ("vmlinux", "initramfs.cpio", "ssh.cpio", "nfs.cpio")
# A JSON object with the digest of each of these files.
_SUMS_FILE = "sums.json"
# In load order. Dependencies are read from the modules.
MODULES_FIRST = ("virtio_pci", "virtio_blk", "virtio_console", "virtio_net", "overlay")
# Loaded only for an image with layers, before the root is mounted.
MODULES_LAYERS = ("erofs",)
# Loaded without delaying the service.
MODULES_LATER = ("vmw_vsock_virtio_transport", "virtio_rng", "virtio_balloon", "virtio_mem", "button", "evdev")
# Loaded only for a guest with host shares.
MODULES_SHARES = ("virtiofs",)
# In an archive of their own, because they are larger than all the rest of the initramfs.
MODULES_NFS = {"client": "nfsv4", "server": "nfsd"}
# Included in the base unchanged, and part of its key.
GUEST_FILES = (*SCRIPTS, "ssh/serve-ssh", "ssh/serve-sftp")
UNPACK_TIMEOUT_S = 120
_CACHE_HINT = "clear the cache directory, then try again"

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseFiles:
    """The cached kernel and initramfs archives."""

    kernel_path: Path
    initramfs_path: Path
    ssh_path: Path
    """The extra archive for images with an SSH server."""
    nfs_path: Path
    """The extra archive for images that mount or serve shared volumes."""
    sources: tuple[str, ...]
    """The file names of the kernel and busybox packages."""
    cached: bool


class PrepareBase(Protocol):
    """The signature of `prepare_base`."""

    def __call__(self, cache_dir: Path, *, report: Callable[[str], None]) -> BaseFiles:
        """Build the kernel and base initramfs, or find them in the cache."""
        ...


def prepare_base(cache_dir: Path, *, report: Callable[[str], None], mirror: Sequence[str] = ()) -> BaseFiles:
    """Build the kernel and base initramfs, or find them in `cache_dir`, which nodes on one host may share. Blocks.

    Args:
      mirror: the value of `node.debian_mirror`.

    Raises:
      HostError: apt or dpkg is missing or failed, or the disk is full.
    """
    try:
        cache_dir.mkdir(parents=True, exist_ok=True)
        with _locked(cache_dir / "base.lock"):
            for left in (*cache_dir.glob("download-*"), *cache_dir.glob("base/building-*")):
                shutil.rmtree(left, ignore_errors=True)  # left by a killed process, since we hold the lock
            packages = _packages(cache_dir, DebianSuite(cache_dir, BASE_SUITE, mirror=mirror), report)
            key = _base_key(packages)
            place = cache_dir / "base" / key
            base = BaseFiles(
                kernel_path=place / "vmlinux",
                initramfs_path=place / "initramfs.cpio",
                ssh_path=place / "ssh.cpio",
                nfs_path=place / "nfs.cpio",
                sources=tuple(path.name for path in packages[:2]),
                cached=_is_whole(place),
            )
            if not base.cached:
                report("unpacking kernel and busybox")
                _build_base(packages, place)
            mark_used(place)
            return base
    except OSError as exc:
        raise HostError(
            f"cannot prepare the base image in {cache_dir}: {exc}", hint="check that the disk has 200 MiB free and is writable"
        ) from exc


def base_caches(cache_dir: Path) -> tuple[Cache, ...]:
    """Describe what `prepare_base` and `runtime_upgrade` leave in the cache directory."""
    pattern = f"base/{_KEY_PATTERN}"

    def is_current(place: Path) -> bool:
        return place == max(cache_dir.glob(pattern), key=lambda path: path.stat().st_ctime_ns)

    cache = partial(Cache, name="guest kernel", directory=cache_dir, lock_file=cache_dir / "base.lock")
    return (
        cache(pattern=pattern, idle_max_s=WEEK_S, is_needed=is_current),
        # Another download could bring a newer kernel, which would change the digest of every image that is built again.
        cache(pattern="packages", idle_max_s=None),
        # A VM reads its runtime archive at every boot.
        cache(pattern="runtime", idle_max_s=None),
        cache(name=TEMPORARY, pattern="download-*", idle_max_s=0.0),
        cache(name=TEMPORARY, pattern="base/building-*", idle_max_s=0.0),
    )


def find_base_file(cache_dir: Path, *, size_bytes: int) -> tuple[Path, ...]:
    """Return the cached base files of this size, which are candidates for a blob of a peer's image."""
    try:
        return tuple(p for p in sorted((cache_dir / "base").glob("*/*")) if p.stat().st_size == size_bytes)
    except OSError:
        return ()


def _packages(cache_dir: Path, suite: DebianSuite, report: Callable[[str], None]) -> tuple[Path, ...]:
    """Return the package files, kernel first, downloading them once. Clear the cache to get a newer kernel."""
    folder = cache_dir / "packages"
    if (found := _packages_in(folder)) is not None:
        return found
    suite.refresh(report)
    report(f"downloading {KERNEL_PACKAGE}, {BUSYBOX_PACKAGE} and an SSH server (33 MB, once)")
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache_dir, prefix="download-") as name:
        temporary = Path(name)
        suite.download((_kernel_package(suite), BUSYBOX_PACKAGE, *ssh_server.PACKAGES), temporary)
        if _packages_in(temporary) is None:
            raise HostError("apt-get did not download every package", hint=_CACHE_HINT)
        shutil.rmtree(folder, ignore_errors=True)
        os.replace(temporary, folder)
        temporary.mkdir()  # so that TemporaryDirectory has something to remove
    found = _packages_in(folder)
    assert found is not None
    return found


def _packages_in(folder: Path) -> tuple[Path, ...] | None:
    """Return the package files in `folder`, or None if one is missing."""
    names = (_KERNEL_FILES, BUSYBOX_PACKAGE, *ssh_server.PACKAGES)
    found = [_only(folder.glob(f"{name}_*.deb")) for name in names]
    return tuple(path for path in found if path is not None) if all(found) else None


def _kernel_package(suite: DebianSuite) -> str:
    """Return the package that the kernel metapackage depends on, such as `linux-image-6.1.0-56-cloud-amd64`."""
    shown = suite.describe(KERNEL_PACKAGE)
    match = re.search(r"^Depends:.*?\b(linux-image-[0-9][a-z0-9.+-]*-cloud-amd64)\b", shown, re.MULTILINE)
    if match is None:
        raise HostError(f"apt does not know what {KERNEL_PACKAGE} depends on", hint=_CACHE_HINT)
    return match[1]


def _build_base(packages: tuple[Path, ...], place: Path) -> None:
    place.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=place.parent, prefix="building-") as name:
        tree, result = Path(name) / "tree", Path(name) / "result"
        tree.mkdir()
        result.mkdir()
        for package in packages:
            hint = (
                f"check that the disk is not full; if {package.name} is corrupt, remove {package.parent} to download it again"
            )
            run_tool(["dpkg-deb", "-x", str(package), str(tree)], timeout_s=UNPACK_TIMEOUT_S, hint=hint)
        vmlinuz = _only((tree / "boot").glob("vmlinuz-*"))
        if vmlinuz is None:
            raise HostError(f"{packages[0].name} contains no kernel", hint=_CACHE_HINT)
        _write(result / "vmlinux", extract_vmlinux(vmlinuz.read_bytes()))
        _share_file(result / "vmlinux", place.parent.glob(f"{_KEY_PATTERN}/vmlinux"))
        agent = compile_agent(agent_sources(), Path(name))
        _write(result / "initramfs.cpio", write_cpio(with_parents(_base_entries(tree, agent))))
        _write(result / "ssh.cpio", write_cpio(with_parents(ssh_server.ssh_entries(tree, guest_file))))
        _write(result / "nfs.cpio", write_cpio(with_parents(_nfs_entries(tree))))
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


def _base_key(packages: tuple[Path, ...]) -> str:
    """Return a hash of all inputs of the base, as 16 hex digits."""
    digest = hashlib.sha256(f"{BASE_VERSION} {MODULES_FIRST} {MODULES_LAYERS} {MODULES_LATER} {MODULES_SHARES}".encode())
    digest.update(encode([RUNTIME_VERSION, dict(BASE_ETC_FILES), MODULES_NFS]))
    for name in GUEST_FILES:
        digest.update(guest_file(name))
    digest.update(agent_key(agent_sources()))
    for package in packages:
        digest.update(hashlib.sha256(package.read_bytes()).digest())
    return digest.hexdigest()[:16]


# ---- the base initramfs


def _base_entries(tree: Path, agent: bytes) -> Iterator[CpioEntry]:
    for name in (
        "dev",
        "proc",
        "sys",
        "disk",
        "newroot",
        "run/formation",
        "run/lock",
        *(f"layers/{layer_serial(index)}" for index in range(LAYER_COUNT_MAX)),
    ):
        yield directory(name)
    yield directory("formation", 0o700)
    # The kernel opens it for PID 1 before anything is mounted.
    yield character_device("dev/console", 5, 1)
    yield from runtime_entries(agent)
    # The log is world-writable so that a non-root service such as nginx can reopen its stdout. Its directory is private.
    for name, permissions in (("log", 0o622), ("never", 0o600), ("words", 0o600)):
        yield CpioEntry(name=f"formation/{name}", mode=stat.S_IFIFO | permissions)
    yield from _module_entries(tree)
    yield from _userland_entries(tree)


def _userland_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield `/base`: busybox with its applets, and the files in /etc that programs expect."""
    for name in ("dev", "proc", "sys", "run", "mnt", "home", "var/log", "usr/local/bin"):
        yield directory(f"base/{name}")
    yield directory("base/root", 0o700)
    yield directory("base/tmp", 0o1777)
    yield symbolic_link("base/var/run", "../run")
    busybox = tree / "bin" / "busybox"
    if not busybox.is_file():
        busybox = tree / "usr" / "bin" / "busybox"
    yield regular_file("base/bin/busybox", busybox.read_bytes(), 0o755)
    # Running busybox is the only way to list its applets. The binary is static and comes from a verified package.
    for path in sorted(set(run_tool([str(busybox), "--list-full"], timeout_s=60, hint=_CACHE_HINT).split())):
        if path != "bin/busybox":
            yield symbolic_link(f"base/{path}", "../" * path.count("/") + "bin/busybox")
    for name, text in BASE_ETC_FILES.items():
        yield regular_file(f"base/etc/{name}", text.encode(), 0o600 if name == "shadow" else 0o644)


def _find_modules(tree: Path) -> tuple[Path, dict[str, Path], set[str]]:
    """Return the modules' directory, their files by name, and the names of those that are built in."""
    folder = next((d for d in (tree / "lib/modules", tree / "usr/lib/modules") if d.is_dir()), None)
    release = _only(folder.iterdir()) if folder else None
    if release is None:
        raise HostError("the kernel package contains no modules", hint=_CACHE_HINT)
    path_of = {p.name.removesuffix(".ko").replace("-", "_"): p for p in sorted(release.rglob("*.ko"))}
    built_in = {Path(line).stem.replace("-", "_") for line in (release / "modules.builtin").read_text().splitlines()}
    return release, path_of, built_in


def _nfs_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield the modules, and the lists in load order that `guest/net/nfs_modules.c` reads."""
    _, path_of, built_in = _find_modules(tree)
    needed: set[str] = set()
    for role, name in MODULES_NFS.items():
        depends: dict[str, tuple[str, ...]] = {}
        _collect_module(name, path_of, built_in, depends)
        needed |= depends.keys()
        yield regular_file(f"lib/modules/nfs/{role}", "".join(f"{each}\n" for each in depends).encode())
    for name in sorted(needed):
        yield regular_file(f"lib/modules/nfs/{name}.ko", path_of[name].read_bytes())


def _module_entries(tree: Path) -> Iterator[CpioEntry]:
    """Yield the modules and a `modules.dep`, which lets busybox's modprobe load them all in one process."""
    release, path_of, built_in = _find_modules(tree)
    depends: dict[str, tuple[str, ...]] = {}
    for name in (*MODULES_FIRST, *MODULES_LAYERS, *MODULES_LATER, *MODULES_SHARES):
        _collect_module(name, path_of, built_in, depends)
    lines = []
    for name, needs in depends.items():
        yield regular_file(f"lib/modules/{release.name}/{name}.ko", path_of[name].read_bytes())
        # modprobe needs all transitive dependencies, nearest first.
        lines.append(f"{name}.ko:{''.join(f' {need}.ko' for need in reversed(_all_needs(needs, depends)))}\n")
    yield regular_file(f"lib/modules/{release.name}/modules.dep", "".join(lines).encode())
    lists = {"first": MODULES_FIRST, "layers": MODULES_LAYERS, "later": MODULES_LATER, "shares": MODULES_SHARES}
    for file, wanted in lists.items():
        yield regular_file(f"lib/modules/{file}", (" ".join(name for name in wanted if name in depends) + "\n").encode())


def _collect_module(name: str, path_of: dict[str, Path], built_in: set[str], depends: dict[str, tuple[str, ...]]) -> None:
    """Add a module after its dependencies, unless it is built into the kernel."""
    if name in depends or name in built_in:
        return
    if name not in path_of:
        raise HostError(f"the kernel package has no uncompressed module {name}, which guests need", hint=_CACHE_HINT)
    needs = tuple(n for n in module_depends(path_of[name].read_bytes()) if n not in built_in)
    for need in needs:
        _collect_module(need, path_of, built_in, depends)
    depends[name] = needs


def _all_needs(needs: Iterable[str], depends: dict[str, tuple[str, ...]]) -> list[str]:
    ordered: list[str] = []
    for need in needs:
        for each in (*_all_needs(depends[need], depends), need):
            if each not in ordered:
                ordered.append(each)
    return ordered


def module_depends(module: bytes) -> tuple[str, ...]:
    """Return a kernel module's dependencies, from `depends=` in its .modinfo section."""
    match = re.search(rb"(?:^|\0)depends=([A-Za-z0-9_,-]*)\0", module)
    return tuple(n.replace("-", "_") for n in match[1].decode().split(",") if n) if match else ()


# ---- files and processes


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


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


def _only(paths: Iterable[Path]) -> Path | None:
    return next(iter(sorted(paths)), None)
