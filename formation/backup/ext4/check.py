"""Finds and repairs damage in an ext4 image, and replays its journal.

The functions that take a descriptor block, and raise `OSError`, or `HostError` if e2fsck cannot run.
Source of the offsets: Documentation/filesystems/ext4/super.rst in Linux.
"""

from __future__ import annotations

import os
import re
import struct
from dataclasses import dataclass

from formation.backup.ext4.paging import Fill
from formation.backup.ext4.tool import Poll, keep_running, run_tool
from formation.core.errors import HostError

SUPERBLOCK_OFFSET = SUPERBLOCK_SIZE_BYTES = 1024
# A boot waits for the check, which takes about a second at this size. Of a larger file system, e2fsck reads the group
# descriptors and the journal's header, and the rest only if those are damaged.
FULL_CHECK_INODE_COUNT_MAX = 100_000
# A repair from a backup superblock prints about 200 bytes for each 128 MiB.
REPORT_SIZE_MAX_BYTES = 32 * 1024 * 1024
_MAGIC, _STATE_ERRORS, _INCOMPAT_RECOVER, _INCOMPAT_64BIT, _RO_COMPAT_CHECKSUMS = 0xEF53, 2, 4, 0x80, 0x400
_RO_COMPAT_ORPHAN_PRESENT = 0x1_0000
_LOG_BLOCK_SIZE_MAX = 6
_CRC32C_POLYNOMIAL = 0x82F6_3B78
# The first backup superblock, as mke2fs places it in a disk of 1 GiB or more.
BACKUP_SUPERBLOCK, USUAL_BLOCK_SIZE_BYTES = 32768, 4096
_FROM_BACKUP = ("-b", str(BACKUP_SUPERBLOCK), "-B", str(USUAL_BLOCK_SIZE_BYTES))
_UNCORRECTED, _ABORTED = 4, 8
# A guest removes an empty lost+found, and Linux writes the totals only when it unmounts.
_HARMLESS = re.compile(
    rb"/lost\+found not found\.\s+Create\? no|Free (blocks|inodes) count wrong \(\d+, counted=\d+\)\.\s+Fix\? no|Optimize\? no"
)
# These rebuild what follows from other metadata. The other repairs clear, truncate or move files.
_LOSSLESS = re.compile(rb"(Fix|Create|Recreate|Optimize|Run journal anyway|Clear HTree index)\? yes")
# Such a file had no name before the repair either. A directory does not count, because it may hold all of a service's data.
_NAMELESS = re.compile(rb"Unattached (inode \d+\s+Connect to /lost\+found|zero-length inode \d+\.\s+Clear)\? yes")
# The orphan file lists only deleted and truncated files.
_ORPHAN_FILE = re.compile(rb"(orphan file is clean|Orphan file \(inode \d+\) block \d+ is not clean)\.\s+Clear\? yes")
# The offsets and signatures of LUKS, XFS, LVM, swap and Btrfs.
_OTHER_FORMATS = ((0, b"LUKS\xba\xbe"), (0, b"XFSB"), (512, b"LABELONE"), (4086, b"SWAPSPACE2"), (0x1_0040, b"_BHRfS_M"))
_NEW_JOURNAL = re.compile(rb"^(Superblock has.*journal|Journal inode).*\s+Clear\? yes|Recreate journal\? yes", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Superblock:
    """The state of a file system."""

    size_bytes: int
    block_size_bytes: int
    used_inode_count: int
    has_errors: bool
    needs_replay: bool
    """It is mounted, or was not unmounted."""
    has_orphans: bool
    """It may have deleted files that were still open. Freezing it ends `needs_replay`, but not this."""

    @property
    def is_unclean(self) -> bool:
        """Whether a check would take what the next mount completes for damage."""
        return self.needs_replay or self.has_orphans


def parse_superblock(data: bytes) -> Superblock | None:
    """Parse a superblock; None if it is invalid."""
    if len(data) != SUPERBLOCK_SIZE_BYTES:
        return None
    inode_count, block_count, free_inode_count, log_block_size, magic, state = struct.unpack_from("<II8xI4xI28xHH", data)
    incompat, ro_compat = struct.unpack_from("<II", data, 0x60)
    (last_orphan,) = struct.unpack_from("<I", data, 0xE8)
    if magic != _MAGIC or log_block_size > _LOG_BLOCK_SIZE_MAX or (ro_compat & _RO_COMPAT_CHECKSUMS and _crc32c(data)):
        return None
    if incompat & _INCOMPAT_64BIT:
        block_count |= struct.unpack_from("<I", data, 0x150)[0] << 32
    return Superblock(
        size_bytes=block_count * 1024 << log_block_size,
        block_size_bytes=1024 << log_block_size,
        used_inode_count=inode_count - free_inode_count,
        has_errors=bool(state & _STATE_ERRORS),
        needs_replay=bool(incompat & _INCOMPAT_RECOVER),
        has_orphans=bool(last_orphan or ro_compat & _RO_COMPAT_ORPHAN_PRESENT),
    )


def read_superblock(fd: int) -> Superblock | None:
    """Read an image's superblock; None if it is invalid."""
    # A running guest's write can tear one read.
    reads = (parse_superblock(os.pread(fd, SUPERBLOCK_SIZE_BYTES, SUPERBLOCK_OFFSET)) for _ in range(2))
    return next(filter(None, reads), None)


def is_truncated(fd: int) -> bool:
    """Whether an image is shorter than its file system."""
    superblock = read_superblock(fd)
    return os.fstat(fd).st_size < (superblock.size_bytes if superblock else SUPERBLOCK_OFFSET + SUPERBLOCK_SIZE_BYTES)


def needs_replay(fd: int) -> bool:
    """Whether an image is whole, and has changes in its journal."""
    superblock = read_superblock(fd)
    return superblock is not None and superblock.needs_replay and not is_truncated(fd)


def replay_journal(fd: int, poll: Poll = keep_running, fill: Fill | None = None) -> bool:
    """Apply the journal of an image that no guest has mounted. Returns False if damage prevents that."""
    # Without the dry run, e2fsck would delete a journal that it cannot find or read.
    if needs_replay(fd) and not _reports_damage(*_e2fsck(fd, "-n", "-E", "journal_only", poll=poll, fill=fill)):
        _e2fsck(fd, "-p", "-E", "journal_only", poll=poll, fill=fill)
    return not needs_replay(fd)


def is_unclean(fd: int) -> bool:
    """Whether an image is whole, and `recover` would change it."""
    superblock = read_superblock(fd)
    return superblock is not None and superblock.is_unclean and not is_truncated(fd)


def recover(fd: int, poll: Poll = keep_running) -> bool:
    """Do what mounting and unmounting would, to an image that no guest has mounted. Returns False if damage prevents that."""
    if not replay_journal(fd, poll):
        return False
    if is_unclean(fd) and not _reports_damage(*_e2fsck(fd, "-n", "-E", "journal_only", poll=poll)):
        _e2fsck(fd, "-p", "-E", "journal_only", poll=poll)
        # Version 1.47.0 empties an orphan file only in a full check.
        if is_unclean(fd) and not find_superblock_damage(fd):
            _e2fsck(fd, "-fp", poll=poll)
    return not is_unclean(fd)


def find_superblock_damage(fd: int) -> str:
    """Describe the damage that an image's size and first blocks show; empty if there is none."""
    if is_truncated(fd):
        return "its file is truncated"
    if (superblock := read_superblock(fd)) is None:
        is_reformatted = any(os.pread(fd, len(signature), offset) == signature for offset, signature in _OTHER_FORMATS)
        return "" if is_reformatted else "its superblock is invalid"
    return "its guest found file system errors" if superblock.has_errors else ""


def find_damage(fd: int, poll: Poll = keep_running, *, is_thorough: bool = False) -> str:
    """Describe an image's damage; empty if none was found. Until `recover` has run, only the superblock is checked."""
    if (damage := find_superblock_damage(fd)) or (superblock := read_superblock(fd)) is None or superblock.is_unclean:
        return damage
    is_full = is_thorough or superblock.used_inode_count <= FULL_CHECK_INODE_COUNT_MAX
    status, report = _e2fsck(fd, "-fn" if is_full else "-n", poll=poll)
    return "e2fsck found errors" if _reports_damage(status, report) else ""


def repair(fd: int, poll: Poll = keep_running) -> bool:
    """Repair a copy of a damaged image. Returns whether it is now intact, with every file in its place."""
    superblock = read_superblock(fd)
    status, report = _e2fsck(fd, "-fy", *(() if superblock else _FROM_BACKUP), poll=poll)
    report = _ORPHAN_FILE.sub(b"", _NAMELESS.sub(b"", report))
    if superblock is not None and not superblock.needs_replay:
        report = _NEW_JOURNAL.sub(b"", report)
    return status < _UNCORRECTED and b"? yes" not in _LOSSLESS.sub(b"", report) and not find_damage(fd, poll, is_thorough=True)


def rebuild(fd: int, poll: Poll = keep_running) -> bool:
    """Complete the removal of cleared inodes, and turn the free blocks into holes. Returns whether the image is intact."""
    _e2fsck(fd, "-fy", poll=poll)
    # e2fsck discards nothing in a run that makes a change.
    return _e2fsck(fd, "-fy", "-E", "discard", poll=poll)[0] == 0


def _reports_damage(status: int, report: bytes) -> bool:
    return status >= _ABORTED or (status > 0 and b"? no" in _HARMLESS.sub(b"", report)) or b"trying backup blocks" in report


def _e2fsck(fd: int, mode: str, *options: str, poll: Poll, fill: Fill | None = None) -> tuple[int, bytes]:
    report = bytearray()
    with run_tool(("e2fsck", mode, *options), fd, may_write="n" not in mode, poll=poll, fill=fill) as tool:
        for chunk in tool.output():
            report += chunk
            if len(report) > REPORT_SIZE_MAX_BYTES:
                return _ABORTED, b""
    if b"Get a newer version of e2fsck" in tool.errors + report:
        raise HostError("this e2fsck is older than the file system", hint="upgrade e2fsprogs")
    assert tool.status is not None
    return tool.status, bytes(report)


def _crc32c(data: bytes) -> int:
    """Return 0 for data that ends with its own checksum."""
    crc = 0xFFFF_FFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ _CRC32C_POLYNOMIAL * (crc & 1)
    return crc
