"""`formation grant`, `vm transfer` and `vm accept`: share a VM with another account, or give it away."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from formation.api.accounts import LIST_GRANTS, ShownGrant
from formation.api.backups import GET_BACKUPS
from formation.api.vms import ShownVm
from formation.cli.account.commands import Account
from formation.cli.actions.flags import Name
from formation.cli.actions.lookup import find_account, find_vm, own_id
from formation.cli.actions.vm_group import group as vm_group
from formation.cli.framework.command import Yes, command, root_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import copy_count
from formation.core.errors import NotFoundError
from formation.core.own_names import own_name

grant_group = root_group("grant")
GRANT_COLUMNS: tuple[Column[ShownGrant], ...] = (
    Column("ACCOUNT", lambda grant: grant["account_id"], whole=True),
    Column("HANDLE", lambda grant: grant["handle"]),
    Column("ROLE", lambda grant: grant["role"]),
)
_ROLES = Literal["viewer", "operator", "manager"]


@command(grant_group, "give", examples=("formation grant give web alice operator",))
def give(
    cli: Cli,
    vm_: Name,
    account: Account,
    role: Annotated[
        _ROLES, typer.Argument(help="viewer reads logs; operator also stops and runs commands; manager also deletes.")
    ],
) -> None:
    """Grant a role on a VM.

    Replaces the account's previous role on that VM.
    """
    from formation.core.event import GrantGiven
    from formation.core.grants import Role

    found, account_id = find_vm(cli, vm_), find_account(cli, account)
    cli.account.submit(GrantGiven(account=account_id, level=int(Role[role.upper()])), found["vm_id"])
    _show_grants(cli, found["vm_id"])


@command(grant_group, "revoke", examples=("formation grant revoke web alice",))
def revoke(cli: Cli, vm_: Name, account: Account) -> None:
    """Revoke a role on a VM."""
    from formation.core.event import GrantRevoked

    found, account_id = find_vm(cli, vm_), find_account(cli, account)
    cli.account.submit(GrantRevoked(account=account_id), found["vm_id"])
    _show_grants(cli, found["vm_id"])


@command(grant_group, "list", examples=("formation grant list web", "formation grant list web -o json"), aliases=("ls",))
def list_grants(cli: Cli, vm_: Name) -> None:
    """List the roles on a VM."""
    _show_grants(cli, find_vm(cli, vm_)["vm_id"])


@command(vm_group, "transfer", examples=("formation vm transfer web alice",))
def transfer(cli: Cli, vm_: Name, account: Account, yes: Yes = False) -> int:
    """Offer a VM to another account.

    When that account accepts, all roles on the VM end, including yours. To withdraw the offer, transfer the VM to your own
    account.
    """
    from formation.core.event import OwnershipTransferred

    found, account_id = find_vm(cli, vm_), find_account(cli, account)
    if account_id != own_id(cli):
        _warn_of_backups(cli, found)
    if not yes and not is_confirmed(cli, f"Offer {vm_} to {account_id}?", refusal=None):
        return 1
    cli.account.submit(OwnershipTransferred(to=account_id), found["vm_id"])
    _show_grants(cli, found["vm_id"])
    if account_id != own_id(cli):
        cli.out.hint(f"The VM remains yours until the recipient runs: formation vm accept {found['vm_id']}")
    return 0


def _warn_of_backups(cli: Cli, vm: ShownVm) -> None:
    if app_vm := vm["spec"].get("runs_in"):
        cli.out.warn(
            f"{own_name(vm['spec']['name'])} will leave {own_name(app_vm)} and its backups, "
            "and restart from its image in a VM of its own"
        )
        cli.out.hint(f"To keep the files that it has changed, transfer a clone: formation vm clone {vm['spec']['name']} NAME")
        return
    try:
        points = cli.client.fetch(GET_BACKUPS, vm["vm_id"])["points"]
    except NotFoundError:
        points = []
    if points or copy_count(vm):
        name = vm["spec"]["name"]
        cli.out.warn(
            f"the backups of {own_name(name)} go with it, and the new owner can read the data and the secrets that they contain"
        )
        cli.out.hint(f"To prevent that, first run: formation vm update {name} --copies 0; formation backup remove {name}")


@command(vm_group, "accept", examples=("formation vm accept vm-3q7kx2maybqhw5ud",))
def accept(cli: Cli, vm_: Name, yes: Yes = False) -> int:
    """Accept a VM from another account.

    The VM loses its secrets and its service, and is in no network until you attach it. Whoever created it may still have access
    to the guest.
    """
    from formation.core.event import OwnershipTransferred

    vm_id = find_vm(cli, vm_)["vm_id"]
    if not yes and not is_confirmed(cli, f"Accept {vm_id}?", refusal=None):
        return 1
    cli.account.submit(OwnershipTransferred(to=own_id(cli)), vm_id)
    _show_grants(cli, vm_id)
    cli.out.hint(f"To let it reach your other VMs: formation net attach {vm_id} default")
    return 0


def _show_grants(cli: Cli, vm_id: str) -> None:
    shown = cli.client.fetch(LIST_GRANTS, vm_id)
    if not cli.out.is_for_people:
        cli.out.record(shown, (), name="vm_id")
        return
    owner: ShownGrant = {"account_id": shown["owner"], "handle": shown["owner_handle"], "role": "owner"}
    offered: list[ShownGrant] = (
        [{"account_id": shown["offered_to"], "handle": "", "role": "offered"}] if shown.get("offered_to") else []
    )
    cli.out.rows([owner, *shown["grants"], *offered], GRANT_COLUMNS, name="account_id")
