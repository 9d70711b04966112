"""Sets the home address, describes it, and offers it to an owner who adds a machine."""

from __future__ import annotations

import sys
from contextlib import suppress

from formation.api.home_address import GET_HOME_ADDRESS, SET_HOME_ADDRESS, SUGGEST_HOME_ADDRESS, ShownHomeAddress
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import printable
from formation.core.errors import FormationError, UnavailableError
from formation.core.units import format_names

PURPOSE = "A home address belongs to no machine, so your router's forwards and DNS setting keep working when one is lost."
_NAMED_COUNT_MAX = 8


def home_address_text(shown: ShownHomeAddress) -> str:
    """Describe an address as `192.168.1.250, held by attic; cellar can take over`."""
    if not shown["holder"]:
        return f"{shown['address']}, held by NO MACHINE"
    standbys = f"; {', '.join(shown['standbys'])} can take over" if shown["standbys"] else ""
    return f"{shown['address']}, held by {shown['holder']}{standbys}"


def set_home_address(cli: Cli, account: str, address: str) -> ShownHomeAddress:
    """Set the address. Raises unless a node then holds it."""
    shown = cli.client.post(SET_HOME_ADDRESS, account, body={"address": address})
    if not shown["holder"]:
        raise UnavailableError(f"the address is set, but {shown['problem'] or 'no machine holds it'}", hint=shown["hint"])
    return shown


def warn_of_bound_ports(cli: Cli, shown: ShownHomeAddress) -> None:
    """Name the ports that the router would no longer reach."""
    if ports := format_names(shown["bound_elsewhere"], count_max=_NAMED_COUNT_MAX):
        cli.out.warn(f"these ports are bound to another address, and do not answer at {shown['address']}: {ports}")
        cli.out.hint(printable(f"Hint: put {shown['address']} under ports in their Compose files, and run formation up"))


def print_next_steps(cli: Cli, shown: ShownHomeAddress) -> None:
    """Say what the owner must do with a new address."""
    warn_of_bound_ports(cli, shown)
    address = printable(shown["address"])
    cli.out.hint(f"In your router, keep DHCP from leasing {address}, and point your port forwards and the DNS server at it.")


def offer_home_address(cli: Cli, account: str) -> None:
    """Ask an owner at a terminal who has no home address, if the node could hold one. A failure is only a warning."""
    if not (cli.is_interactive() and cli.out.is_for_people and sys.stdout.isatty()):
        return
    address = ""
    with suppress(FormationError):
        if not cli.client.fetch(GET_HOME_ADDRESS, account)["address"]:
            address = cli.client.fetch(SUGGEST_HOME_ADDRESS, account)["address"]
    if not address:
        return
    cli.out.remark(f"\n{PURPOSE}")
    later = "To set one later: formation net address"
    if is_confirmed(cli, f"Use {address}, which is free, as your home address?", refusal=None, declined=later):
        try:
            shown = set_home_address(cli, account, address)
            cli.out.remark(printable(f"Home address: {home_address_text(shown)}."))
            print_next_steps(cli, shown)
        except FormationError as error:
            cli.out.warn(f"{error.message} ({error.hint})")
