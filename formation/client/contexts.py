"""Contexts: named node addresses, and the choice of the node to use.

An address is a unix socket path, `ssh://USER@HOST` or `https://HOST:PORT#NODE_ID`. Contexts are stored in `contexts.toml` next
to the configuration file. `local` is not stored: it is the address in the configuration, by default this machine's node.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from formation.core.errors import NotFoundError, UsageError
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import MissingFileError, read_user_toml

if TYPE_CHECKING:
    from formation.core.config import Value

LOCAL = "local"
FILE_NAME = "contexts.toml"
# Enough for a few hundred contexts.
FILE_SIZE_MAX_BYTES = 64 * 1024
_HEAD = "# Written by `formation context`."


@dataclass(frozen=True, slots=True)
class Contexts:
    """The contents of `contexts.toml`."""

    current: str = LOCAL
    addresses: Mapping[str, str] = field(default_factory=dict)


def load_contexts(path: Path) -> Contexts:
    """Load the contexts. A missing file has none. Raises UsageError."""
    hint = "move the file away and add your contexts again: formation context add"
    try:
        table = read_user_toml(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=hint)
    except MissingFileError:
        return Contexts()
    addresses, current = table.get("addresses", {}), table.get("current", LOCAL)
    if not isinstance(addresses, dict) or not all(isinstance(text, str) for text in (current, *addresses.values())):
        raise UsageError(f"contexts file {path} is malformed", hint=hint)
    return Contexts(current, addresses)


def save_contexts(path: Path, contexts: Contexts) -> None:
    """Write the contexts atomically. Raises HostError."""
    from formation.core.files.atomic_write import replace_durably

    # JSON strings are valid TOML strings. Names are labels, so they need no quotes.
    lines = [_HEAD, f"current = {json.dumps(contexts.current)}", "", "[addresses]"]
    lines += [f"{name} = {json.dumps(address)}" for name, address in sorted(contexts.addresses.items())]
    with host_errors(f"cannot write {path}", hint="check its owner and mode"):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_durably(path, ("\n".join(lines) + "\n").encode())


def pick_address(settings: Mapping[str, Value], path: Path) -> str:
    """Choose the node's address: `--host` or FORMATION_HOST first, then the named context, then the current context.

    `path` is the contexts file.

    Raises:
      NotFoundError: the context does not exist.
      UsageError: the contexts file is unreadable or malformed.
    """
    host, named = settings["client.host"], str(settings["client.context"].value)
    is_said = host.origin == "flag" or (host.origin.startswith("env ") and settings["client.context"].origin != "flag")
    if is_said:
        return str(host.value)
    contexts = load_contexts(path)
    name = named or contexts.current
    return str(host.value) if name == LOCAL else address_of(contexts, name)


def address_of(contexts: Contexts, name: str) -> str:
    """Return a context's address. Raises NotFoundError."""
    if name not in contexts.addresses:
        known = ", ".join([LOCAL, *sorted(contexts.addresses)])
        raise NotFoundError(
            f"context {name!r} does not exist", hint=f"known contexts: {known}; to add one: formation context add"
        )
    return contexts.addresses[name]
