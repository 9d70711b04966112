"""`formation node allow|deny|unlist|policy|evict|permit`: decide who may use this node."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.host import CHANGE_ACCESS, EVICT_VM, GET_SHARING, EvictionResult, ShownPolicy
from formation.api.node import GET_STATUS
from formation.api.vms import LIST_VMS, ShownVm
from formation.cli.actions.flags import Names, whole_units
from formation.cli.actions.lookup import find_account, find_vm, own_account
from formation.cli.actions.usage_columns import ACCOUNT_COLUMN, AMOUNT_COLUMNS, account_text
from formation.cli.actions.vm_columns import note_whole_vm
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_vms
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.node.command import group
from formation.core.errors import EXIT_PENDING, ConflictError, UsageError
from formation.core.own_names import own_name
from formation.core.units import GIB, MIB

_UNLIMITED = "unlimited"

Account = Annotated[str, typer.Argument(metavar="[ACCOUNT]", help="Account id (did:key:…) or handle.")]
Others = Annotated[bool, typer.Option("--others", help="The accounts that are not listed.")]

RESULT_COLUMNS: tuple[Column[EvictionResult], ...] = (
    Column("NAME", lambda row: row["name"]),
    Column("OUTCOME", lambda row: row["outcome"]),
    Column("NODE", lambda row: row["node"]),
    Column("REASON", lambda row: row["reason"]),
)


@command(
    group,
    "allow",
    examples=(
        "formation node allow alice --vcpus 4 --memory 8GiB --disk 100GiB",
        "formation node allow --others --memory 1GiB            for each unlisted account",
        "formation node allow --others --total --memory 4GiB    for all of them together",
    ),
)
def allow_account(
    cli: Cli,
    account: Account = "",
    others: Others = False,
    total: Annotated[bool, typer.Option("--total", help="With --others: limit their sum instead of each one.")] = False,
    vcpus: Annotated[str | None, typer.Option("--vcpus", "--cpus", metavar="COUNT", help="vCPUs, or unlimited.")] = None,
    memory: Annotated[str | None, typer.Option("--memory", metavar="SIZE", help="Memory, such as 8GiB, or unlimited.")] = None,
    disk: Annotated[str | None, typer.Option("--disk", metavar="SIZE", help="Disk, such as 100GiB, or unlimited.")] = None,
) -> None:
    """Allow an account on this node.

    Limits that you omit stay as they are; a newly listed account has none. Lowering a limit stops no VM. Anyone can create
    accounts, so limit unlisted ones with --others --total, or deny them.
    """
    if total and not others:
        raise UsageError("--total needs --others", hint="formation node allow --others --total --memory 4GiB")
    given = (("vcpus", vcpus, "--vcpus"), ("memory_mib", memory, "--memory"), ("disk_gib", disk, "--disk"))
    limits = {field: _limit(text, flag) for field, text, flag in given if text is not None}
    target = _target(cli, account, others=others)
    _change(cli, "others-total" if total else target, "allow", limits)


@command(
    group,
    "deny",
    examples=("formation node deny mallory", "formation node deny --others       allow only listed accounts"),
)
def deny_account(cli: Cli, account: Account = "", others: Others = False) -> None:
    """Deny an account on this node.

    Its VMs there keep running, but cannot grow, or start again once they have stopped. To remove them: formation node evict.
    """
    shown = _change(cli, _target(cli, account, others=others), "deny", {})
    own = own_account(cli).get("account") if others else None
    if own and own not in shown["policy"]["accounts"] and cli.out.is_for_people:
        cli.out.hint(f"Your own account is not listed. To allow it: formation node allow {own}")


@command(group, "unlist", examples=("formation node unlist alice", "formation node unlist --others     remove their limits"))
def unlist_account(cli: Cli, account: Account = "", others: Others = False) -> None:
    """Remove an account from this node's policy.

    The rules for unlisted accounts then apply to it.
    """
    _change(cli, _target(cli, account, others=others), "default", {})


@command(group, "policy", examples=("formation node policy", "formation node policy -o json"))
def show_policy(cli: Cli) -> None:
    """Show who may use this node.

    Amounts are shown as used/limit. For other nodes: formation account usage.
    """
    _print_policy(cli, cli.client.fetch(GET_SHARING))


@command(
    group,
    "evict",
    examples=(
        "formation node evict web                 migrate it, or ask before stopping it",
        "formation node evict --account mallory --yes",
    ),
)
def evict_vms(
    cli: Cli,
    vms: Annotated[
        list[str] | None, typer.Argument(metavar="[VM...]", help="VM names, ids or id prefixes.", autocompletion=complete_vms)
    ] = None,
    account: Annotated[str, typer.Option("--account", metavar="ACCOUNT", help="Evict all VMs of this account.")] = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Stop VMs that cannot move, without asking.")] = False,
) -> int:
    """Evict VMs from this node.

    A running or stopped VM moves with its disks if another node can take it. Otherwise it is stopped, and its disks stay here
    for its owner to export. An evicted VM cannot run on this node until you run formation node permit.
    """
    if bool(vms) == bool(account):
        raise UsageError("give either VMs or --account", hint="formation node evict web")
    shown = cli.client.fetch(GET_SHARING)
    node_id, every = cli.client.fetch(GET_STATUS)["node"]["id"], cli.client.fetch(LIST_VMS)
    here = [vm for vm in every if vm["disks_on"] == node_id]
    account_id = account and find_account(cli, account)
    found = [vm for vm in here if vm["owner"] == account_id] if account else [_find(cli, name, here) for name in vms or ()]
    for vm in () if account else found:
        note_whole_vm(cli, vm)
    whole_ids = dict.fromkeys(vm["spec"].get("runs_in_id", vm["vm_id"]) for vm in found)
    by_id = {vm["vm_id"]: vm for vm in (*every, *found)}
    found = [by_id[vm_id] for vm_id in whole_ids]
    results: dict[str, EvictionResult] = {}
    for vm in found:
        if vm["phase"] == "running":
            cli.out.remark(f"Trying to migrate {own_name(vm['spec']['name'])}")
        results[vm["vm_id"]] = _request(cli, vm["vm_id"], "move")
    unmovable = [vm for vm in found if results[vm["vm_id"]]["outcome"] == "unmovable"]
    if unmovable:
        names = ", ".join(own_name(vm["spec"]["name"]) for vm in unmovable)
        refusal = UsageError(f"not evicted: {names}", hint="to stop what cannot move and keep its disks here: --yes")
        question = f"Stop {names} and keep the disks on this node?"
        if not yes and not is_confirmed(cli, question, refusal=refusal, declined=f"Not evicted: {names}."):
            return 1
        results |= {vm["vm_id"]: _request(cli, vm["vm_id"], "stop") for vm in unmovable}
    if not cli.out.is_for_people or not results:
        cli.out.rows(list(results.values()), RESULT_COLUMNS, name="vm_id", empty="The account has no VMs on this node.")
    policy = shown["policy"]
    if account and policy["accounts"].get(account_id, policy["others"]) is not None and cli.out.is_for_people:
        cli.out.hint(f"The account can still create VMs here. To prevent that: formation node deny {account}")
    return EXIT_PENDING if any(result["outcome"] == "stopping" for result in results.values()) else 0


@command(group, "permit", examples=("formation node permit web",))
def permit_vms(cli: Cli, vms: Names) -> None:
    """Undo the eviction of VMs.

    A stopped VM stays stopped until its owner starts it.
    """
    evicted = cli.client.fetch(GET_SHARING)["policy"]["evicted"]
    known = [vm for vm in cli.client.fetch(LIST_VMS) if vm["vm_id"] in evicted]
    found = [name if name in evicted else _find(cli, name, known)["vm_id"] for name in vms]
    results = [_request(cli, vm_id, "permit") for vm_id in found]
    if not cli.out.is_for_people:
        cli.out.rows(results, RESULT_COLUMNS, name="vm_id")


def _find(cli: Cli, wanted: str, candidates: list[ShownVm]) -> ShownVm:
    """Look up a VM. A name means one of the candidates, not the caller's own VM of that name as in other commands."""
    named = [vm for vm in candidates if vm["spec"]["name"] == wanted]
    if len(named) > 1:
        choices = ", ".join(f"{vm['vm_id']} of {vm['owner_handle'] or vm['owner']}" for vm in named)
        raise ConflictError(f"several accounts have a VM named {wanted}: {choices}", hint="give the VM's id")
    return named[0] if named else find_vm(cli, wanted)


