"""`formation account usage`: who uses what on which node."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.host import LIST_USAGE
from formation.cli.account.commands import group
from formation.cli.actions.lookup import find_account
from formation.cli.actions.usage_columns import ACCOUNT_COLUMN, AMOUNT_COLUMNS, NODE_COLUMN
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_nodes
from formation.cli.framework.context import Cli


@command(group, "usage", examples=("formation account usage", "formation account usage alice --node attic -o json"))
def show_usage(
    cli: Cli,
    account: Annotated[str, typer.Argument(metavar="[ACCOUNT]", help="Account id or handle. Default: all accounts.")] = "",
    node: Annotated[str, typer.Option("--node", metavar="NODE", help="Only this node.", autocompletion=complete_nodes)] = "",
) -> None:
    """Show who uses what on which node.

    Amounts are shown as used/limit where the node has a limit. A stopped VM uses only disk. DISK counts root disks and volumes
    at their stated size, or by their data if they grow, plus snapshots and retained disks.
    """
    from formation.cli.actions.lookup import node_names
    from formation.core.ids import pick_by_name_or_prefix

    account_id = account and find_account(cli, account)
    node_id = node and pick_by_name_or_prefix(node, candidates=node_names(cli).items(), what="node")
    rows = [row for row in cli.client.fetch(LIST_USAGE) if account_id in ("", row["account"])]
    rows = [row for row in rows if node_id in ("", row["node_id"])]
    cli.out.rows(rows, (ACCOUNT_COLUMN, NODE_COLUMN, *AMOUNT_COLUMNS), name="account", empty="Nothing is in use.")
