"""The guest runtime (init script and agent), and the archive that gives the current one to an older image.

An image carries the runtime of the node that built it, so a node without a C compiler, or of an older version, can run it. When
an image's runtime is older than this node's, the node appends its own to the initramfs at boot. Later archives overwrite the
files of earlier ones, and the image and its digest stay as they are.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from importlib import resources
from pathlib import Path

import structlog

from formation.core.errors import DecodeError, HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.units import MIB
from formation.pack import guest
from formation.pack.base.agent_binary import AGENT_SOURCES, agent_key, compile_agent, find_compiler
from formation.pack.fs.cpio import CpioEntry, read_cpio, regular_file, write_cpio
from formation.pack.store.caches import cache_of

# Increment this when existing images should get a runtime change. Version 1 (Formation 0.1.0) has no version file.
RUNTIME_VERSION = 12
SCRIPTS = ("init", "mounts", "mounts.early", "net/lan/address")
# A base initramfs has 5 MiB. A much larger one was not made by Formation, and is not read into memory.
INITRAMFS_SIZE_MAX_BYTES = 64 * MIB
# Images share their base, so a node sees only a few.
_REMEMBERED_COUNT_MAX = 64
_AGENT_FILE, _VERSION_FILE = "formation/agent", "formation/runtime_version"

log = structlog.get_logger(__name__)


def guest_file(name: str) -> bytes:
    """The content of a file in `pack/guest`."""
    return resources.files(guest).joinpath(name).read_bytes()


def agent_sources() -> dict[str, bytes]:
    """The agent's source files, by name."""
    return {name: guest_file(name) for name in AGENT_SOURCES}


def runtime_entries(agent: bytes) -> Iterator[CpioEntry]:
    """The runtime's files in an initramfs."""
    yield regular_file("init", guest_file("init"), 0o755)
    yield regular_file("formation/mounts.early", guest_file("mounts.early"))
    yield regular_file("formation/mounts", guest_file("mounts"))
    yield regular_file("formation/lan-address", guest_file("net/lan/address"), 0o755)
    yield regular_file(_AGENT_FILE, agent, 0o755)
    yield regular_file(_VERSION_FILE, b"%d" % RUNTIME_VERSION)


def runtime_upgrade(
    initramfs: Path, cache_dir: Path, architecture: Architecture = NATIVE, *, mirror: Sequence[str] = ()
) -> tuple[Path, ...]:
    """The archives to append to an image's own; none if its runtime is current. Blocks.

    If this node cannot compile the agent, it logs a warning and the image runs with its own runtime.

    Args:
      initramfs: the image's base archive, in a file that is named by its digest.
      cache_dir: keeps the compiled runtime.
      architecture: the image's.
      mirror: the value of `node.debian_mirror`, for downloading a cross compiler.
    """
    try:
        return (_runtime_archive(cache_dir, architecture, mirror),) if _is_outdated(initramfs) else ()
    except (HostError, OSError) as exc:
        log.warning("image.runtime_not_upgraded", error=str(exc), hint="install musl-tools, or build the image again")
        return ()


@lru_cache(maxsize=_REMEMBERED_COUNT_MAX)
def _is_outdated(initramfs: Path) -> bool:
    if initramfs.stat().st_size > INITRAMFS_SIZE_MAX_BYTES:
        return False
    try:
        files = {entry.name: entry.data for entry in read_cpio(initramfs.read_bytes())}
    except DecodeError:
        return False
    return 0 < runtime_version(files) < RUNTIME_VERSION


def runtime_version(files: Mapping[str, bytes]) -> int:
    """Return the version of the runtime among an untrusted archive's files; 0 if there is none."""
    version = files.get(_VERSION_FILE, b"1")[:8]
    return int(version) if _AGENT_FILE in files and version.isdigit() else 0


def _runtime_archive(cache_dir: Path, architecture: Architecture, mirror: Sequence[str]) -> Path:
    sources, compiler = agent_sources(), find_compiler(architecture, cache_dir, mirror=mirror)
    key = hashlib.sha256(agent_key(sources, compiler) + write_cpio(runtime_entries(b""))).hexdigest()[:16]
    path = cache_of(cache_dir, architecture) / "runtime" / f"{key}.cpio"
    if not path.is_file():
        path.parent.mkdir(parents=True, exist_ok=True)
        # Several boots, and several nodes, may get here at once. Each makes the same bytes in a directory of its own.
        with tempfile.TemporaryDirectory(dir=path.parent, prefix="building-") as name:
            made = Path(name) / path.name
            replace_durably(made, write_cpio(runtime_entries(compile_agent(sources, Path(name), compiler))))
            made.chmod(0o644)
            made.replace(path)
    return path
