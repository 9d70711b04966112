"""Packs the files and directories that a release copies into a guest.

Files travel with the VM's secrets as far as they fit, because configuration often has passwords. The rest goes into a layer of
the service's image, which other nodes can read. Files that look like secrets get the private space first.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from formation.api.images import FoundImage
from formation.client.images.names import unique_name
from formation.client.images.operations import build_formfile
from formation.client.images.session import ImageSession, OnLine
from formation.compose.definition import CopiedPath
from formation.core.errors import ConflictError, UsageError
from formation.core.files.user_file import open_user_file
from formation.core.model.workload import copied as archive
from formation.core.model.workload.copied_layer import layer_digest, layer_formfile
from formation.core.model.workload.guest import CopiedMount
from formation.core.model.workload.kernel_modules import MODULES_VARIABLE, module_variables
from formation.core.model.workload.private import FILES_SIZE_MAX_BYTES, PrivateFile
from formation.core.units import GIB, KIB, MIB, format_size

# Every release reads all of it, and the guest unpacks it before the service starts. Larger data belongs in a volume.
SIZE_MAX_BYTES = 2 * GIB
ENTRY_COUNT_MAX = 100_000
NAME_SIZE_MAX_BYTES = 2048
# Secrets stay in the memory of the guest and of the nodes that keep them.
PRIVATE_SIZE_MAX_BYTES = 512 * KIB

_SECRET_NAME = re.compile(
    rb"(^|/)(\.env[^/]*|\.htpasswd|\.netrc|id_[^/.]+|[^/]*\.(env|key|pem|p12|pfx)|\.git/config)$|(^|/)secrets?[/.]"
)
_TOO_LARGE_HINT = "mount only what the service needs, or use a named volume and fill it with formation vm cp"


@dataclass(frozen=True, slots=True)
class _Entry:
    source: Path
    name: bytes
    mode: int
    size_bytes: int
    target: bytes = b""

    @property
    def head(self) -> bytes:
        return archive.encode_record(self.name, mode=self.mode, size_bytes=self.size_bytes)


@dataclass(frozen=True, slots=True)
class _Tree:
    copied: CopiedPath
    mode: int
    entries: tuple[_Entry, ...]
    is_file: bool = False

    def header(self, digest: bytes) -> bytes:
        return archive.encode_header(is_file=self.is_file, mode=self.mode, digest=digest)


@dataclass(frozen=True, slots=True)
class _Group:
    """Entries of one tree that become private together or not at all."""

    tree_index: int
    entries: tuple[_Entry, ...]


@dataclass(frozen=True, slots=True)
class _Part:
    """The entries of a tree that share an archive."""

    tree: _Tree
    entries: tuple[_Entry, ...]
    digest: bytes

    @property
    def disk_size_bytes(self) -> int:
        """The space that the entries need in the guest, with one more block for each."""
        return _content_size_bytes(self.entries) + len(self.entries) * 4 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedCopies:
    """The copied paths of one service, ready for a release."""

    digest: str = ""
    """The digest of all content. It is not salted, so it must not be published."""
    size_bytes: int = 0
    private_files: tuple[PrivateFile, ...] = ()
    mounts: tuple[CopiedMount, ...] = ()
    layer_digest: str = ""
    """The digest of the content that goes into the image; empty if there is none."""
    layer_digest_without_modules: str = ""
    """What that would be without `needs_modules`."""
    layer_size_bytes: int = 0
    """The space that this content needs on the guest's disks."""
    module_variables: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    """What a plan should tell the user."""
    layer_parts: tuple[_Part, ...] = field(default=(), repr=False)

    @property
    def needs_nfs(self) -> bool:
        """Whether the service's image gets kernel modules, which always include those for shared volumes."""
        return bool(self.module_variables)

    @property
    def needs_layer(self) -> bool:
        """Whether the service's image must go through `add_layer`."""
        return bool(self.layer_parts or self.module_variables)


