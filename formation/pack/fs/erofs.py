"""Converts between trees and layers.

A *tree* is a directory with owners, modes, links, extended attributes and overlayfs deletion markers (character devices 0,0 and
`trusted.overlay.opaque`). A *layer* is an EROFS image that guests mount directly.

The same tree gives the same layer, given the same versions of erofs-utils and liblz4. Layers from peers are untrusted, so all
names and the total size are checked before extraction. Outside the build sandbox, a tree's files belong to the node's user, and
their owners are written into the layer afterwards.
"""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from formation.core.errors import DecodeError, HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.packages import install_hint
from formation.core.units import GIB, MIB, format_size
from formation.pack.fs.erofs_metadata import FileMetadata, date_files, write_metadata
from formation.pack.fs.erofs_reader import ErofsEntry, read_erofs
from formation.pack.host_tools import run_tool

# 300 MB take 5 s, and much longer on a busy host with a slow disk.
MAKE_TIMEOUT_S = 1800.0
# A layer is at most 4 GiB. One that extracts to more than this is a decompression bomb.
TREE_SIZE_MAX_BYTES = 32 * GIB
# mkfs.erofs 1.5 packs incompressible data at 2 MB/s with lz4hc and at 35 MB/s with lz4, whose layers are a tenth larger.
HIGH_COMPRESSION_SIZE_MAX_BYTES = 512 * MIB
# An arbitrary fixed UUID, for reproducible output. Nothing looks up layers by UUID.
_UUID = "f0f0f0f0-0000-4000-8000-000000000001"
# Marks a layer whose times come from `date_files`.
_UUID_DATED, _UUID_OFFSET = "f0f0f0f0-0000-4000-8000-000000000002", 1024 + 48
# The incompatible features (fs/erofs/erofs_fs.h) that the guest's Linux 6.1 mounts, and where the superblock lists them.
_FEATURES_KNOWN, _FEATURES_OFFSET = 0x3F, 1024 + 80
_BLOCK_BITS, _BLOCK_BITS_OFFSET = 12, 1024 + 12
_HELP_TIMEOUT_S = 60


def make_erofs(tree: Path, target: Path, *, metadata: Mapping[str, FileMetadata] | None = None, is_dated: bool = False) -> None:
    """Write a tree as a new layer file. Blocks, and raises HostError if mkfs.erofs is missing or fails.

    Args:
      metadata: owners and modes by relative path, to use instead of the tree's. Files without an entry belong to root.
      is_dated: see `date_files`. `extract_erofs` returns the tree as it was, with all times 0.
    """
    options = [] if metadata is None and os.geteuid() == 0 else ["--all-root"]
    if is_dated or (metadata and any(each.needs_extended_inode for each in metadata.values())):
        options.append("-Eforce-inode-extended")
    options += _block_size_options()
    uuid = _UUID_DATED if is_dated else _UUID
    command = ["mkfs.erofs", "--quiet", "-T0", "-U", uuid, f"-z{compressor_for(tree)}", *options, str(target), str(tree)]
    try:
        run_tool(command, timeout_s=MAKE_TIMEOUT_S, hint=_hint())
        _check_features(target)
        if metadata is not None:
            write_metadata(target, metadata)
        if is_dated:
            date_files(target)
    except HostError:
        target.unlink(missing_ok=True)
        raise


