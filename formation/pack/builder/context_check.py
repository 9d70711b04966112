"""Validates a Formfile and its context without building or contacting a node. Only the files found here are uploaded."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from formation.core.errors import UsageError
from formation.core.files.ignore import DOCKER_IGNORE_FILE
from formation.pack.builder.context import ContextEntry, ContextTree, read_small_file
from formation.pack.builder.plan import check_copy_size
from formation.pack.formfile.lexer import FormfileError, Place
from formation.pack.formfile.model import Copy, Formfile
from formation.pack.formfile.parser import FORMFILE_SIZE_MAX_BYTES, check_formfile, decode_formfile


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedBuild:
    """The files that a build would use, or its errors."""

    formfile: Formfile | None
    """None if there are errors."""
    mistakes: tuple[FormfileError, ...]
    entries: tuple[ContextEntry, ...] = ()
    """The entries that COPY and FROM use, sorted by path, without their parent directories."""
    skipped: tuple[str, ...] = ()
    """The devices, pipes and sockets in copied directories."""
    uses_dockerignore: bool = False

    @property
    def size_bytes(self) -> int:
        """The total size of the files."""
        return sum(entry.size_bytes for entry in self.entries)


def check_build(directory: Path, *, formfile_path: Path) -> CheckedBuild:
    """Validate a Formfile and check that the files it uses exist in the context `folder`.

    Raises:
      UsageError: the Formfile is missing or the directory is unreadable.
    """
    path = str(formfile_path)
    try:
        text = decode_formfile(read_small_file(formfile_path, size_max_bytes=FORMFILE_SIZE_MAX_BYTES), path=path)
    except FormfileError as exc:
        return CheckedBuild(formfile=None, mistakes=(exc,))
    formfile, mistakes = check_formfile(text, path=path)
    if formfile is None:
        return CheckedBuild(formfile=None, mistakes=mistakes)
    sources = _sources(formfile)
    if not sources:
        return CheckedBuild(formfile=formfile, mistakes=())
    tree = ContextTree(directory, formfile_path=formfile_path, is_uploaded=False)
    entries = tree.select(source for source, _ in sources)
    errors = [error for source, place in sources if (error := _missing(source, place, tree)) is not None]
    errors = errors or _too_much(formfile, entries, tree)
    return CheckedBuild(
        formfile=None if errors else formfile,
        mistakes=tuple(errors),
        entries=tuple(entry for entry in entries if entry.kind != "other"),
        skipped=tuple(entry.path for entry in entries if entry.kind == "other"),
        uses_dockerignore=tree.ignore_file == DOCKER_IGNORE_FILE,
    )


def _sources(formfile: Formfile) -> list[tuple[str, Place]]:
    """Return the context paths that the Formfile uses, with their positions."""
    copied = [(step.source, step.place) for step in formfile.steps if isinstance(step, Copy)]
    base = formfile.base_reference
    return [(base.name, formfile.base_place), *copied] if base.kind == "layout" else copied


def _too_much(formfile: Formfile, entries: Sequence[ContextEntry], tree: ContextTree) -> list[FormfileError]:
    """Report oversized COPY steps, which the node would otherwise reject only after the upload."""
    sizes = [(entry.path, entry.size_bytes) for entry in entries]
    errors = []
    for copy in (step for step in formfile.steps if isinstance(step, Copy)):
        try:
            check_copy_size(msgspec.structs.replace(copy, source=tree.follow(copy.source)[0]), sizes)
        except FormfileError as error:
            errors.append(error)
    return errors


def _missing(source: str, place: Place, tree: ContextTree) -> FormfileError | None:
    path, links = tree.follow(source)
    entry = tree.entry_at(path)
    expected = f"expected {source[:80]!r} in the build context, found"
    if entry is not None and entry.kind in ("file", "directory"):
        return None
    if entry is not None:
        found = "a loop of links" if entry.kind == "link" else "a device, pipe or socket"
        return place.error(f"{expected} {found}", hint="copy a file or a directory")
    if links:
        return place.error(
            f"{expected} a link to {path[:80]!r}, which is not there",
            hint=f"a link cannot leave the build directory; put its target there, and check {tree.ignore_file}",
        )
    hint = f"paths are relative to the build directory; check that {tree.ignore_file} does not exclude this one"
    # The suggestion needs the whole context, which may be too large or unreadable.
    with suppress(UsageError):
        close = difflib.get_close_matches(source, [entry.path for entry in tree.select(["."])], n=1, cutoff=0.75)
        hint = f"did you mean {close[0]}?" if close else hint
    return place.error(f"{expected} none", hint=hint)
