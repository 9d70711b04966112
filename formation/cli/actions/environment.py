"""Parses `--env` and `--env-file`.

An env file has the format of `docker run`: one NAME=value a line, where quotes and `#` are part of the value. There are two
additions: `export` may precede the name, and a value whose opening quote is closed at the end of a later line spans the lines.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from formation.core.errors import UsageError
from formation.core.files.user_file import read_user_text
from formation.core.model.process import ENV_NAME, ENV_NAME_RULE

# A VM's limit (`ENV_SIZE_MAX_BYTES`), plus an allowance for comments.
_ENV_FILE_SIZE_MAX_BYTES = 256 * 1024
_EXPORT = re.compile(r"^export\s+")
_QUOTED = re.compile(r"""(["']).*\1(\s+#.*)?""")
_COMMENT = re.compile(r"\s#")


def parse_env(pairs: Sequence[str], files: Sequence[Path], *, warn: Callable[[str], None] = lambda _: None) -> dict[str, str]:
    """Merge the variables from `files` and then `pairs`, so that a flag wins.

    Args:
      pairs: each is `NAME=value`, or `NAME` for the value in this process's environment.
      warn: called for a line that a shell would read differently.

    Raises:
      UsageError: names the flag or the file's line.
    """
    from_files = [pair for path in files for pair in _file_pairs(path, warn)]
    return dict(from_files + [_parse_pair(pair, where="--env") for pair in pairs])


def _file_pairs(path: Path, warn: Callable[[str], None]) -> Iterator[tuple[str, str]]:
    text = read_user_text(
        path, size_max_bytes=_ENV_FILE_SIZE_MAX_BYTES, hint="give a file of NAME=value lines", prefix="--env-file: "
    )
    lines = enumerate(text.split("\n"), start=1)
    end = 0
    for number, line in lines:
        end += len(line) + 1
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        name, value = _parse_pair(_EXPORT.sub("", line.strip()), where=f"{path}:{number}")
        if "=" not in line:
            yield name, value
        elif (spanning := _spanning_value(text, start=end - 1 - len(line.partition("=")[2]))) is not None:
            for _ in range(spanning.count("\n")):
                end += len(next(lines)[1]) + 1
            yield name, spanning
        else:
            if _QUOTED.fullmatch(value):
                warn(f"{path}:{number}: the quotes are part of the value of {name}, as with docker run")
            elif _COMMENT.search(value):
                warn(f"{path}:{number}: the text after # is part of the value of {name}, as with docker run")
            yield name, value


def _spanning_value(text: str, *, start: int) -> str | None:
    """Return the text between a quote at `start` and the next such quote, if that ends a later line."""
    quote = text[start : start + 1]
    if quote not in ("'", '"') or (close := text.find(quote, start + 1)) < 0:
        return None
    value, line_end = text[start + 1 : close], text.find("\n", close)
    rest = text[close + 1 : line_end if line_end >= 0 else len(text)]
    return value if "\n" in value and not rest.strip() else None


def _parse_pair(text: str, *, where: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not ENV_NAME.fullmatch(name) or not (equals or name in os.environ):
        raise UsageError(f"{where}: {text[:60]!r} is not NAME=value", hint=f"write GREETING=hello; {ENV_NAME_RULE}")
    value = value if equals else os.environ[name]
    try:
        # In a locale that is not UTF-8, Python hands over the bytes of an argument as surrogates.
        return name, value.encode(errors="surrogateescape").decode()
    except UnicodeError as exc:
        raise UsageError(f"{where}: the value of {name} is not UTF-8 text", hint="encode binary data, as with base64") from exc
