r"""Excludes files from a build context: `.formignore` follows the rules of .gitignore, and `.dockerignore` those of Docker.

Both have one pattern per line, and `#` starts a comment. `*`, `?` and `[…]` match characters of one name, `**` matches any
number of directories, and `\` escapes a character. `!` makes an exception, and the last pattern that matches decides.

| | `.formignore` | `.dockerignore` |
|---|---|---|
| a pattern without a slash matches | a name at any depth | a name in the context's root |
| a slash at the end | matches directories only | is ignored |
| an exception inside an excluded directory | has no effect | applies |

Unlike git, both ignore a line's indentation, read `./x` as `/x`, and match an unclosed `[` or a `\` that ends a name literally.
Source: git's documentation, gitignore.txt, "Pattern format".
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.files.ignore_pattern import compile_pattern
from formation.core.files.text_file import decode_text
from formation.core.units import KIB

IGNORE_FILE = ".formignore"
DOCKER_IGNORE_FILE = ".dockerignore"
IGNORE_SIZE_MAX_BYTES = 64 * KIB
# Every pattern is tested against every file.
IGNORE_COUNT_MAX = 1000
# No image needs its repository's history, which is often the largest part of the context.
ALWAYS_IGNORED = ".git"

_ESCAPES_NEXT = re.compile(r"(?<!\\)(\\\\)*\\$")


@dataclass(frozen=True, slots=True)
class IgnoreRules:
    """The rules of an ignore file."""

    rules: tuple[tuple[re.Pattern[str], bool], ...] = ()
    """(expression, whether a match is excluded), in file order."""

    def hides(self, path: str, *, is_folder: bool) -> bool:
        """Whether a normalised relative path is excluded, given that its parent directory is not."""
        if path.rpartition("/")[2] == ALWAYS_IGNORED:
            return True
        rooted = f"/{path}/" if is_folder else f"/{path}"
        return next((is_excluded for regex, is_excluded in reversed(self.rules) if regex.match(rooted)), False)


def parse_ignored(data: bytes, *, path: str, has_docker_rules: bool = False) -> IgnoreRules:
    """Parse an ignore file, or raise UsageError if it is too large or invalid. `path` is used only in messages."""
    # A comment in a legacy encoding does no harm.
    text = decode_text(data, errors="replace")
    lines = text.removesuffix("\n").split("\n")
    if len(data) > IGNORE_SIZE_MAX_BYTES or len(lines) > IGNORE_COUNT_MAX:
        raise UsageError(f"{path}:1:1: expected at most {IGNORE_COUNT_MAX} patterns", hint="use fewer, wider patterns")
    if "\0" in text:
        raise UsageError(f"{path}:1:1: expected text, found a NUL character", hint="save the file as UTF-8")
    rules: list[tuple[re.Pattern[str], bool]] = []
    for number, line in enumerate(lines, start=1):
        stripped = line.strip()
        if stripped and not stripped.startswith("#"):
            if "\ufffd" in stripped:
                # The pattern would match nothing, and the file that it names would go into the image.
                column = line.index("\ufffd") + 1
                raise UsageError(f"{path}:{number}:{column}: expected UTF-8 text", hint="save the file as UTF-8")
            # A backslash keeps the space after it.
            stripped = line.lstrip()[: len(stripped) + 1] if _ESCAPES_NEXT.search(stripped) else stripped
            rules += _parse_line(stripped, f"{path}:{number}:1", has_docker_rules)
    return IgnoreRules(tuple(rules))


def _parse_line(line: str, position: str, has_docker_rules: bool) -> list[tuple[re.Pattern[str], bool]]:
    text, is_exception = line.removeprefix("!"), line.startswith("!")
    names = [name for name in text.split("/") if name not in ("", ".")]
    hint = "for example: *.log, or /build/"
    if not names or ".." in names:
        raise UsageError(f"{position}: expected a pattern for files in this directory, found {line[:80]!r}", hint=hint)
    if has_docker_rules:
        globs = _docker_globs(names, is_exception=is_exception)
    else:
        globs = [("/" if "/" in text.rstrip("/") else "") + "/".join(names) + ("/" if text.endswith("/") else "")]
    try:
        return [(compile_pattern(glob), not is_exception) for glob in globs]
    except ValueError as exc:
        raise UsageError(f"{position}: expected a pattern, found {line[:80]!r}: {exc}", hint=hint) from exc


def _docker_globs(names: list[str], *, is_exception: bool) -> list[str]:
    """Translate a Docker pattern into gitignore patterns for the path and its content."""
    # Docker's `**.log` matches at any depth.
    names = [part for name in names for part in (("**", name[1:]) if re.match(r"\*\*.", name) else (name,))]
    # git would drop a trailing space that is not escaped.
    glob = re.sub(r"(?<!\\) $", r"\\ ", "/" + "/".join(names))
    # An exception also reopens the directories that lead to it. Their other content stays excluded.
    parents = ["/" + "/".join(names[:depth]) + "/" for depth in range(1, len(names))] if is_exception else []
    return [glob, f"{glob}/**", *parents]
