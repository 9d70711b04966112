"""`formation value` and `formation claim`: an account's key-value store, and the cluster's exclusive claims."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Annotated, Literal

import typer

from formation.api.accounts import GET_VALUE, LIST_CLAIMS, LIST_VALUES, ShownClaim, ShownValue
from formation.cli.actions.lookup import find_account, own_id
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.terminal_text import DataWriter
from formation.core.errors import NotFoundError, UsageError
from formation.core.files.user_file import read_user_bytes
from formation.core.units import format_duration

group = root_group("value")
claim_group = root_group("claim")

# The limit of `ValuePut`.
VALUE_SIZE_MAX_BYTES = 32 * 1024

Key = Annotated[str, typer.Argument(metavar="KEY", help="1 to 128 printable characters.")]
Of = Annotated[str | None, typer.Option("--account", metavar="ACCOUNT", help="Read another account, by id or handle.")]
At = Annotated[Literal["observed", "certified", "final"], typer.Option("--level", help="Consistency level of the read.")]

VALUE_COLUMNS: tuple[Column[ShownValue], ...] = (
    Column("KEY", lambda value: value["key"]),
    Column("VALUE", lambda value: _text(value)),
    Column("COUNT", lambda value: str(value["count"]) if value["count"] else ""),
)
VALUE_FIELDS: tuple[Column[ShownValue], ...] = (
    Column("Key", lambda value: value["key"]),
    Column("Value", lambda value: _text(value)),
    Column("Count", lambda value: str(value["count"])),
)
CLAIM_COLUMNS: tuple[Column[ShownClaim], ...] = (
    Column("SPACE", lambda claim: claim["space"]),
    Column("KEY", lambda claim: claim["key"]),
    Column("HELD BY", lambda claim: claim["owner_name"] or claim["owner"]),
    Column("FENCE", lambda claim: ".".join(map(str, claim["fence"]))),
    Column("EXPIRES", lambda claim: _end(claim), released="ENDS"),
    Column("OWNER", lambda claim: claim["owner"], wide=True, whole=True),
    Column("NOTE", lambda claim: claim["note"], wide=True),
)


@command(
    group,
    "put",
    examples=(
        "formation value put color blue",
        "formation value put config --file app.toml",
        "date | formation value put when -",
    ),
    aliases=("set",),
)
def put(
    cli: Cli,
    key: Key,
    text: Annotated[str | None, typer.Argument(metavar="[VALUE]", help="The value, or - for stdin.")] = None,
    file: Annotated[Path | None, typer.Option("--file", metavar="FILE", help="Read the value from a file.")] = None,
) -> None:
    """Write a value.

    Returns once the write is final. Reads return the latest write.
    """
    if (text is None) == (file is None):
        raise UsageError("give either a value or --file", hint="formation value put KEY VALUE")
    data = _read(text, file)
    if len(data) > VALUE_SIZE_MAX_BYTES:
        raise UsageError(f"the value exceeds the limit of {VALUE_SIZE_MAX_BYTES} bytes", hint="use a volume")
    cli.account.put(_checked(key), data)
    if cli.out.is_for_people:
        cli.out.line(f"{key} is written.")
    else:
        cli.out.record(_value(cli, own_id(cli), key, "observed"), VALUE_FIELDS, name="key")


@command(
    group,
    "get",
    examples=("formation value get color", "formation value get color -o json", "formation value get x --level final"),
)
def get(cli: Cli, key: Key, account: Of = None, level: At = "certified") -> None:
    """Print a value.

    Prints the key's counter if it has no value.
    """
    value = _value(cli, find_account(cli, account), key, level)
    if not cli.out.is_for_people:
        cli.out.record(value, VALUE_FIELDS, name="key")
        return
    if value["value_base64"] is None:
        cli.out.line(str(value["count"]))
        return
    output = DataWriter()
    output.write(_text(value).encode() if output.is_terminal else base64.b64decode(value["value_base64"]))
    output.end_line()


@command(group, "list", examples=("formation value list", "formation value list app/ -o json"), aliases=("ls",))
def list_values(
    cli: Cli,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Only keys with this prefix.")] = "",
    account: Of = None,
    level: At = "certified",
) -> None:
    """List an account's values."""
    query = {"account": find_account(cli, account), "prefix": prefix, "level": level}
    rows = cli.client.fetch(LIST_VALUES, query=query)
    cli.out.rows(rows, VALUE_COLUMNS, name="key", empty="No values. Write one: formation value put KEY VALUE")


