"""Checks and formats Formfiles without a node. Commands import this lazily, because it imports `formation.pack`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from formation.cli.framework.context import Cli
from formation.cli.framework.output import printable
from formation.cli.framework.terminal_text import DataWriter
from formation.core.errors import FormationError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import read_user_bytes
from formation.core.model.build_context import ContextItem
from formation.core.units import format_count, format_size
from formation.pack.builder.context import describe_context, read_small_file
from formation.pack.builder.context_check import CheckedBuild, check_build
from formation.pack.builder.warnings import WARNING_COUNT_MAX
from formation.pack.formfile.formatter import format_formfile
from formation.pack.formfile.model import formfile_json
from formation.pack.formfile.parser import FORMFILE_SIZE_MAX_BYTES, FormfileError, decode_formfile
from formation.pack.reference import parse_base

_STDIN = Path("-")


def checked_build(folder: Path, formfile_path: Path) -> CheckedBuild:
    """Check a build and return its inputs. Raises the first error as a UsageError, after printing any others to stderr."""
    checked = check_build(folder, formfile_path=formfile_path)
    if not checked.mistakes:
        return checked
    first, *others = checked.mistakes
    for mistake in others:
        print(format_formfile_error(mistake), file=sys.stderr)
    raise first


def remark_left_out(cli: Cli, checked: CheckedBuild) -> None:
    """Tell the user if `.dockerignore` applies, and which files cannot be copied."""
    if checked.uses_dockerignore:
        cli.out.remark("There is no .formignore, so .dockerignore applies.")
    for path in checked.skipped[:WARNING_COUNT_MAX]:
        cli.out.warn(f"{path} is not copied: it is a device, pipe or socket")


def context_items(
    folder: Path, formfile: str, checked: CheckedBuild, *, read_from: Path | None = None
) -> tuple[ContextItem, ...]:
    """Hash the files of a build, including the relative path `formfile`. Raises UsageError if one is unusable.

    Args:
      read_from: the Formfile's real path, if that may be outside `folder`.
    """
    real = read_from or folder / formfile
    own = msgspec.structs.replace(describe_context(real.parent, [real.name])[0], path=formfile)
    items = describe_context(folder, (entry.path for entry in checked.entries))
    return tuple(sorted((own, *items), key=lambda item: item.path))


def unused_name(name: str, checked: CheckedBuild) -> str:
    """Return the name in the uploaded context for a Formfile from outside the directory."""
    used = {entry.path.partition("/")[0] for entry in checked.entries}
    while name in used:
        name = f"_{name}"
    return name


def layout_path(source: str) -> tuple[Path, str]:
    """Split a path or `oci:./PATH[:TAG][@DIGEST]` into the path and the image selector. Raises UsageError if malformed."""
    if not source.startswith("oci:"):
        return Path(source), ""
    reference = parse_base(source)
    return Path(reference.name), str(reference).removeprefix(f"oci:./{reference.name}")


def show_check(cli: Cli, folder: Path, formfile_path: Path) -> None:
    """Print a build summary, or one line per error in the format that editors parse. Raises UsageError if there are errors."""
    checked = check_build(folder, formfile_path=formfile_path)
    if not cli.out.is_for_people:
        cli.out.record(_shown(checked, formfile_path), (), name="name")
    elif checked.formfile is not None:
        formfile = checked.formfile
        remark_left_out(cli, checked)
        for warning in formfile.warnings:
            cli.out.warn(warning)
        count = sum(entry.kind == "file" for entry in checked.entries)
        steps = format_count(len(formfile.steps), "step")
        files = f"{format_count(count, 'file')} of {format_size(checked.size_bytes)}"
        cli.out.line(f"{formfile_path} is valid: {formfile.name} from {formfile.base}, {steps}, {files}")
    for mistake in checked.mistakes if cli.out.is_for_people else ():
        cli.out.line(format_formfile_error(mistake))
    if checked.mistakes:
        errors = format_count(len(checked.mistakes), "error")
        raise UsageError(f"{errors} in {formfile_path}", hint="docs/reference/formfile.md describes all directives")


def format_formfile_error(mistake: FormfileError) -> str:
    """Format an error as `path:line:column: message (hint)`."""
    return printable(f"{mistake.message} ({mistake.hint})" if mistake.hint else mistake.message)


def _shown(checked: CheckedBuild, path: Path) -> dict[str, Any]:
    return {
        "name": "" if checked.formfile is None else checked.formfile.name,
        "path": str(path),
        "mistakes": [
            {"line": m.place.line, "column": m.place.column, "path": m.place.path, "message": m.expected, "hint": m.hint}
            for m in checked.mistakes
        ],
        "formfile": None if checked.formfile is None else formfile_json(checked.formfile),
        "files": [{"path": e.path, "kind": e.kind, "size_bytes": e.size_bytes} for e in checked.entries],
    }


def format_files(cli: Cli, paths: Sequence[Path], *, is_check: bool) -> None:
    """Format Formfiles in place, and print the names of those that change.

    Args:
      paths: Formfiles or directories that contain one; `-` formats stdin to stdout.
      is_check: change nothing.

    Raises:
      UsageError: a file is invalid or unreadable; the files before it are already formatted.
      FormationError: `is_check` is set and a file would change.
      HostError: a file cannot be written.
    """
    changed = 0
    for path in paths:
        file = path / "Formfile" if path != _STDIN and path.is_dir() else path
        before = _read(file)
        text = decode_formfile(before, path=_name(file))
        after = format_formfile(text, path=_name(file))
        if after.encode() != before:
            changed += 1
        if file == _STDIN and not is_check:
            DataWriter().write(after.encode())
        elif after.encode() != before:
            cli.out.line(_name(file))
            if not is_check:
                _write(file, after)
    if is_check and changed:
        files = "1 Formfile is" if changed == 1 else f"{changed} Formfiles are"
        raise FormationError(f"{files} not formatted", hint="formation image fmt PATH")


def _name(file: Path) -> str:
    return "<stdin>" if file == _STDIN else str(file)


def _read(file: Path) -> bytes:
    if file == _STDIN:
        return read_user_bytes(None, size_max_bytes=FORMFILE_SIZE_MAX_BYTES, hint="check that the input is a Formfile")
    return read_small_file(file, size_max_bytes=FORMFILE_SIZE_MAX_BYTES)


def _write(file: Path, text: str) -> None:
    # Resolve symlinks, so that the target is replaced and not the link.
    place = file.resolve()
    with host_errors(f"cannot write {file}", hint="check its owner and mode"):
        replace_durably(place, text.encode(), mode=place.stat().st_mode & 0o777)
