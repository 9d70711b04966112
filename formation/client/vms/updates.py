"""Updates a VM's definition, rolls it back, and waits for the outcome.

The VM's node decides whether an update stays, so nothing depends on the client once the intent is final.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from formation.api.node import LIST_NODES, ShownNode
from formation.api.vms import ShownVm
from formation.client.intents import network_id_of, sign_and_submit, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client, segment
from formation.client.vm_request import image_fields_of, nodes_older_than, update_event
from formation.client.vms.condition import is_change_applied, is_request_applied, start_failure
from formation.client.vms.log_lines import format_time
from formation.client.vms.waiting import LOG_LINE_COUNT, OnTick, late_error, watch_vm
from formation.core.errors import ConflictError, FormationError
from formation.core.event import VmRedefined, VmTrialRequested, VmUpdated
from formation.core.health import HealthCheck
from formation.core.model.workload.trial import default_trial_timeout_s
from formation.core.own_names import own_name
from formation.core.spec import Definition, VmRecord, VmSpec, check_vm_spec, definition_of, repeats_guest_port, with_definition

# The previous version may have logged a lot since the revert.
_LOG_READ_LINE_COUNT = 2000
_LOG_TIMEOUT_S = 10.0
_IMAGE_FIELDS = frozenset({"image", "image_name", "health", "expose"})

Vm = VmRecord | ShownVm
"""A VM's record, typed or as the API returns it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateResult:
    """The outcome of an update."""

    is_reverted: bool
    reason: str
    """Why it was reverted."""
    log_tail: str
    """The last console lines of the reverted version; empty if it never booted, or its log cannot be read."""
    vm: ShownVm
    """The VM's API record afterwards."""


def spec_of(vm: Vm) -> VmSpec:
    """Return a VM's typed spec as it is stored. A container's lacks what it has through its app VM."""
    if isinstance(vm, VmRecord):
        return vm.spec
    if "app_vm" not in vm:
        return msgspec.convert(vm["spec"], VmSpec)
    own = {name: value for name, value in vm["spec"].items() if name not in vm["app_vm"]["spec"]}
    return msgspec.convert(own | {"failover_s": 0}, VmSpec)


def nodes_without_trials(nodes: Iterable[ShownNode]) -> list[str]:
    """Return the names of the members whose version cannot revert an update."""
    return nodes_older_than(VmRedefined.since, nodes)


def with_image(
    definition: Definition, image: Mapping[str, Any], *, old_image: Mapping[str, Any], keeps_data: bool = True
) -> Definition:
    """Return a definition with another image, and with its health check unless the owner had overridden the old image's."""

    def health_of(record: Mapping[str, Any]) -> HealthCheck | None:
        return msgspec.convert(record["health"], HealthCheck) if record.get("health") else None

    is_container = bool(definition.guest and definition.guest.container)
    return msgspec.structs.replace(
        definition,
        **image_fields_of(image, keeps_data=keeps_data or is_container),
        image_name=str(image.get("name") or ""),
        health=health_of(image) if definition.health == health_of(old_image) else definition.health,
        expose=tuple((int(port), transport) for port, transport in image.get("expose") or ()),
    )


def redefine(
    api: Client, signer: Signer, vm: Vm, definition: Definition, *, fresh_root: bool = False, trial_timeout_s: int | None = None
) -> None:
    """Replace a VM's whole definition, unless the VM's revision is no longer that of `vm`.

    Args:
      trial_timeout_s: 0: never revert. None: the default for the definition's health check.

    Raises:
      ConflictError: the VM has changed meanwhile, the change is not possible, or a member runs version 0.1.0.
      UsageError: the definition is invalid.
    """
    spec = spec_of(vm)
    check_vm_spec(with_definition(spec, definition))
    event = VmRedefined(
        definition=definition,
        has_fresh_root=fresh_root,
        trial_timeout_s=default_trial_timeout_s(definition.health) if trial_timeout_s is None else trial_timeout_s,
        expected_revision=spec.revision,
    )
    sign_and_submit(api, signer, network_id_of(api), event, _id_of(vm))


def update(
    api: Client, signer: Signer, vm: Vm, definition: Definition, *, fresh_root: bool = False, trial_timeout_s: int | None = None
) -> None:
    """Like `redefine`, but with `vm.updated` if that can carry the change, because programs for version 0.1.0 watch for it.

    While a member runs that version, such a change has no trial and cannot be rolled back.
    """
    spec = spec_of(vm)
    event = None if fresh_root else _older_event(definition_of(spec), definition)
    if event is None:
        redefine(api, signer, vm, definition, fresh_root=fresh_root, trial_timeout_s=trial_timeout_s)
        return
    check_vm_spec(with_definition(spec, definition))
    network_id = network_id_of(api)
    if not nodes_without_trials(api.fetch(LIST_NODES)):
        timeout_s = default_trial_timeout_s(definition.health) if trial_timeout_s is None else trial_timeout_s
        sign_and_submit(api, signer, network_id, VmTrialRequested(trial_timeout_s=timeout_s), _id_of(vm))
    sign_and_submit(api, signer, network_id, event, _id_of(vm))