@command(group, "remove", examples=("formation value remove color",), aliases=("rm", "delete"))
def remove(cli: Cli, key: Key) -> None:
    """Remove a value.

    Removes the writes that this node has seen. A concurrent write that it has not seen survives.
    """
    remove_value(cli, key)
    cli.out.result(f"{key} is removed.", {"key": key, "removed": True}, name="key")


def remove_value(cli: Cli, key: str) -> None:
    """Remove the writes to one of the account's values that the node has seen. Raises NotFoundError if there are none."""
    if not _value(cli, own_id(cli), key, "certified")["seen"]:
        raise NotFoundError(
            f"{key!r} has no value to remove, only a count", hint="to reset a count of N: formation value count KEY -- -N"
        )
    cli.account.put(key, None)


@command(
    group,
    "count",
    examples=("formation value count visits", "formation value count visits 5", "formation value count visits -- -5"),
)
def count(
    cli: Cli,
    key: Key,
    delta: Annotated[int, typer.Argument(metavar="[DELTA]", help="Amount to add; put -- before a negative number.")] = 1,
) -> None:
    """Add to a counter.

    Concurrent additions on different nodes are all counted.
    """
    from formation.core.event import ValueCounted

    cli.account.submit(ValueCounted(delta=delta), f"{own_id(cli)}/{_checked(key)}")
    value = _value(cli, own_id(cli), key, "certified")
    cli.out.result(str(value["count"]), value, VALUE_FIELDS, name="key")


@command(
    claim_group, "list", examples=("formation claim list", "formation claim list --space placement -o wide"), aliases=("ls",)
)
def list_claims(
    cli: Cli,
    space: Annotated[
        Literal["placement", "handle", "name", "address", "seat", "ingress"] | None,
        typer.Option("--space", help="Only claims in this space."),
    ] = None,
    owner: Annotated[str | None, typer.Option("--owner", metavar="ID", help="Only claims of this account or node.")] = None,
) -> None:
    """List current claims.

    A claim is exclusive ownership of a placement, handle, name, address, seat or ingress route. Each is shown with its owner
    and fence.
    """
    query = {key: value for key, value in (("space", space), ("owner", owner)) if value}
    claims = cli.client.fetch(LIST_CLAIMS, query=query)
    cli.out.rows(claims, CLAIM_COLUMNS, name="id", empty="Nothing is claimed.")


def _value(cli: Cli, account_id: str, key: str, level: str) -> ShownValue:
    return cli.client.fetch(GET_VALUE, query={"account": account_id, "key": key, "level": level})


def _checked(key: str) -> str:
    if not 0 < len(key) <= 128 or not key.isprintable():
        raise UsageError(f"{key[:40]!r} is not a valid key", hint="use 1 to 128 printable characters")
    return key


def _read(text: str | None, file: Path | None) -> bytes:
    if text is not None and text != "-":
        return text.encode(errors="surrogateescape")
    return read_user_bytes(file, size_max_bytes=VALUE_SIZE_MAX_BYTES, hint="give a small file; large data belongs in a volume")


def _text(value: ShownValue) -> str:
    if value["value_base64"] is None:
        return ""
    if value["text"] is not None:
        return value["text"]
    return f"{len(base64.b64decode(value['value_base64']))} bytes"


def _end(claim: ShownClaim) -> str:
    left_ms = claim["left_ms"]
    return "never" if left_ms is None else f"in {format_duration(left_ms / 1000)}"
