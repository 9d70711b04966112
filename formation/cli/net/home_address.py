"""`formation net address`: an address on the LAN that belongs to no machine."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer

from formation.api.home_address import GET_HOME_ADDRESS, REMOVE_HOME_ADDRESS, SUGGEST_HOME_ADDRESS, ShownHomeAddress
from formation.cli.actions.home_address import (
    PURPOSE,
    home_address_text,
    print_next_steps,
    set_home_address,
    warn_of_bound_ports,
)
from formation.cli.actions.ownership import claim_node
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, printable
from formation.cli.net.check import group
from formation.core.errors import ConflictError, HostError, UsageError

COLUMNS: tuple[Column[ShownHomeAddress], ...] = (
    Column("ADDRESS", lambda row: row["address"], whole=True),
    Column("HOLDER", lambda row: row["holder"]),
    Column("STANDBYS", lambda row: ", ".join(row["standbys"])),
)
_EXAMPLES = (
    "formation net address                 show it, or suggest one",
    "formation net address auto            choose a free address",
    "formation net address 192.168.1.10    such as that of a lost machine",
    "formation net address --remove",
)


@command(group, "address", examples=_EXAMPLES)
def home_address(
    cli: Cli,
    address: Annotated[str, typer.Argument(metavar="[ADDRESS|auto]", help="A free IPv4 address on this node's LAN.")] = "",
    remove: Annotated[bool, typer.Option("--remove", help="Give the address up.")] = False,
) -> None:
    """Show, set or remove the home address.

    The home address belongs to no machine. One of your nodes holds it and answers there on your apps' ports, and another takes
    over if that machine is lost. Point your router's forwards and DNS setting at it. It needs nodes that run as root.
    """
    if address and remove:
        raise UsageError("--remove takes no address", hint="formation net address --remove")
    account = claim_node(cli)
    shown = cli.client.fetch(GET_HOME_ADDRESS, account)
    if remove:
        text = f"Removed the home address {shown['address']}." if shown["address"] else "You have no home address."
        cli.out.result(printable(text), cli.client.post(REMOVE_HOME_ADDRESS, account, body={}), COLUMNS, name="address")
    elif address:
        if address == "auto":
            # The router points at an address that works, so a repeated command must not replace it.
            address = (shown if shown["holder"] else cli.client.fetch(SUGGEST_HOME_ADDRESS, account))["address"]
        _print(cli, shown := set_home_address(cli, account, address))
        print_next_steps(cli, shown)
    elif shown["address"]:
        _print(cli, shown)
        warn_of_bound_ports(cli, shown)
    else:
        cli.out.result("You have no home address.", shown, COLUMNS, name="address")
        _suggest(cli, account)


def _print(cli: Cli, shown: ShownHomeAddress) -> None:
    cli.out.result(printable(f"Home address: {home_address_text(shown)}."), shown, COLUMNS, name="address")
    if shown["problem"]:
        cli.out.warn(shown["problem"])
        cli.out.hint(f"Hint: {printable(shown['hint'])}")


def _suggest(cli: Cli, account: str) -> None:
    if cli.out.is_for_people:
        cli.out.hint(PURPOSE)
        with suppress(HostError, ConflictError):
            free = printable(cli.client.fetch(SUGGEST_HOME_ADDRESS, account)["address"])
            cli.out.hint(f"{free} is free. To use it: formation net address {free}")