def _block_size_options() -> list[str]:
    """Guests have 4 KiB pages. mkfs.erofs may default to the host's page size, and old versions lack -b."""
    if os.sysconf("SC_PAGESIZE") == 1 << _BLOCK_BITS:
        return []
    try:
        # Version 1.5 prints its usage as an error.
        usage = subprocess.run(["mkfs.erofs", "--help"], capture_output=True, timeout=_HELP_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return []  # The real run reports it.
    return [f"-b{1 << _BLOCK_BITS}"] if b" -b#" in usage.stdout + usage.stderr else []


def _hint() -> str:
    return "check that the disk is not full" if shutil.which("mkfs.erofs") else install_hint("mkfs.erofs")


def _check_features(layer: Path) -> None:
    """Reject a layer that guests could not mount, in case a later erofs-utils changes its defaults."""
    with layer.open("rb") as file:
        unknown = int.from_bytes(os.pread(file.fileno(), 4, _FEATURES_OFFSET), "little") & ~_FEATURES_KNOWN
        block_bits = int.from_bytes(os.pread(file.fileno(), 1, _BLOCK_BITS_OFFSET), "little")
    if unknown:
        raise HostError(
            f"mkfs.erofs used features ({unknown:#x}) that the guest's kernel cannot mount",
            hint="build on a node with erofs-utils 1.5 to 1.8",
        )
    if block_bits != _BLOCK_BITS:
        raise HostError(
            f"mkfs.erofs wrote blocks of {format_size(1 << block_bits)}, which the guest's kernel cannot mount",
            hint="install Debian's erofs-utils, or version 1.7 or later",
        )


def compressor_for(tree: Path) -> str:
    """The compressor for a tree. It depends only on the sizes of the files, so the same tree gives the same layer."""
    size_bytes = 0
    for directory, _, names in os.walk(tree):
        size_bytes += sum(os.lstat(os.path.join(directory, name)).st_size for name in names)
        if size_bytes > HIGH_COMPRESSION_SIZE_MAX_BYTES:
            return "lz4"
    return "lz4hc"


def extract_erofs(image: Path, tree: Path) -> None:
    """Extract a layer into a new directory. Blocks.

    Raises:
      DecodeError: the layer is invalid or unsafe.
      HostError: erofs-utils is missing or the write failed. The directory is removed.
    """
    entries = extract_content(image, tree)
    try:
        _complete(tree, entries)
        # A build step must see the same times whether its lower layers were just made or are unpacked again.
        for entry in entries if _is_dated(image) else ():
            os.utime(tree / entry.path, ns=(0, 0), follow_symlinks=False)
    except OSError as exc:
        shutil.rmtree(tree, ignore_errors=True)
        raise HostError(f"cannot unpack {image.name}: {exc.strerror}", hint="check that the disk is not full") from exc


def extract_content(image: Path, tree: Path) -> tuple[ErofsEntry, ...]:
    """Like `extract_erofs`, but only the returned entries have the hard links, attributes and exact modes."""
    with host_errors(f"cannot unpack {image.name} to {tree}", hint="check that the disk is not full"):
        entries = read_erofs(image)
        _check_size(entries, tree.parent)
        tree.mkdir()
    try:
        run_tool(["fsck.erofs", f"--extract={tree}", str(image)], timeout_s=MAKE_TIMEOUT_S, hint=_hint())
    except HostError:
        shutil.rmtree(tree, ignore_errors=True)
        raise
    return entries


def _is_dated(layer: Path) -> bool:
    with layer.open("rb") as file:
        return os.pread(file.fileno(), 16, _UUID_OFFSET).hex() == _UUID_DATED.replace("-", "")


def _check_size(entries: Iterable[ErofsEntry], place: Path) -> None:
    # Count every hard link: fsck.erofs writes a copy for each, and `_complete` links them only afterwards.
    size_bytes = sum(entry.size_bytes for entry in entries if stat.S_ISREG(entry.mode))
    if size_bytes > TREE_SIZE_MAX_BYTES:
        raise DecodeError(f"erofs: unpacks to {format_size(size_bytes)}, the limit is {format_size(TREE_SIZE_MAX_BYTES)}")
    free_bytes = shutil.disk_usage(place).free
    if size_bytes > free_bytes:
        raise HostError(
            f"not enough disk space: a layer unpacks to {format_size(size_bytes)}, but {place} has "
            f"{format_size(free_bytes)} free",
            hint="free some disk space",
        )


def _complete(tree: Path, entries: Iterable[ErofsEntry]) -> None:
    """Restore what fsck.erofs omits: hard links, extended attributes, and the setuid and setgid bits that chown clears."""
    is_root = os.geteuid() == 0
    first_of: dict[int, Path] = {}
    for entry in entries:
        path = tree / entry.path
        if stat.S_ISREG(entry.mode) and (first := first_of.setdefault(entry.inode, path)) != path:
            path.unlink()
            os.link(first, path)
            continue
        for name, value in entry.attributes.items():
            if is_root or name.startswith("user."):
                os.setxattr(path, name, value, follow_symlinks=False)
        if is_root and entry.mode & (stat.S_ISUID | stat.S_ISGID) and not stat.S_ISLNK(entry.mode):
            path.chmod(stat.S_IMODE(entry.mode))
