"""The token with which monitors read the API over TCP."""

from __future__ import annotations

import re
import secrets
from pathlib import Path

from formation.core.crypto.keys import read_secret_file
from formation.core.errors import HostError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.text_file import decode_text

_TOKEN_FILE_NAME = "api.token"  # noqa: S105 - its file's name
# Operators may write their own token, but a shorter one could be guessed.
TOKEN_SIZE_MIN = 16
# A longer token would not fit into a request header.
_TOKEN_FILE_SIZE_MAX_BYTES = 64 * 1024
_TOKEN_FORM = re.compile(rf"[!-~]{{{TOKEN_SIZE_MIN},256}}")


def api_token(data_dir: Path) -> str:
    """Read the API token from the data directory, generating one if the file does not exist.

    Raises:
      UsageError: the token is invalid or too short. It is not replaced, because clients may depend on it.
      HostError: the file cannot be read or written.
    """
    path = data_dir / _TOKEN_FILE_NAME
    try:
        data, _ = read_secret_file(path, size_max_bytes=_TOKEN_FILE_SIZE_MAX_BYTES)
        token = decode_text(data, errors="replace").strip() if len(data) <= _TOKEN_FILE_SIZE_MAX_BYTES else ""
        if not _TOKEN_FORM.fullmatch(token):
            raise UsageError(
                f"{path} does not contain a valid API token",
                hint=(f"remove the file to have a new token generated, or write one of at least {TOKEN_SIZE_MIN} characters"),
            )
        return token
    except FileNotFoundError:
        token = secrets.token_urlsafe(32)
    except OSError as exc:
        raise HostError(f"cannot read {path}: {exc.strerror}", hint="check the file's owner and mode") from exc
    # Write atomically, so that a crash or a full disk cannot leave a partial or empty token.
    try:
        replace_durably(path, f"{token}\n".encode(), mode=0o600)
    except OSError as exc:
        raise HostError(f"cannot write {path}: {exc.strerror}", hint="check free space on the node's disk") from exc
    return token
