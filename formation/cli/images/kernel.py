"""`formation kernel update|rollback`: security updates for the kernel that VMs boot."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.image_jobs import ROLLBACK_KERNEL, UPDATE_KERNEL, KernelChanges
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, printable
from formation.core.errors import FormationError

if TYPE_CHECKING:
    from formation.core.model.images.kernel import KernelChange, NodeKernel

group = root_group("kernel")

Nodes = Annotated[list[str] | None, typer.Argument(metavar="[NODE]...", help="Node names or ids. Default: all that run VMs.")]


class _Result(KernelChanges):
    node: str
    error: str


_COLUMNS: tuple[Column[_Result], ...] = (
    Column("NODE", lambda row: row["node"]),
    Column("KERNEL", lambda row: " ".join(change["new"]["version"] for change in row["changes"] if change["new"])),
    Column("ERROR", lambda row: row["error"]),
)


@command(group, "update", examples=("formation kernel update", "formation kernel update pi       only on that node"))
def update_kernel(cli: Cli, nodes: Nodes = None) -> None:
    """Download the newest kernel for VMs.

    Each of your nodes gets Debian's newest kernel, busybox, crun and SSH server. A VM takes them at its next start, and its
    image stays the same. Nothing is restarted. Exits with status 1 if a node has failed or is offline.
    """
    _change(cli, "update", nodes or ())


@command(group, "rollback", examples=("formation kernel rollback",))
def rollback_kernel(cli: Cli, nodes: Nodes = None) -> None:
    """Undo the last kernel update.

    From their next start, VMs boot the kernel of the update before it, or else that of their image. Nothing is restarted.
    """
    _change(cli, "rollback", nodes or ())


def _change(cli: Cli, verb: str, nodes: Sequence[str]) -> None:
    import msgspec

    from formation.cli.actions.progress import Progress
    from formation.cli.images.session import image_session
    from formation.client.images.kernel import change_kernels

    session, results = image_session(cli), []
    with Progress(cli.out) as progress:
        operation = UPDATE_KERNEL if verb == "update" else ROLLBACK_KERNEL
        for result in change_kernels(session, operation, nodes=nodes, on_line=lambda line: progress.print_message(str(line))):
            results.append(result)
            if cli.out.is_for_people:
                _print(cli, result, verb)
    if cli.out.is_for_people:
        _print_restart(cli, results, account=session.account_query().get("account", ""))
    else:
        cli.out.rows(msgspec.to_builtins(results), _COLUMNS, name="node")
    # A shared cluster has other people's nodes, which are no failure unless they were asked for.
    is_denial_failure = bool(nodes) or all(result.error for result in results)
    if failed := [result.node for result in results if result.error and (is_denial_failure or not result.is_denied)]:
        names = printable(" ".join(failed))
        raise FormationError(f"the kernel {verb} failed on: {names}", hint=f"to try again: formation kernel {verb} {names}")


def _print(cli: Cli, result: NodeKernel, verb: str) -> None:
    if result.error:
        hint = f"if that machine is yours, run there: formation kernel {verb}" if result.is_denied else result.hint
        cli.out.warn(printable(f"{result.node} is unchanged: {result.error}; {hint}"))
    for change in result.changes:
        cli.out.line(printable(f"{result.node}: {_describe(change, verb)}"))
        if change.packages:
            cli.out.line(f"  also new: {', '.join(f'{name} {version}' for name, version in sorted(change.packages.items()))}")
        for vm in change.vms:
            cli.out.line(f"  {vm.name} still runs {vm.kernel.version}")
        if change.unlisted_vm_count:
            cli.out.line(f"  and {change.unlisted_vm_count} more VMs")


def _describe(change: KernelChange, verb: str) -> str:
    old, new = change.old, change.new
    if new is None:
        return f"{old.version} -> the kernel of each VM's image" if old else "there is no update to undo"
    if old is None or verb == "rollback" or old.order < new.order:
        return f"{old.version if old else 'no kernel'} -> {new}"
    return f"{new} is the newest kernel" if old == new else f"the mirror has only {new}; VMs keep {old.version}"


def _print_restart(cli: Cli, results: Sequence[NodeKernel], *, account: str) -> None:
    names: set[str] = set()
    for result in results:
        for change in result.changes:
            names.update(vm.name for vm in change.vms if account in ("", vm.owner))
    if names:
        command = f"formation vm restart {' '.join(sorted(names))}"
        cli.out.line(f"VMs change their kernel at their next start. To restart yours: {command}")
