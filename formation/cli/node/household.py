"""`formation node accounts|forget`: see which accounts this node trusts, and remove one."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.host import FORGET_ACCOUNT, LIST_HOUSEHOLD, HouseholdMember
from formation.cli.actions.lookup import find_account
from formation.cli.framework.command import command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.node.command import group
from formation.core.errors import UsageError

COLUMNS: tuple[Column[HouseholdMember], ...] = (
    Column("ACCOUNT", lambda row: row["account"]),
    Column("HANDLE", lambda row: row["handle"]),
    Column("ROLE", lambda row: "owner" if row["is_owner"] else "local user"),
)


@command(group, "accounts", examples=("formation node accounts",))
def list_household(cli: Cli) -> None:
    """List this node's owners and local users.

    A local user is an account that has made a change through the node's socket. The node shows the problems of these accounts,
    and runs their releases and updates with an admin's rights.
    """
    cli.out.rows(cli.client.fetch(LIST_HOUSEHOLD), COLUMNS, name="account", empty="This node has no owner and no local user.")


@command(group, "forget", examples=("formation node forget did:key:z6Mk…",), output=False)
def forget_account(
    cli: Cli,
    account: Annotated[str, typer.Argument(metavar="ACCOUNT", help="Account id (did:key:…) or handle.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Delete an owner's settings on this node without asking.")] = False,
) -> int:
    """Forget an owner or a local user.

    Its VMs keep running with their permissions, and its data stays. An owner's notification URLs, registry logins, home address
    and other permissions are deleted from this node. Whoever can still open its socket is remembered again at the next change.
    """
    account_id = find_account(cli, account)
    if not yes and any(row["account"] == account_id and row["is_owner"] for row in cli.client.fetch(LIST_HOUSEHOLD)):
        loss = "its notification URLs, registry logins, home address and the permissions of its apps on other nodes"
        refusal = UsageError(f"{account} owns this node, which has {loss}", hint="to delete them here, pass --yes")
        if not is_confirmed(cli, f"{account} owns this node. Delete {loss} here?", refusal=refusal):
            return 1
    cli.client.post(FORGET_ACCOUNT, account_id, body={})
    cli.out.remark(f"This node has forgotten {account}.")
    cli.out.hint(f"To keep its VMs off this node too: formation node deny {account}; formation node evict --account {account}")
    return 0