def prepare_copied(
    paths: Sequence[CopiedPath], *, used_bytes: int = 0, needs_nfs: bool = False, needs_modules: bool = False
) -> PreparedCopies:
    """Read a service's copied paths. Needs no node.

    Args:
      used_bytes: the size of the service's other private files.
      needs_nfs: the service mounts a shared volume, so its image needs the kernel modules for that.
      needs_modules: it needs all optional modules.

    Raises:
      UsageError: a source is missing, unreadable or too large, or is or contains a socket, pipe or device.
    """
    variables = module_variables(needs_nfs=needs_nfs, needs_modules=needs_modules)
    if not paths and not variables:
        return PreparedCopies()
    trees = _scan(paths)
    budget_bytes = min(PRIVATE_SIZE_MAX_BYTES, FILES_SIZE_MAX_BYTES - used_bytes) - len(trees) * archive.HEADER_SIZE_BYTES
    files: list[PrivateFile] = []
    parts: list[_Part] = []
    notes: list[str] = []
    for tree, private in zip(trees, _choose_private(trees, budget_bytes), strict=True):
        public = tuple(entry for entry in tree.entries if entry not in private)
        if public:
            parts.append(_Part(tree, public, _digest(tree, _records(public))))
        if private or not public:
            records = b"".join(_records(entry for entry in tree.entries if entry in private))
            content = tree.header(_digest(tree, [records])) + records
            files.append(PrivateFile(path=archive.archive_path(tree.copied.path), content=content, mode=0o400, uid=0, gid=0))
        notes += _notes(tree, public)
    archives = b"".join(archive.archive_name(part.tree.copied.path).encode() + part.digest for part in parts)
    layer = layer_digest(archives, variables)
    plain = layer_digest(archives, module_variables(needs_nfs=needs_nfs, needs_modules=False))
    whole = hashlib.sha256(bytes.fromhex(layer.removeprefix("sha256:")))
    for file in files:
        whole.update(file.path.encode() + file.content)
    mounts = tuple(CopiedMount(path=each.path, is_read_only=each.is_read_only, volume=each.volume) for each in paths)
    return PreparedCopies(
        digest=f"sha256:{whole.hexdigest()}",
        size_bytes=sum(_content_size_bytes(tree.entries) for tree in trees),
        private_files=tuple(files),
        mounts=mounts,
        layer_digest=layer if parts or variables else "",
        layer_digest_without_modules=plain if parts or needs_nfs else "",
        module_variables=variables,
        layer_size_bytes=sum(part.disk_size_bytes for part in parts),
        notes=tuple(notes),
        layer_parts=tuple(parts),
    )


def write_archives(prepared: PreparedCopies, directory: Path) -> None:
    """Write the archives that go into the image. Raises ConflictError if a source has changed since it was prepared."""
    for part in prepared.layer_parts:
        with (directory / archive.archive_name(part.tree.copied.path)).open("wb") as file:
            file.write(part.tree.header(part.digest))
            if _digest(part.tree, _written_to(file, _records(part.entries))) != part.digest:
                raise _changed(part.tree.copied.source)


def add_layer(images: ImageSession, image: FoundImage, prepared: PreparedCopies, *, on_line: OnLine) -> FoundImage:
    """Build an image that adds the large files and the kernel modules to another, and return its record."""
    name = unique_name(image["name"], "files")
    with tempfile.TemporaryDirectory(prefix="formation-copied-") as scratch:
        directory = Path(scratch)
        (directory / "archives").mkdir()
        write_archives(prepared, directory / "archives")
        text = layer_formfile(
            name, base=image["digest"], has_archives=bool(prepared.layer_parts), module_variables=prepared.module_variables
        )
        (directory / "Formfile").write_text(text, encoding="utf-8")
        return build_formfile(images, directory, name=name, on_line=on_line)


def has_modules(image: FoundImage) -> bool:
    """Whether a described image has all optional kernel modules."""
    return "config" in image and any(variable["key"] == MODULES_VARIABLE for variable in image["config"]["env"])


def _scan(paths: Sequence[CopiedPath]) -> list[_Tree]:
    trees = []
    count = size_bytes = 0
    for copied in paths:
        entries = []
        try:
            if copied.may_be_absent and not copied.source.exists():
                trees.append(_Tree(copied, 0o755, ()))
                continue
            status = copied.source.stat()
            is_file = not stat.S_ISDIR(status.st_mode)
            found = [_entry(copied.source, archive.SINGLE_FILE, status)] if is_file else _walk(copied)
            for entry in found:
                count += 1
                size_bytes += entry.size_bytes
                if count > ENTRY_COUNT_MAX or size_bytes > SIZE_MAX_BYTES:
                    limit = f"{ENTRY_COUNT_MAX} files" if count > ENTRY_COUNT_MAX else format_size(SIZE_MAX_BYTES)
                    raise UsageError(f"cannot copy {copied.source}: a service can copy at most {limit}", hint=_TOO_LARGE_HINT)
                entries.append(entry)
        except OSError as exc:
            hint = "check its owner and mode; the files of a container often belong to root"
            raise UsageError(f"cannot copy {exc.filename or copied.source}: {exc.strerror}", hint=hint) from exc
        mode = 0o755 if is_file else status.st_mode & 0o1777 | 0o700
        trees.append(_Tree(copied, mode, tuple(sorted(entries, key=lambda entry: entry.name)), is_file))
    return trees


def _walk(copied: CopiedPath) -> Iterator[_Entry]:
    pending = [(copied.source, b"")]
    while pending:
        directory, prefix = pending.pop()
        with os.scandir(directory) as listing:
            for item in listing:
                entry = _entry(Path(item.path), prefix + os.fsencode(item.name), item.stat(follow_symlinks=False))
                if stat.S_ISDIR(entry.mode) and os.fsdecode(entry.name) not in copied.excluded:
                    pending.append((entry.source, entry.name + b"/"))
                yield entry


