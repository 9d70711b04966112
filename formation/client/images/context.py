"""Finds the files of a build context on this machine: the file to build, the ignore file, and what that leaves."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from formation.core.errors import NotFoundError, UsageError
from formation.core.files.ignore import DOCKER_IGNORE_FILE, IGNORE_FILE, IGNORE_SIZE_MAX_BYTES, IgnoreRules, parse_ignored
from formation.core.files.text_file import decode_text
from formation.core.files.user_file import read_user_bytes
from formation.core.units import MIB

if TYPE_CHECKING:
    from formation.compose.definition import Build

DOCKERFILE_NAMES = ("Dockerfile", "dockerfile", "Containerfile")
# Real ones have a few kilobytes.
_BUILD_FILE_SIZE_MAX_BYTES = 4 * MIB
_NAME_DIRECTIVE = re.compile(r"^[ \t]*NAME[ \t]", re.MULTILINE)
_FROM = re.compile(r"""^[ \t]*FROM[\s\\]+(?:--\S+[\s\\]+)*["']?(?:oci:)?([^\s"']+)""", re.IGNORECASE | re.MULTILINE)
_HERE_DOCUMENT = re.compile(r"^[ \t]*(?i:RUN|COPY|ADD)\b(?:.*\\\n)*?.*?(?<=[\s0-9])<<-?[\"']?(\w+)", re.MULTILINE)


def find_build_file(directory: Path) -> Path:
    """Return a directory's Formfile, or else its Dockerfile or Containerfile. Raises NotFoundError if it has none."""
    for name in ("Formfile", *DOCKERFILE_NAMES):
        if os.path.lexists(directory / name):
            return directory / name
    raise NotFoundError(
        f"no Formfile at {directory / 'Formfile'}, and no Dockerfile or Containerfile",
        hint="write a Formfile or a Dockerfile, or give its path with --file",
    )


def is_dockerfile(path: Path) -> bool:
    """Whether a file is a Dockerfile. Any file with a NAME directive, which Docker lacks, is a Formfile."""
    if "formfile" in path.name.lower() or not path.is_file():
        return False
    text = read_build_file(path)
    if not has_here_document(text) and _NAME_DIRECTIVE.search(re.sub(r"\\[ \t]*\n", " ", text)):
        return False
    return any(name.lower() in path.name.lower() for name in DOCKERFILE_NAMES) or not _NAME_DIRECTIVE.search(text)


def read_build_file(path: Path) -> str:
    """Return the text of a Dockerfile, or raise UsageError."""
    data = read_user_bytes(path, size_max_bytes=_BUILD_FILE_SIZE_MAX_BYTES, hint="give the path of a Dockerfile")
    return decode_text(data, errors="replace")


def has_here_document(text: str) -> bool:
    """Whether a Dockerfile has an instruction like `RUN <<EOF`, with a line that ends it."""
    lines = {line.strip() for line in text.split("\n")}
    return any(found[1] in lines for found in _HERE_DOCUMENT.finditer(text))


def base_references(build: Build) -> list[str]:
    """Return what the FROM lines of a build name, without expanding variables. A remote context gives none."""
    text = build.dockerfile_inline
    if not text and isinstance(build.context, Path):
        text = read_build_file(find_dockerfile(build.context, build.dockerfile))
    return _FROM.findall(text)


def find_dockerfile(context: Path, dockerfile: str) -> Path:
    """Return the path of the file that a build names, or raise NotFoundError."""
    if (context / dockerfile).is_file():
        return context / dockerfile
    raise NotFoundError(f"no file at {context / dockerfile}", hint="check the build context and the Dockerfile's path")


def find_docker_ignore_file(context: Path, dockerfile: Path | None) -> Path | None:
    """Return the ignore file of a Dockerfile build. One that is named after the Dockerfile comes first."""
    own = [dockerfile.with_name(f"{dockerfile.name}{DOCKER_IGNORE_FILE}")] if dockerfile else []
    return next((path for path in (*own, context / DOCKER_IGNORE_FILE, context / ".containerignore") if path.is_file()), None)


def find_form_ignore_file(context: Path) -> Path:
    """Return the ignore file of a Formfile build, which may be missing."""
    return context / (IGNORE_FILE if (context / IGNORE_FILE).exists() else DOCKER_IGNORE_FILE)


def read_ignore_file(path: Path | None) -> IgnoreRules:
    """Parse an ignore file, which may be missing. Raises UsageError if it is invalid."""
    if path is None or not path.is_file():
        return IgnoreRules()
    data = read_user_bytes(path, size_max_bytes=IGNORE_SIZE_MAX_BYTES, hint="use fewer, wider patterns")
    return parse_ignored(data, path=str(path), has_docker_rules=path.name != IGNORE_FILE)


def walk_context(
    directory: Path, rules: IgnoreRules, *, on_unreadable: Callable[[str], None] | None = None
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and status of all that the rules leave, in a fixed order. Links are not followed.

    Raises:
      UsageError: a directory is unreadable, and there is no `on_unreadable`.
    """
    pending = [""]
    while pending:
        parent = pending.pop()
        try:
            with os.scandir(directory / parent) as entries:
                children = [
                    (parent + entry.name, entry.is_dir(follow_symlinks=False), entry.stat(follow_symlinks=False))
                    for entry in entries
                ]
        except OSError as exc:
            if on_unreadable is None:
                raise UsageError(f"cannot read {directory / parent}: {exc.strerror}", hint="check its owner and mode") from exc
            on_unreadable(parent)
            continue
        for path, is_directory, status in sorted(children):
            if not rules.hides(path, is_folder=is_directory):
                yield path, status
                pending += [f"{path}/"] if is_directory else []
