"""Extracts untrusted tar archives without writing outside the target directory.

The standard library's `data` filter (PEP 706) is missing from Debian 12's Python and has been bypassed with crafted links
(CVE-2025-4517). These rules need only names and `lstat`:

1. Names may not be absolute or contain `..`, and nothing is written through or over a symbolic link.
2. A symbolic link's target may have `..` only at its start, and may not leave the directory. A chain of such links cannot leave
it either.
3. A hard link must name a regular file extracted earlier. A symbolic link would resolve differently from another location.
4. Owners, devices and special mode bits are not restored.

With `keeps_links`, rule 2 is dropped. A link replaces a link of its own name, and any member replaces a link that came from an
archive. Rule 1 still keeps every write inside.
"""

from __future__ import annotations

import os
import shutil
import tarfile
from pathlib import Path, PurePosixPath

from formation.core.errors import UsageError

# Marks the links that came from an archive. A link can carry no extended attribute.
_LINK_TIME_NS = 0


def is_unpacked_link(path: Path) -> bool:
    """Whether the path is a symbolic link that an `Unpacker` created, so that an untrusted party chose its target."""
    return path.is_symlink() and path.lstat().st_mtime_ns == _LINK_TIME_NS


def make_untrusted_link(path: Path, target: str) -> None:
    """Create a symbolic link that `is_unpacked_link` recognises."""
    path.symlink_to(target)
    os.utime(path, ns=(_LINK_TIME_NS, _LINK_TIME_NS), follow_symlinks=False)


class Unpacker:
    """Extracts tar members into an existing directory.

    Args:
      what: the archive's name in error messages.
      keeps_modes: restore permissions and times. Otherwise files get 0644, or 0755 if executable.
      keeps_links: create symbolic links whatever their target. Only for a directory that is not read afterwards.
    """

    def __init__(self, directory: Path, *, what: str, keeps_modes: bool = False, keeps_links: bool = False) -> None:
        self._directory = directory
        self._what = what
        self._keeps_modes = keeps_modes
        self._keeps_links = keeps_links

    def write(self, archive: tarfile.TarFile, member: tarfile.TarInfo) -> None:
        """Extract one member.

        Raises:
          UsageError: the member is unsafe.
          tarfile.ReadError: the archive is truncated.
          OSError: the write failed, or the member conflicts with an earlier one.
        """
        parts = self._inner_parts(member.name, member.name)
        self._check_no_link(member.name, parts[:-1] if self._keeps_links else parts)
        place = self._directory.joinpath(*parts)
        if parts and place.is_symlink():
            if not member.issym() and not is_unpacked_link(place):
                why = f"{self._what}: {member.name[:200]!r} would replace the symbolic link {place}"
                raise UsageError(why, hint="name the link's target instead, or remove the link")
            place.unlink()
        if member.isdir():
            place.mkdir(parents=True, exist_ok=True)
            return
        if not parts:
            raise self.refusal(member.name, "it has no name")
        place.parent.mkdir(parents=True, exist_ok=True)
        if member.issym():
            if not self._keeps_links:
                self._check_symlink(member, parts)
            place.unlink(missing_ok=True)
            make_untrusted_link(place, member.linkname)
        elif member.islnk():
            linked = self._inner_parts(member.name, member.linkname)
            self._check_no_link(member.name, linked)
            if not self._directory.joinpath(*linked).is_file():
                raise self.refusal(member.name, f"it links to {member.linkname[:200]!r}, which is not an earlier regular file")
            if linked != parts:
                place.unlink(missing_ok=True)
                place.hardlink_to(self._directory.joinpath(*linked))
        elif member.isfile():
            self._write_file(archive, member, place)
        else:
            raise self.refusal(member.name, "it is a special file")

    def _write_file(self, archive: tarfile.TarFile, member: tarfile.TarInfo, place: Path) -> None:
        source = archive.extractfile(member)
        assert source is not None
        # Always create a new file. Overwriting in place would also change files hard-linked to it.
        place.unlink(missing_ok=True)
        with place.open("xb") as file:
            shutil.copyfileobj(source, file)
            if file.tell() != member.size:
                raise tarfile.ReadError(f"archive is truncated in {member.name[:200]!r}")
        if self._keeps_modes:
            place.chmod(member.mode & 0o777)
            os.utime(place, (member.mtime, member.mtime))
        else:
            place.chmod(0o755 if member.mode & 0o100 else 0o644)

    def _check_symlink(self, member: tarfile.TarInfo, parts: tuple[str, ...]) -> None:
        target = PurePosixPath(member.linkname)
        up_count = next((i for i, part in enumerate(target.parts) if part != ".."), len(target.parts))
        if not member.linkname or target.is_absolute() or ".." in target.parts[up_count:] or up_count >= len(parts):
            raise self.refusal(member.name, f"it links to {member.linkname[:200]!r}, which may be outside the directory")

    def _inner_parts(self, member_name: str, path_text: str) -> tuple[str, ...]:
        path = PurePosixPath(path_text)
        if path.is_absolute() or ".." in path.parts:
            raise self.refusal(member_name, f"{path_text[:200]!r} may be outside the directory")
        return path.parts

    def _check_no_link(self, member_name: str, parts: tuple[str, ...]) -> None:
        place = self._directory
        for part in parts:
            place /= part
            if place.is_symlink():
                raise self.refusal(member_name, f"{str(place.relative_to(self._directory))[:200]!r} is a link")

    def refusal(self, name: str, why: str) -> UsageError:
        """Return the error for a rejected member."""
        hint = "include only regular files, directories, and links that stay inside the archive"
        return UsageError(f"{self._what}: {name[:200]!r} is not allowed: {why}", hint=hint)