def _entry(source: Path, name: bytes, status: os.stat_result) -> _Entry:
    """Describe a file. Its owner in the guest can always read it, and a link is never followed."""
    kind, permissions = stat.S_IFMT(status.st_mode), status.st_mode & 0o1777
    if len(name) > NAME_SIZE_MAX_BYTES:
        raise UsageError(f"cannot copy {source}: its path is longer than {NAME_SIZE_MAX_BYTES} bytes", hint="rename it")
    if kind == stat.S_IFLNK:
        target = os.readlink(os.fsencode(source))
        return _Entry(source, name, kind | 0o777, len(target), target)
    if kind == stat.S_IFDIR:
        return _Entry(source, name, kind | permissions | 0o700, 0)
    if kind == stat.S_IFREG:
        return _Entry(source, name, kind | permissions | 0o400, status.st_size)
    what = {stat.S_IFSOCK: "a socket", stat.S_IFIFO: "a named pipe"}.get(kind, "a device")
    raise UsageError(f"cannot copy {source}: it is {what}", hint="stop the program that uses it and remove it, or mount less")


def _choose_private(trees: Sequence[_Tree], budget_bytes: int) -> list[set[_Entry]]:
    """Fill the budget, smallest first: files named like secrets, then whole paths, then files that others may not read."""
    chosen: list[set[_Entry]] = [set() for _ in trees]
    for groups in _private_candidates(trees):
        # Entries that an earlier round has chosen cost nothing.
        sizes = [_archived_size_bytes(group.entries, without=chosen[group.tree_index]) for group in groups]
        for size_bytes, group in sorted(zip(sizes, groups, strict=True), key=lambda pair: pair[0]):
            if size_bytes <= budget_bytes:
                budget_bytes -= size_bytes
                chosen[group.tree_index].update(group.entries)
    return chosen


def _private_candidates(trees: Sequence[_Tree]) -> list[list[_Group]]:
    """Return the groups that compete for the private space, in rounds of falling priority."""
    secrets, whole_paths, restricted = [], [], []
    for index, tree in enumerate(trees):
        whole_paths.append(_Group(index, tree.entries))
        for entry in tree.entries:
            if not stat.S_ISREG(entry.mode):
                continue
            if _is_named_like_secret(tree, entry):
                secrets.append(_Group(index, (entry,)))
            if not entry.mode & stat.S_IROTH:
                restricted.append(_Group(index, (entry,)))
    return [secrets, whole_paths, restricted]


def _archived_size_bytes(entries: Iterable[_Entry], *, without: Collection[_Entry]) -> int:
    return sum(len(entry.head) + entry.size_bytes for entry in entries if entry not in without)


def _is_named_like_secret(tree: _Tree, entry: _Entry) -> bool:
    path = os.fsencode(tree.copied.source.name)
    if not tree.is_file:
        path += b"/" + entry.name
    return bool(_SECRET_NAME.search(path))


def _records(entries: Iterable[_Entry]) -> Iterator[bytes]:
    for entry in entries:
        yield entry.head + entry.target
        if stat.S_ISREG(entry.mode):
            left_bytes = entry.size_bytes
            with open_user_file(entry.source, hint="check the file") as file:
                while left_bytes and (piece := file.read(min(left_bytes, MIB))):
                    left_bytes -= len(piece)
                    yield piece
                if left_bytes or file.read(1):
                    raise _changed(entry.source)


def _written_to(file: BinaryIO, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Write each piece to a file, and pass it on."""
    for piece in pieces:
        file.write(piece)
        yield piece


def _content_size_bytes(entries: Iterable[_Entry]) -> int:
    return sum(entry.size_bytes for entry in entries)


def _digest(tree: _Tree, records: Iterable[bytes]) -> bytes:
    digest = hashlib.sha256(tree.header(b""))
    for piece in records:
        digest.update(piece)
    return digest.digest()


def _changed(source: Path) -> ConflictError:
    return ConflictError(f"{source} changed while it was copied", hint="stop the program that writes to it, and try again")


def _notes(tree: _Tree, public: Sequence[_Entry]) -> Iterator[str]:
    copied = tree.copied
    if public:
        size = format_size(_content_size_bytes(public))
        yield f"{copied.path}: {size} go into the image, which other nodes can read"
    public_files = [entry for entry in public if stat.S_ISREG(entry.mode)]
    if exposed := [entry for entry in public_files if _is_named_like_secret(tree, entry)]:
        yield f"{copied.path}: {exposed[0].source} may be a secret, but does not fit among the private files"
    # For a single file, the Compose check has warned already.
    if not (copied.is_read_only or copied.volume or tree.is_file):
        yield f"{copied.path}: what the service writes there lasts until the next release"
    elif copied.volume:
        yield f"{copied.path}: a volume keeps what the service writes; unlike `data`, it takes no edits after a change"
    for entry in tree.entries:
        if entry.target and _leads_outside(entry):
            yield f"{copied.path}: the link {entry.source} leads outside, and its target is not copied"
            break


def _leads_outside(link: _Entry) -> bool:
    return os.path.normpath(os.path.join(os.path.dirname(link.name), link.target)).split(b"/")[0] in (b"", b"..")
