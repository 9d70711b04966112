"""Judges the steps that a client before version 0.4.0 has planned from a `SeparateView`.

Such a client plans once more after a `ConflictError`, and repeats a request after an `UnavailableError`.
"""

from __future__ import annotations

from collections.abc import Collection

from formation.core.app import Outcome, is_file_server, volume_paths
from formation.core.errors import ConflictError, DecodeError, UnavailableError
from formation.core.event import (
    Event,
    OwnershipTransferred,
    VmCopiesSet,
    VmDeleted,
    VmDesired,
    VmFailoverSet,
    VmRedefined,
    VmResized,
    VmRestricted,
    VmSleepSet,
    VmSubmitted,
    parse_event,
)
from formation.core.event.apps import AppReleased
from formation.core.event.volumes import VolumeAttached, VolumeDetached
from formation.core.failover import policy_of
from formation.core.intent import SignedIntent
from formation.core.own_names import own_name
from formation.core.spec import Definition, Desired, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.node.legacy.sealed_folders import check_keeps_folders
from formation.node.legacy.separate_view import SeparateView, separate_view
from formation.node.queries.local import LocalNode


class OlderSteps:
    """Follows the releases that older clients apply through this node."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._asked: dict[str, tuple[int, Definition]] = {}
        """For each existing VM, the last definition that a release has asked for, with that release's number."""

    def asked(self, vm_id: str, shown: SeparateView) -> Definition | None:
        """Return the definition for which a client may be waiting. Nothing else shows that it is reverting its release."""
        number, definition = self._asked.get(vm_id, (0, None))
        return definition if shown.is_applying and number == shown.app.releases[-1].number else None

    def is_needless(self, signed: SignedIntent) -> bool:
        """Whether a step of a release would change only what its client was shown.

        Raises:
          FormationError: the step must wait, or would cost data of which its client knows nothing.
        """
        local, view, owner = self._local, self._local.state.view, signed.account_id
        try:
            event = parse_event(signed.intent.verb, signed.intent.body)
        except DecodeError:
            return False
        vm = view.vm(signed.intent.object_id)
        if isinstance(event, AppReleased) and (released := view.app(owner, event.name)):
            check_keeps_folders(released, event)
        if isinstance(event, OwnershipTransferred) and vm and vm.owner == owner != event.to:
            _check_keeps_root(vm.spec)
        spec = event.spec if isinstance(event, VmSubmitted) else vm.spec if vm and vm.owner == owner else None
        app = view.app(owner, spec.app.app) if spec and spec.app else None
        shown = app and separate_view(local, app)
        if spec is None or not shown or not shown.is_applying:
            return False
        if isinstance(event, VmSubmitted):
            _check_released(local, shown, spec.named_volumes)
            absent = set(spec.named_volumes).difference(shown.app_vm.spec.named_volumes)
            if is_file_server(spec) and absent:
                raise ConflictError(
                    f"{own_name(shown.app_vm.spec.name)} lacks volume {min(absent)}", hint="run the command again"
                )
            return is_file_server(spec)
        if isinstance(event, VolumeAttached):
            _check_released(local, shown, [event.volume.name])
        if isinstance(event, VmRedefined):
            self._asked = {vm_id: each for vm_id, each in self._asked.items() if view.vm(vm_id)}
            self._asked[signed.intent.object_id] = shown.app.releases[-1].number, event.definition
        if spec.is_app_vm:
            return _is_needless_for_server(event, shown)
        return bool(spec.runs_in) and _is_needless_for_container(event, spec, shown)


def _check_keeps_root(spec: VmSpec) -> None:
    """To the client, a container is a VM, whose root disk goes to its new owner."""
    if spec.runs_in:
        raise ConflictError(
            f"{own_name(spec.name)} would leave {own_name(spec.runs_in)}, and lose the files that it has changed",
            hint=f"transfer a clone, which has them: formation vm clone {spec.name} NAME",
        )


def _is_needless_for_server(event: Event, shown: SeparateView) -> bool:
    match event:
        case VmRedefined() | VmResized() | VmDeleted():
            return True
        case VmDesired(desired=Desired.STOPPED):
            return not shown.app_vm.spec.is_in_maintenance
        case VolumeAttached(volume=volume):
            return volume.name in shown.app_vm.spec.named_volumes
        case VolumeDetached(name=name):
            return any(name in mounted_volumes(each.spec) for each in shown.app.releases[-1].services)
        case VmCopiesSet(policy=policy):
            return all(policy != each.copies for each in _wanted_app_vms(shown))
    return _is_overruled(event, shown)


def _is_needless_for_container(event: Event, container: VmSpec, shown: SeparateView) -> bool:
    wanted = next((each.spec for each in shown.releases[-1].services if each.spec.app == container.app), None)
    match event:
        case VolumeAttached(volume=volume):
            return volume_paths(container).get(volume.name) == volume.path
        case VolumeDetached(name=name) if wanted:
            return name in volume_paths(wanted) and name not in wanted.named_volumes
    return _is_overruled(event, shown)


def _is_overruled(event: Event, shown: SeparateView) -> bool:
    """Whether an event sets a policy of the whole VM, for which another service has a stricter value."""
    app_vms = _wanted_app_vms(shown)
    match event:
        case VmFailoverSet(policy=policy):
            return all(policy != policy_of(each) for each in app_vms)
        case VmSleepSet(sleep_after_s=after_s):
            return all(after_s != each.sleep_after_s for each in app_vms)
        case VmRestricted(only_on=only_on):
            return all(set(only_on) != set(each.only_on) for each in app_vms)
    return False


def _wanted_app_vms(shown: SeparateView) -> list[VmSpec]:
    """Return the app VM of the newest release, and of the one to which a failure goes back."""
    applied = [each for each in shown.app.releases if each.outcome is Outcome.APPLIED]
    specs = []
    for release in (shown.app.releases[-1], *applied[-1:]):
        specs += [each.spec for each in release.services if each.spec.is_app_vm]
    return specs


def _check_released(local: LocalNode, shown: SeparateView, names: Collection[str]) -> None:
    """A new VM could wait for a volume, but the running app VM cannot take one before its release."""
    for name in names:
        volume = local.state.view.volume(shown.app.owner, name)
        if volume is None:
            continue
        if volume.release or any(each.vm_id == shown.app_vm.vm_id for each in volume.releases):
            raise UnavailableError(f"volume {volume.name} has not been released yet", hint="run the command again")
