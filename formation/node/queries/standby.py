"""Tells when a VM's architecture or image is all that keeps the other nodes from taking it over. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from formation.core.clock import COUNTER_BITS
from formation.core.failover import could_host
from formation.core.own_names import own_name
from formation.core.spec import Desired, NodeRecord, VmRecord, VmSpec
from formation.core.spec.architectures import architectures_of, offered_architecture, with_offer
from formation.core.spec.kept_data import keeps_data
from formation.node.owner.problem import Problem
from formation.node.queries.problems import EVENT_MS, FIRST_COPY_DELAY_S, MINOR_DELAY_S


def missing_standby(vm: VmRecord, members: Sequence[NodeRecord], *, now_ms: int) -> Problem | None:
    """Return the problem of such a VM. Its owner may have accepted it, so it is notified once, and soon becomes past."""
    spec, placement = vm.spec, vm.placement
    if placement is None or spec.desired is not Desired.RUNNING or (spec.job is not None and not spec.job.schedule):
        return None
    own, others = architectures_of(spec), [node for node in members if node.node_id != placement.node_id]
    foreign = (node for node in others if offered_architecture(node.labels) not in own)
    unable = [node for node in foreign if could_host(replace(node, labels=with_offer(node.labels, own[0])), spec, vm.owner)]
    if not unable or any(could_host(node, spec, vm.owner) for node in others):
        return None
    names, offered = " or ".join(own), offered_architecture(unable[0].labels)
    cause, hint = f"it has an image only for {names}", f"add another {names} node"
    if keeps_data(spec):
        cause = f"its data stays on {names}"
    elif offered:
        hint += f", or deploy it again with an image that also exists for linux/{offered}"
    return Problem(
        kind="standby",
        subject=vm.vm_id,
        text=f"{own_name(spec.name)} has no standby: {cause}, and {unable[0].name} "
        + (f"runs {offered}" if offered else "is an ARM host that needs version 0.3.0"),
        hint=hint,
        account=vm.owner,
        app=vm.spec.app_name,
        delay_s=MINOR_DELAY_S,
        is_shared=True,
        is_expected=True,
        is_event=True,
        is_past=not spec.failover_s or abs(now_ms - (placement.hlc >> COUNTER_BITS)) >= EVENT_MS,
    )


def sole_image(vm: VmRecord, providers: Collection[str], members: Iterable[NodeRecord], *, user: VmSpec) -> Problem | None:
    """Return a problem if another member could take a VM over, but only the VM's own node stores an image.

    Args:
      user: the VM itself or the container that has that image.
    """
    if vm.placement is None or set(providers) != {vm.placement.node_id}:
        return None
    able = (node for node in members if node.node_id not in providers and could_host(node, vm.spec, vm.owner))
    if (node := next(able, None)) is None:
        return None
    image = f"the image of {user.name}" if user.runs_in else "its image"
    return Problem(
        kind="standby",
        subject=f"{vm.vm_id}/image",
        text=f"{own_name(vm.spec.name)} has no standby yet: only its own node has {image}",
        hint=f"wait for the transfer, or run on {node.name}: formation image pull {user.image[:19]}",
        account=vm.owner,
        app=vm.spec.app_name,
        delay_s=FIRST_COPY_DELAY_S,
        is_shared=True,
        is_expected=True,
    )