def _older_event(before: Definition, after: Definition) -> VmUpdated | None:
    changed = {name for name in Definition.__struct_fields__ if getattr(before, name) != getattr(after, name)}
    is_too_new = ("publish" in changed and repeats_guest_port(after.publish)) or ("process" in changed and not after.process)
    # That event drops the images of further architectures.
    if is_too_new or after.other_images or changed - _IMAGE_FIELDS - {"env", "publish", "process"}:
        return None
    return update_event(
        **{name: getattr(after, name) for name in (changed | _IMAGE_FIELDS if changed & _IMAGE_FIELDS else changed)}
    )


def rollback(
    api: Client, signer: Signer, vm: Vm, *, fresh_root: bool | None = None, trial_timeout_s: int | None = None
) -> None:
    """Return a VM to its previous definition. During a trial, it also gets back its previous root disk.

    Args:
      fresh_root: None: only the VM of an app gets a fresh root disk.

    Raises:
      ConflictError: the VM has no previous definition, or as for `redefine`.
    """
    spec = spec_of(vm)
    if spec.previous is None:
        why = "its last update was already reverted" if spec.reverted else "no previous version is recorded"
        raise ConflictError(
            f"cannot roll back {own_name(spec.name)}: {why}", hint=f"formation vm update {spec.name} --image IMAGE"
        )
    if fresh_root is None:
        fresh_root = spec.app is not None and spec.trial is None
    redefine(api, signer, vm, spec.previous, fresh_root=fresh_root, trial_timeout_s=trial_timeout_s)


def replicas_to_roll_back(replicas: Sequence[ShownVm]) -> list[ShownVm]:
    """Return the replicas that a service's last update changed. After a partial update, the others must stay as they are."""
    specs = [spec_of(vm) for vm in replicas]
    current = [definition_of(spec) for spec in specs]
    ahead = [
        vm for vm, spec, own in zip(replicas, specs, current, strict=True) if spec.previous in current and spec.previous != own
    ]
    return ahead or [vm for vm, spec in zip(replicas, specs, strict=True) if spec.previous is not None]


def await_update(
    api: Client, vm_id: str, *, timeout_s: float, on_tick: OnTick | None = None, signer: Signer | None = None
) -> UpdateResult:
    """Wait until a VM runs its confirmed definition, or its previous one again. Returns at once if it is not meant to run.

    Args:
      signer: needed to read the log of a VM on another node.

    Raises:
      FormationError: the VM failed, and there was no trial.
      QuorumError: the timeout expired. The VM's node still decides the trial.
    """
    for vm in watch_vm(api, vm_id, timeout_s=timeout_s):
        if _is_settled(vm) or start_failure(vm):
            break
        if on_tick is not None:
            on_tick(vm)
    spec = spec_of(vm)
    if spec.reverted is not None:
        return UpdateResult(is_reverted=True, reason=spec.reverted.reason, log_tail=reverted_log(api, vm, signer), vm=vm)
    if not _is_settled(vm):
        if failure := start_failure(vm):
            raise FormationError(failure, hint=f"formation vm logs {spec.name}")
        raise late_error(vm, "has not restarted with the update" if spec.trial is None else "is still on trial", timeout_s)
    if vm["phase"] == "failed" and spec.desired == "running" and spec.job is None:
        raise FormationError(f"{own_name(spec.name)} failed: {vm['reason']}", hint=f"formation vm logs {spec.name}")
    return UpdateResult(is_reverted=False, reason="", log_tail="", vm=vm)


def _is_settled(vm: ShownVm) -> bool:
    spec = vm["spec"]
    if spec["desired"] != "running" or vm["phase"] == "standby" or spec.get("job"):
        return True
    is_current = is_change_applied(vm) and is_request_applied(vm) and not spec.get("trial")
    return is_current and vm["phase"] in ("running", "stopped", "failed")


def reverted_log(api: Client, vm: Vm, signer: Signer | None = None) -> str:
    """Return the last console lines of a VM's reverted version, which are untrusted text; empty if there are none."""
    revert, vm_id = spec_of(vm).reverted, _id_of(vm)
    if revert is None or not revert.booted_ms:
        return ""
    try:
        permit = b"" if signer is None else sign_permit(signer, network_id_of(api), "vm.attach", vm_id)
        query = {"tail": str(_LOG_READ_LINE_COUNT), "timestamps": "1"}
        log = b"".join(api.stream(f"/v1/vms/{segment(vm_id)}/logs", query, permit=permit, timeout_s=_LOG_TIMEOUT_S))
        # These timestamps sort chronologically.
        first, last = format_time(revert.booted_ms), format_time(revert.reverted_ms)
    except (FormationError, OverflowError):
        return ""
    lines = (line.rstrip("\r").partition(" ") for line in log.decode(errors="replace").split("\n"))
    return "\n".join([text for stamp, _, text in lines if first <= stamp <= last][-LOG_LINE_COUNT:])


def _id_of(vm: Vm) -> str:
    return vm.vm_id if isinstance(vm, VmRecord) else vm["vm_id"]
