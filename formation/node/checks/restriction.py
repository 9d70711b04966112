"""The API's checks for VMs that are restricted to named nodes. The state machine repeats those that concern placement."""

from __future__ import annotations

from collections.abc import Sequence

from formation.core.errors import ConflictError, DeniedError
from formation.core.model.restriction import is_within, permits
from formation.core.own_names import own_name
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.containers import check_may_clone
from formation.core.spec.kept_data import is_disposable
from formation.node.queries.local import LocalNode


def check_relay(local: LocalNode, only_on: Sequence[str], relay: str, *, name: str) -> None:
    """Raise DeniedError if the data of a restricted VM would pass through the node `relay`, which its owner has not named."""
    if not permits(only_on, relay):
        raise DeniedError(
            f"{own_name(name)} is restricted to {_names(local, only_on)}, "
            f"so its data may not pass through {local.node_name(relay)}",
            hint="run the command on one of those nodes, or connect to one: formation context add",
        )


def check_clone(local: LocalNode, spec: VmSpec) -> None:
    """Raise ConflictError if a new VM would take the disks of an app VM, or those of a restricted VM to other nodes."""
    source = local.state.view.vm(spec.source.partition("/")[0]) if spec.source else None
    if source is not None:
        check_may_clone(source.spec)
    if source is not None and not is_within(spec.only_on, source.spec.only_on):
        raise ConflictError(
            f"cannot clone {own_name(source.spec.name)}: "
            f"it is restricted to {_names(local, source.spec.only_on)}, and the clone is not",
            hint="give the clone the same only_on, as formation vm clone does",
        )


def check_holder_stays(local: LocalNode, vm: VmRecord, only_on: Sequence[str]) -> None:
    """Raise ConflictError if a new restriction excludes the node that has the VM's disks."""
    last = local.state.view.claim(vm.vm_id)
    if last is None:
        holder = "" if vm.spec.recovery is None else vm.spec.recovery.node_id
    else:
        holder = "" if vm.placement is None and is_disposable(vm.spec) else last.node_id
    if not holder or permits(only_on, holder):
        return
    name, old, new = vm.spec.name, local.node_name(holder), local.node_name(only_on[0])
    both = "" if permits(vm.spec.only_on, only_on[0]) else f"formation vm update {name} --only-on {old} --only-on {new}, then "
    raise ConflictError(
        f"cannot restrict {own_name(name)} to {_names(local, only_on)}: its disks are on {old}; nothing was changed",
        hint=(
            f"move it first: {both}formation vm migrate {name} --to {new} "
            f"(if {old} is lost: formation vm recover {name} --to {new}), then repeat this command"
        ),
    )


def _names(local: LocalNode, node_ids: Sequence[str]) -> str:
    return ", ".join(sorted(map(local.node_name, node_ids)))
