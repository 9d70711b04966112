"""`formation context …`: nodes by name, also on other machines."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.cli.command import command, root_group
from formation.cli.context import Cli
from formation.cli.output import Column
from formation.client.contexts import LOCAL, Contexts, address_of, load_contexts, save_contexts
from formation.core.errors import UnavailableError, UsageError

group = root_group("context")

# A node far away, and a slow handshake.
LOOK_TIMEOUT_S = 10.0

Name = Annotated[str, typer.Argument(metavar="NAME", help="What you call it.")]

COLUMNS = (
    Column("NAME", lambda row: str(row["name"])),
    Column("IN USE", lambda row: "yes" if row["is_current"] else ""),
    Column("ADDRESS", lambda row: str(row["address"]), whole=True),
)


@command(
    group,
    "add",
    examples=(
        "formation context add home https://192.0.2.1:4701                tells which node answers there",
        "formation context add home https://192.0.2.1:4701#12D3KooW…      takes it, if it is that one",
        "formation context add lab /run/lab/node.sock                     another node of this machine",
    ),
    output=False,
)
def add_context(
    cli: Cli,
    name: Name,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="https://HOST:PORT#NODE_ID, or a unix socket's path.")],
) -> None:
    """Give a node a name, and use it from now on. Your account's key signs what you ask of it."""
    from formation.client.node import Client
    from formation.core.ids import check_label

    check_label(name, what="context")
    if name == LOCAL:
        raise UsageError(f"{LOCAL} is this machine's node", hint="choose another name")
    address = _whole(name, address)
    status = Client(address, find_signer=cli.signer).get("/v1/status")
    _change(cli, name, address)
    cli.out.line(f"{name}: node {status['node']['name']} of network {status['network']['name']}; in use from now on")


def _whole(name: str, address: str) -> str:
    """The address, if it says which node is meant.

    Raises:
      UsageError: it does not; says who answers.
      UnavailableError: nobody does.
    """
    import http.client

    from formation.client.line import parse_address, who_answers

    place = parse_address(address)
    if place.path:
        return str(Path(place.path).absolute())
    if place.node_id:
        return address
    try:
        found = who_answers(place, timeout_s=LOOK_TIMEOUT_S)
    except (OSError, http.client.HTTPException) as exc:
        hint = "is node.api_tcp set there, and the port open?"
        raise UnavailableError(f"nobody answers at {address}: {exc}", hint=hint) from exc
    raise UsageError(
        f"node {found or 'without an id'} answers at {address}: is it the one that you mean?",
        hint=f"its own machine says: formation network node-id; then formation context add {name} {address}#{found}",
    )


@command(group, "list", examples=("formation context list",), aliases=("ls",), common=False)
def list_contexts(cli: Cli) -> None:
    """Show them, and which one is in use."""
    contexts = load_contexts(cli.contexts_file)
    rows = {LOCAL: cli.setting("client.host")} | dict(sorted(contexts.addresses.items()))
    cli.out.rows(
        [{"name": name, "is_current": name == contexts.current, "address": address} for name, address in rows.items()],
        COLUMNS,
        name="name",
    )


@command(
    group,
    "use",
    examples=("formation context use home", f"formation context use {LOCAL}       this machine's node again"),
    output=False,
    common=False,
)
def use_context(cli: Cli, name: Name) -> None:
    """Choose the node that commands ask from now on."""
    contexts = load_contexts(cli.contexts_file)
    if name != LOCAL:
        address_of(contexts, name)
    save_contexts(cli.contexts_file, Contexts(name, contexts.addresses))


@command(group, "remove", examples=("formation context remove home",), aliases=("rm",), output=False, common=False)
def remove_context(cli: Cli, name: Name) -> None:
    """Forget a node."""
    contexts = load_contexts(cli.contexts_file)
    address_of(contexts, name)
    left = {known: address for known, address in contexts.addresses.items() if known != name}
    save_contexts(cli.contexts_file, Contexts(LOCAL if contexts.current == name else contexts.current, left))


def _change(cli: Cli, name: str, address: str) -> None:
    contexts = load_contexts(cli.contexts_file)
    save_contexts(cli.contexts_file, Contexts(name, {**contexts.addresses, name: address}))
