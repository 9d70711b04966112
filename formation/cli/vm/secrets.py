"""Reads `--secret` values and sends them to the node separately from the intent."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from formation.core.errors import UsageError
from formation.core.files.text_file import decode_secret
from formation.core.files.user_file import read_user_bytes

if TYPE_CHECKING:
    from formation.cli.framework.context import Cli
    from formation.core.event import VmRequested
    from formation.core.model.secret import Secret

_HINT = "write NAME=@FILE, NAME=@- for standard input, or NAME alone to read an environment variable"


def read_secrets(files: Sequence[str], variables: Sequence[str]) -> tuple[Secret, ...]:
    """Read the values of `--secret` and `--secret-env`. A UsageError names the flag but never the value."""
    given = [("--secret", text, False) for text in files] + [("--secret-env", text, True) for text in variables]
    if sum(text.endswith("=@-") for _, text, _ in given) > 1:
        raise UsageError("only one secret can be read from standard input", hint="put the others into files")
    return tuple(_read_secret(text, flag=flag, is_variable=is_variable) for flag, text, is_variable in given)


def _read_secret(text: str, *, flag: str, is_variable: bool) -> Secret:
    from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES, Secret

    name, equals, source = text.partition("=")
    if not equals:
        if name not in os.environ:
            raise UsageError(f"{flag} {name[:40]}: no such environment variable", hint=_HINT)
        return Secret(name, os.environb[os.fsencode(name)], is_variable)
    if not source.startswith("@"):
        # The text after the name may be the secret, so do not echo it.
        why = f"{flag} {name[:40]}: a secret must not be on the command line, where other users can read it"
        raise UsageError(why, hint=_HINT)
    path = None if source == "@-" else Path(source.removeprefix("@"))
    data = read_user_bytes(path, size_max_bytes=SECRETS_SIZE_MAX_BYTES, hint=_HINT, prefix=f"{flag} {name[:40]}: ")
    return Secret(name, _as_variable(data) if is_variable else data, is_variable)


def _as_variable(data: bytes) -> bytes:
    """Normalise text to UTF-8 with LF line ends. Other bytes stay as they are."""
    return data if (text := decode_secret(data)) is None else text.encode()


def upload_secrets(cli: Cli, given: tuple[Secret, ...], request: VmRequested) -> VmRequested:
    """Upload secrets to the node, or to the VM's named nodes, and return the request with a reference to them.

    Raises UsageError if a name is invalid or the secrets are too large, and NotFoundError without an account key.
    """
    import msgspec

    from formation.client.restriction import send_secrets
    from formation.core.ids import account_id_of
    from formation.core.model.secret import SALT_SIZE_BYTES, Secrets, encode_secrets

    account = account_id_of(cli.signer().account_key)
    data = encode_secrets(Secrets(account=account, salt=secrets.token_bytes(SALT_SIZE_BYTES), secrets=given))
    return msgspec.structs.replace(request, secrets=send_secrets(cli.own_client, data, request.spec.only_on))