def _request(cli: Cli, vm_id: str, action: str) -> EvictionResult:
    result = cli.client.post(EVICT_VM, body={"vm": vm_id, "action": action})
    name = own_name(result["name"]) or result["vm_id"]
    texts = {
        "moved": f"{name} is evicted, and has moved to {result['node']}",
        "stopped": f"{name} is evicted and stopped; its disks stay on {result['node']}",
        "stopping": f"{name} is evicted, and is still shutting down",
        "permitted": f"{name} may run on this node",
    }
    if result["outcome"] == "unmovable":
        cli.out.remark(f"{name} cannot move: {result['reason']}")
    elif cli.out.is_for_people:
        cli.out.line(texts[result["outcome"]])
    return result


def _target(cli: Cli, account: str, *, others: bool) -> str:
    if bool(account) == others:
        raise UsageError("give either an account or --others", hint="formation account usage shows the accounts in use")
    return "others" if others else find_account(cli, account)


def _limit(text: str, flag: str) -> int | None:
    if text == _UNLIMITED:
        return None
    if flag == "--vcpus" or text == "0":
        if not (text.isascii() and text.isdigit() and len(text) <= len(str(MIB))):
            raise UsageError(f"{flag}: {text[:40]!r} is not a count", hint=f"give a whole number, or {_UNLIMITED}")
        return int(text)
    return whole_units(text, flag, MIB, "MiB") if flag == "--memory" else whole_units(text, flag, GIB, "GiB")


