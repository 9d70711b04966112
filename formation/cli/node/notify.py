"""`formation notify`: where your nodes report problems."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from formation.api.host import (
    ADD_DESTINATION,
    LIST_DESTINATIONS,
    REMOVE_DESTINATION,
    TEST_DESTINATIONS,
    ShownDestination,
    ShownDestinations,
)
from formation.cli.actions.ownership import claim_node
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, printable
from formation.cli.framework.passphrase import ask_secret, has_terminal
from formation.core.errors import NotFoundError, UnavailableError, UsageError
from formation.core.files.user_file import read_user_text

group = root_group("notify")

# Above the node's limit for a URL, also in UTF-16.
_FILE_SIZE_MAX_BYTES = 10 * 1024

COLUMNS: tuple[Column[ShownDestination], ...] = (
    Column("NAME", lambda row: row["name"], whole=True),
    Column("GETS", lambda row: "heartbeats" if row["is_heartbeat"] else "messages"),
    Column("LAST RESULT", lambda row: "not tried yet" if row["error"] is None else row["error"] or "delivered"),
)


@command(
    group,
    "add",
    examples=(
        "formation notify add ntfys://ntfy.sh/TOPIC",
        "formation notify add --file url.txt       keeps the URL out of the shell's history",
        "formation notify add --heartbeat https://hc-ping.com/UUID",
    ),
)
def add_destination(
    cli: Cli,
    url: Annotated[str, typer.Argument(metavar="[URL]", help="An Apprise URL; - reads stdin. Default: prompt.")] = "",
    file: Annotated[Path | None, typer.Option("--file", metavar="FILE", help="Read the URL from a file.")] = None,
    heartbeat: Annotated[bool, typer.Option("--heartbeat", help="Request this HTTP URL every minute instead.")] = False,
) -> None:
    """Add a destination for notifications.

    Your nodes send one message when a problem begins, and one when it ends. A dead machine sends nothing, so with only one,
    also add the heartbeat URL of an outside monitor. URLs are secrets, and are never shown again.
    """
    body = {"url": _read_url(cli, url, file).strip(), "is_heartbeat": heartbeat}
    shown = cli.client.post(ADD_DESTINATION, claim_node(cli), body=body)
    _print(cli, shown)
    cli.out.hint("To try it: formation notify test")
    if len(shown["nodes"]) == 1 and not heartbeat:
        cli.out.hint("No other node of yours can report this machine's death. For that: formation notify add --heartbeat URL")


@command(group, "list", examples=("formation notify list",))
def list_destinations(cli: Cli) -> None:
    """List the destinations.

    The last result is that of this node, since it started.
    """
    _print(cli, cli.client.fetch(LIST_DESTINATIONS, claim_node(cli)))


@command(group, "remove", examples=("formation notify remove ntfys-3fa2",), output=False)
def remove_destination(cli: Cli, name: Annotated[str, typer.Argument(metavar="NAME", help="Its name or URL.")]) -> None:
    """Remove a destination."""
    _warn_behind(cli, cli.client.post(REMOVE_DESTINATION, claim_node(cli), body={"name": name}))
    cli.out.remark("Removed the destination.")


@command(group, "test", examples=("formation notify test",))
def try_destinations(
    cli: Cli, name: Annotated[str, typer.Argument(metavar="[NAME]", help="A destination. Default: all.")] = ""
) -> None:
    """Send a test message from this node."""
    rows = cli.client.post(TEST_DESTINATIONS, claim_node(cli), body={"name": name})["destinations"]
    if not rows:
        raise NotFoundError("there is no destination to test", hint="formation notify add URL")
    cli.out.rows(rows, COLUMNS, name="name")
    if failed := [f"{row['name']} ({row['error']})" for row in rows if row["error"]]:
        raise UnavailableError(
            f"cannot send to {', '.join(failed)}", hint="check the service; to correct a URL, remove and add it"
        )


def _read_url(cli: Cli, url: str, file: Path | None) -> str:

    if file is not None and url:
        raise UsageError("both a URL and --file were given", hint="give only one of them")
    if url not in ("", "-"):
        return url
    if file is not None or (url and sys.stdin is not None and not sys.stdin.isatty()):
        return read_user_text(
            None if file == Path("-") else file, size_max_bytes=_FILE_SIZE_MAX_BYTES, hint="give only the URL"
        )
    if cli.may_ask and has_terminal():
        return ask_secret("URL (not shown): ")
    raise UsageError("no URL was given", hint="formation notify add URL, or - for stdin")


def _print(cli: Cli, shown: ShownDestinations) -> None:
    cli.out.rows(shown["destinations"], COLUMNS, name="name", empty="No destinations. To add one: formation notify add URL")
    if shown["destinations"] and cli.out.is_for_people:
        cli.out.remark(printable(f"Your nodes that send: {', '.join(shown['nodes'])}"))
    _warn_behind(cli, shown)


def _warn_behind(cli: Cli, shown: ShownDestinations) -> None:
    if shown["nodes_behind"]:
        cli.out.warn(f"these nodes get changes only when they are reachable again: {', '.join(shown['nodes_behind'])}")
