"""Reads the files that users write or name. A path of None means standard input.

Rules: (1) every read has a size limit, so `/dev/zero` or a disk image fails at once; (2) pipes work, as in `<(command)`, and a
named pipe waits for its writer; (3) text goes through `decode_text`; (4) an error never quotes the content, which
may be a secret.
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from formation.core.errors import UsageError
from formation.core.files.text_file import decode_text, detect_encoding, error_position
from formation.core.units import MIB

# tomllib's memory grows with the square of a dotted key's parts: 60 KB of them take gigabytes. Our keys have two.
TOML_KEY_PART_COUNT_MAX = 32
# Each table and key part costs tomllib about 1 KB. A list of 4,000 IPv4 addresses fits.
TOML_PUNCTUATION_COUNT_MAX = 16_384
# A chain of ten certificates with its key has about 25 KB.
_PEM_SIZE_MAX_BYTES = 1 * MIB
_READ_SIZE_BYTES = 1 * MIB
_LONG_KEY = re.compile(rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{TOML_KEY_PART_COUNT_MAX}}}""")
# What word processors and web pages put in the place of quotes and spaces.
_LOOKALIKES = {
    "a typographic quote": "\u2018\u2019\u201c\u201d\u201e",
    "a non-breaking or invisible space": "\u00a0\u200b\u202f",
}


class MissingFileError(UsageError):
    """The file does not exist."""


@contextmanager
def open_user_file(path: Path | None, *, hint: str, prefix: str = "") -> Iterator[IO[bytes]]:
    """Open a file, and turn an OSError in the block into a UsageError that begins with `prefix`.

    Args:
      hint: says what the file should be.
    """
    try:
        if path is None:
            yield sys.stdin.buffer
            return
        with path.open("rb") as file:
            yield file
    except OSError as exc:
        kind = MissingFileError if isinstance(exc, FileNotFoundError) else UsageError
        fix = "check its owner and mode" if isinstance(exc, PermissionError) else hint
        raise kind(f"{prefix}cannot read {_name(path)}: {exc.strerror}", hint=fix) from exc


def read_user_bytes(path: Path | None, *, size_max_bytes: int, hint: str, prefix: str = "") -> bytes:
    """Return a file's exact content, or raise UsageError if it is unreadable or too large."""
    with open_user_file(path, hint=hint, prefix=prefix) as file:
        content = io.BytesIO()
        # One read of the limit's size would allocate that much for a small file too.
        while content.tell() <= size_max_bytes and (piece := file.read(min(_READ_SIZE_BYTES, size_max_bytes + 1))):
            content.write(piece)
            if len(piece) < min(_READ_SIZE_BYTES, size_max_bytes + 1):
                # A terminal would need a second Ctrl-D.
                break
    if content.tell() > size_max_bytes:
        raise UsageError(f"{prefix}{_name(path)} is larger than {size_max_bytes} bytes", hint=hint)
    return content.getvalue()


def read_user_text(path: Path | None, *, size_max_bytes: int, hint: str, prefix: str = "", errors: str = "strict") -> str:
    """Return a file's text as `decode_text` does, or raise UsageError if it is unreadable, too large or not text."""
    data = read_user_bytes(path, size_max_bytes=size_max_bytes, hint=hint, prefix=prefix)
    try:
        text = decode_text(data, errors=errors)
    except UnicodeDecodeError as exc:
        line, column = error_position(exc)
        raise UsageError(
            f"{prefix}{_name(path)} is not UTF-8 text (line {line}, column {column})", hint="save the file as UTF-8"
        ) from exc
    if "\0" in text:
        raise UsageError(f"{prefix}{_name(path)} is not text: it contains a NUL character", hint=hint)
    return text


def read_user_toml(path: Path, *, size_max_bytes: int, hint: str) -> dict[str, Any]:
    """Parse a TOML file, or raise UsageError."""
    return parse_user_toml(read_user_text(path, size_max_bytes=size_max_bytes, hint=hint), path, hint=hint)


def parse_user_toml(text: str, path: Path, *, hint: str) -> dict[str, Any]:
    """Parse the text of the TOML file at `path`, or raise UsageError."""
    import tomllib

    if _LONG_KEY.search(text) or sum(map(text.count, ".[{")) > TOML_PUNCTUATION_COUNT_MAX:
        raise UsageError(f"{path}: invalid TOML: it is nested too deeply or has too many keys", hint=hint)
    try:
        return tomllib.loads(text)
    except RecursionError as exc:
        raise UsageError(f"{path}: invalid TOML: it is nested too deeply", hint=hint) from exc
    # int() raises a plain ValueError for too many digits.
    except ValueError as exc:
        raise UsageError(f"{path}: invalid TOML: {exc}", hint=_lookalike_hint(text, str(exc)) or hint) from exc


def try_parse_toml(text: str) -> dict[str, Any] | None:
    """Parse TOML text; None if it is invalid."""
    import tomllib

    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError):
        return None


def _lookalike_hint(text: str, message: str) -> str:
    found = re.search(r"\(at line (\d+), column \d+\)$", message)
    line = text.split("\n")[int(found[1]) - 1] if found else ""
    causes = (cause for cause, characters in _LOOKALIKES.items() if any(character in line for character in characters))
    return next((f"the line contains {cause}; type it again in a plain text editor" for cause in causes), "")


def check_pem_file(path: Path, *, prefix: str = "") -> None:
    """Raise UsageError if OpenSSL, which opens a PEM file itself, would hang on it or reject it for how it was saved."""
    if cause := _why_not_pem(path, prefix):
        raise UsageError(f"{prefix}cannot use {path}: {cause}", hint="save it as a file in UTF-8 with LF line ends")


def _why_not_pem(path: Path, prefix: str) -> str:
    if path.exists() and not path.is_file():
        return "it is not a regular file"
    data = read_user_bytes(path, size_max_bytes=_PEM_SIZE_MAX_BYTES, hint="give a PEM file", prefix=prefix)
    if not (encoding := detect_encoding(data)).startswith("utf-8"):
        return f"it is encoded in {encoding[:6].upper()}"
    return "its lines end with CR alone" if b"-----\r" in data and b"\n" not in data.rstrip() else ""


def _name(path: Path | None) -> str:
    return "standard input" if path is None else str(path)
