"""Reads a DNS provider's credentials, from a prompt or a file but never from an argument."""

from __future__ import annotations

from pathlib import Path

from formation.cli.framework.context import Cli
from formation.cli.framework.passphrase import ask_secret, has_terminal
from formation.core.errors import UsageError
from formation.core.files.user_file import read_user_text

# Above the node's limit for one option, also in UTF-16.
_FILE_SIZE_MAX_BYTES = 32 * 1024
_FORMAT_HINT = "write one option per line, such as auth_token=TOKEN"


def read_credentials(cli: Cli, file: Path | None) -> dict[str, str]:
    """Return the options in a file, or else ask for a token."""
    if file is not None:
        path = None if file == Path("-") else file
        return parse_credentials(read_user_text(path, size_max_bytes=_FILE_SIZE_MAX_BYTES, hint=_FORMAT_HINT))
    if cli.may_ask and has_terminal() and (token := ask_secret("API token (not shown): ").strip()):
        return {"auth_token": token}
    raise UsageError("no credentials were given", hint=f"use --credentials FILE, and {_FORMAT_HINT}")


def parse_credentials(text: str) -> dict[str, str]:
    """Parse OPTION=VALUE lines. The error never quotes one."""
    options = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        name, _, value = map(str.strip, line.partition("="))
        if not (name and value):
            raise UsageError(f"line {number} of the credentials is not OPTION=VALUE", hint=_FORMAT_HINT)
        options[name.lower().replace("-", "_")] = value
    if not options:
        raise UsageError("the credentials are empty", hint=_FORMAT_HINT)
    return options