def _change(cli: Cli, account: str, access: str, limits: dict[str, int | None]) -> ShownPolicy:
    shown = cli.client.post(CHANGE_ACCESS, body={"account": account, "access": access, **limits})
    _print_policy(cli, shown)
    return shown


def _print_policy(cli: Cli, shown: ShownPolicy) -> None:
    policy, rows = shown["policy"], shown["usage"]
    if cli.out.format in ("json", "jsonl", "yaml") and not cli.out.quiet:
        cli.out.record(shown, (), name="node")
        return
    no_usage = dict.fromkeys(("vms", "vcpus", "memory_mib", "disk_mib"))
    default = {"account": "others", "handle": "", "is_listed": False, "limits": policy["others"], "over": (), **no_usage}
    cli.out.rows([*rows, default], (ACCOUNT_COLUMN, *AMOUNT_COLUMNS), name="account")
    if not cli.out.is_for_people:
        return
    if policy["evicted"]:
        names = {vm["vm_id"]: f"{vm['spec']['name']} ({vm['vm_id']})" for vm in cli.client.fetch(LIST_VMS)}
        cli.out.line(f"Evicted: {', '.join(names.get(vm_id, vm_id) for vm_id in policy['evicted'])}")
    if shown["unpublished"]:
        cli.out.remark(f"This node enforces the policy, but other nodes do not know it yet: {shown['unpublished']}")
    if over := [account_text(row) for row in rows if row["over"]]:
        cli.out.remark(f"Over the limit: {', '.join(over)}. No VM was stopped.")
        cli.out.hint("To remove VMs from this node: formation node evict")
