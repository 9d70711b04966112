"""Reads `--secret` values and sends them to the node separately from the intent."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from formation.api.vms import ShownVm
from formation.core.errors import UsageError
from formation.core.files.text_file import decode_secret
from formation.core.files.user_file import read_user_bytes

if TYPE_CHECKING:
    from formation.cli.framework.context import Cli
    from formation.core.event import VmRequested
    from formation.core.model.secret import Secret
    from formation.core.spec import Definition

_HINT = "write NAME=@FILE, NAME=@- for standard input, or NAME alone to read an environment variable"


def read_secrets(files: Sequence[str], variables: Sequence[str]) -> tuple[Secret, ...]:
    """Read the values of `--secret` and `--secret-env`. A UsageError names the flag but never the value."""
    given = [("--secret", text, False) for text in files] + [("--secret-env", text, True) for text in variables]
    if sum(text.endswith("=@-") for _, text, _ in given) > 1:
        raise UsageError("only one secret can be read from standard input", hint="put the others into files")
    return tuple(_read_secret(text, flag=flag, is_variable=is_variable) for flag, text, is_variable in given)


def _read_secret(text: str, *, flag: str, is_variable: bool) -> Secret:
    from formation.core.model.secret import NAMED_SIZE_MAX_BYTES, Secret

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
    data = read_user_bytes(path, size_max_bytes=NAMED_SIZE_MAX_BYTES, hint=_HINT, prefix=f"{flag} {name[:40]}: ")
    return Secret(name, _as_variable(data) if is_variable else data, is_variable)


def _as_variable(data: bytes) -> bytes:
    """Normalise text to UTF-8 with LF line ends. Other bytes stay as they are."""
    return data if (text := decode_secret(data)) is None else text.encode()


def upload_secrets(cli: Cli, given: tuple[Secret, ...], request: VmRequested) -> VmRequested:
    """Upload secrets to the node, or to the VM's named nodes, and return the request with a reference to them.

    Raises UsageError if a name is invalid or the secrets are too large, and NotFoundError without an account key.
    """
    import msgspec

    from formation.client.vms.private import upload_named

    return msgspec.structs.replace(request, secrets=upload_named(cli.own_client, cli.signer(), given, request.spec.only_on))


def with_secrets(cli: Cli, vm: ShownVm, definition: Definition, *, put: tuple[Secret, ...], unset: Sequence[str]) -> Definition:
    """Store a VM's secrets with these changes, if there are any, and return the definition with a reference to them."""
    import msgspec

    from formation.client.vms.private import change_secrets

    if not (put or unset):
        return definition
    return msgspec.structs.replace(definition, secrets=change_secrets(cli.own_client, cli.signer(), vm, put=put, unset=unset))
