"""The containers of `compose run`.

A one-off is a copy of a service's container that only ever boots in maintenance, so it gets no traffic and never runs the
service. It is in no release. What its command writes outside the volumes is discarded when the command ends, so deleting an
ended one-off loses only its log.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed, ObservedVm, service_of, target_of
from formation.apps.planning.release import request_for
from formation.compose.names import VM_NAME_LENGTH_MAX, slug
from formation.core.errors import UsageError
from formation.core.event import VmDeleted
from formation.core.model.workload.member import ONE_OFF_KEPT_COUNT_MAX, STAND_IN_SUFFIX
from formation.core.spec import Desired, Restart, VmSpec
from formation.core.spec.lan import is_on_host_network, lan_options

_ID_SIZE_BYTES = 4


def can_have_one_offs(spec: VmSpec) -> bool:
    """Whether a service is a container with nothing that only one container can have."""
    if not (spec.runs_in and spec.guest) or spec.has_attachments or lan_options(spec).links or is_on_host_network(spec):
        return False
    # Each container would apply the project's edits to that volume.
    return not any(mount.volume for mount in spec.guest.copied)


def one_off_spec(service: VmSpec, name: str, *, added: Sequence[str], dropped: Sequence[str]) -> VmSpec:
    """Return a stopped copy of a container without its ports, with capabilities that are `added` and `dropped`."""
    assert service.guest is not None
    assert service.guest.container
    options = service.guest.container
    options = replace(
        options,
        relayed_ports=(),
        fixed_addresses=(),
        added_capabilities=tuple(sorted({*options.added_capabilities, *added} - {*dropped})),
        dropped_capabilities=tuple(sorted({*options.dropped_capabilities, *dropped} - {*added})),
    )
    suffix = f"-run-{secrets.token_hex(_ID_SIZE_BYTES)}"
    if slug(name).endswith(STAND_IN_SUFFIX):
        raise UsageError(f"the name of a one-off cannot end with {STAND_IN_SUFFIX}", hint="choose another --name")
    return replace(
        service,
        name=slug(name) or target_of(service)[: VM_NAME_LENGTH_MAX - len(suffix)].rstrip("-") + suffix,
        stands_in_for=target_of(service),
        desired=Desired.STOPPED,
        restart=Restart.NEVER,
        guest=replace(service.guest, container=options),
        publish=(),
        local_ports=(),
        health=None,
        job=None,
        replica=0,
        scaling=None,
        from_point=None,
        root_of=UNSET,
    )


def create_one_off(session: AppSession, observed: Observed, spec: VmSpec, *, will_stay: bool) -> str:
    """Create a one-off, and return its id. Ended ones make way if it needs their name, or their service has too many."""
    spent = [vm for vm in observed.one_offs() if vm.is_spent]
    own = [vm for vm in spent if service_of(vm.spec) == service_of(spec)]
    oldest = own[: max(0, len(own) + will_stay - ONE_OFF_KEPT_COUNT_MAX)]
    delete_one_offs(session, (vm.record.vm_id for vm in spent if vm in oldest or vm.spec.name == spec.name))
    return session.submit(request_for(spec))


def delete_one_offs(session: AppSession, vm_ids: Iterable[str]) -> None:
    """Delete one-offs. Their service keeps its volumes."""
    for vm_id in vm_ids:
        session.submit(VmDeleted(keeps_volumes=True), vm_id)


def spent_ids(one_offs: Iterable[ObservedVm]) -> list[str]:
    """Return the ids of those one-offs that have ended."""
    return [vm.record.vm_id for vm in one_offs if vm.is_spent]
