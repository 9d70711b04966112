"""`formation context`: named connections to local or remote nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.api.node import GET_STATUS
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.client.contexts import LOCAL, Contexts, address_of, load_contexts, save_contexts
from formation.core.errors import UnavailableError, UsageError

group = root_group("context")

# Allows for a distant node and a slow handshake.
PROBE_TIMEOUT_S = 10.0

Name = Annotated[str, typer.Argument(metavar="NAME", help="The context's name.")]

COLUMNS: tuple[Column[Row], ...] = (
    Column("NAME", lambda row: str(row["name"])),
    Column("IN USE", lambda row: "yes" if row["is_current"] else ""),
    Column("ADDRESS", lambda row: str(row["address"]), whole=True),
)


@command(
    group,
    "add",
    examples=(
        "formation context add pi ssh://me@pi.local                       through your ssh, with no set-up there",
        "formation context add home https://192.0.2.1:4701                shows the id of the node there",
        "formation context add home https://192.0.2.1:4701#12D3KooW…      adds it, if the id matches",
        "formation context add lab /run/lab/node.sock                     another node on this machine",
    ),
    output=False,
)
def add_context(
    cli: Cli,
    name: Name,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="ssh://USER@HOST, https://HOST:PORT#NODE_ID or a socket.")],
) -> None:
    """Add a context and use it.

    A context is a name for a node's API address. If this machine has no account key, an ssh:// context uses yours on that host.
    """
    from formation.client.node import Client
    from formation.core.ids import check_label

    check_label(name, what="context")
    if name == LOCAL:
        raise UsageError(f"the name {LOCAL} is reserved for this machine's node", hint="choose another name")
    address = _checked_address(name, address)
    status = Client(address, find_signer=cli.signer, may_ask=cli.may_ask).fetch(GET_STATUS)
    save_contexts(cli.contexts_file, Contexts(name, {**load_contexts(cli.contexts_file).addresses, name: address}))
    cli.out.line(f"{name}: node {status['node']['name']} of cluster {status['network']['name']}; now in use")


def _checked_address(name: str, address: str) -> str:
    """Return the address if it identifies one node: an absolute socket path, an SSH login, or a URL with a node id.

    Raises:
      UsageError: the URL has no node id; the message names the node that responds there.
      UnavailableError: no node responds there.
    """
    from formation.client.transport import discover_node, parse_address

    place = parse_address(address)
    if place.path:
        return str(Path(place.path).absolute())
    if place.node_id or place.ssh:
        return address
    try:
        found = discover_node(place, timeout_s=PROBE_TIMEOUT_S)
    except OSError as exc:
        hint = "check that node.api_tcp is set on that node and that the port is open"
        raise UnavailableError(f"cannot connect to {address}: {exc}", hint=hint) from exc
    raise UsageError(
        f"node {found or 'without an id'} responds at {address}; confirm that it is the right one",
        hint=(f"compare with formation cluster node-id on that machine, then: formation context add {name} {address}#{found}"),
    )


@command(group, "list", examples=("formation context list",), aliases=("ls",), common=False)
def list_contexts(cli: Cli) -> None:
    """List contexts."""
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
    examples=("formation context use home", f"formation context use {LOCAL}       switch back to this machine's node"),
    output=False,
    common=False,
)
def use_context(cli: Cli, name: Name) -> None:
    """Switch to a context."""
    contexts = load_contexts(cli.contexts_file)
    if name != LOCAL:
        address_of(contexts, name)
    save_contexts(cli.contexts_file, Contexts(name, contexts.addresses))


@command(group, "remove", examples=("formation context remove home",), aliases=("rm",), output=False, common=False)
def remove_context(cli: Cli, name: Name) -> None:
    """Remove a context."""
    contexts = load_contexts(cli.contexts_file)
    address_of(contexts, name)
    left = {known: address for known, address in contexts.addresses.items() if known != name}
    save_contexts(cli.contexts_file, Contexts(LOCAL if contexts.current == name else contexts.current, left))
