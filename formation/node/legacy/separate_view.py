"""Shows an app to clients before version 0.4.0 as they would have deployed it: with a VM for each service.

Such a client compares its files with the app's releases and VMs, and acts on every difference. So a container appears with its
own volumes, and the app VM as the file server of the shared ones, or not at all. The state machine turns the client's releases
and definitions back (`core.spec.layout`). Its other steps may concern only what it was shown, and are then skipped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from formation.api.vms import ShownVm
from formation.client.vms.containers import with_inherited
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease, is_file_server, to_older_service, was_reverted
from formation.core.errors import UsageError
from formation.core.model.workload.guest import GuestOptions
from formation.core.spec import (
    VOLUME_COUNT_MAX,
    Definition,
    VmPhase,
    VmRecord,
    VmSpec,
    definition_of,
    with_definition,
    without_history,
)
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.layout import contained_definition, layout_of, options_of, unshared_volumes
from formation.core.spec.legacy import OPTIONS_VARIABLE, options_text, to_older_form
from formation.node.queries.local import LocalNode

_POLICIES = ("failover_s", "when_cut_off", "sleep_after_s", "only_on")
_SERVER_FIELDS = (*_POLICIES, "copies", "name", "app", "networks", "disk_gib", "is_root_growing")


def separate_view(local: LocalNode, app: AppRecord) -> SeparateView | None:
    """Return an app's view, unless the client must see its app VM to create, recover or delete it (`core.spec.legacy`)."""
    view, apps = local.state.view, local.state.replica.state.apps
    newest = app.releases[-1]
    members = [vm for vm in view.vms() if vm.owner == app.owner and vm.spec.app and vm.spec.app.app == app.name]
    app_vm = next((vm for vm in members if vm.spec.is_app_vm), None)
    if app_vm is None:
        return None
    found = SeparateView(app, app_vm, members, apps.older_releases(app.owner, app.name))
    if found.is_applying:
        return found
    is_reachable = app_vm.placement is not None and local.is_reachable_member(app_vm.placement.node_id)
    is_settled = newest.outcome not in (Outcome.APPLYING, Outcome.REMOVED)
    return found if is_reachable and is_settled and layout_of([vm.spec for vm in members]) else None


@dataclass(frozen=True)
class SeparateView:
    """One app at one moment."""

    app: AppRecord
    app_vm: VmRecord
    members: list[VmRecord]
    sent: dict[int, AppRelease]
    """The releases of older clients as they have sent them, by number."""

    @property
    def is_applying(self) -> bool:
        """Whether an older client is applying the newest release."""
        newest = self.app.releases[-1]
        return newest.outcome is Outcome.APPLYING and newest.number in self.sent

    @cached_property
    def releases(self) -> tuple[AppRelease, ...]:
        """The app's releases, the newest last."""
        return tuple(map(self._release, self.app.releases))

    def _release(self, release: AppRelease) -> AppRelease:
        if self.is_applying and release is self.app.releases[-1]:
            return self.sent[release.number]
        older = self.sent.get(release.number) or separated_release(self.app.name, release)
        stored = {each.name: each.spec for each in release.services}
        return replace(older, services=tuple(self._with_options(each, stored.get(each.name)) for each in older.services))

    def _with_options(self, service: ServiceRelease, stored: VmSpec | None) -> ServiceRelease:
        """Add a container's options if a rollback would have to bring them back."""
        if stored is None or not stored.runs_in:
            return service
        present = [vm.spec for vm in self.members if vm.spec.app == stored.app]
        env = {name: value for name, value in service.spec.env.items() if name != OPTIONS_VARIABLE}
        is_missing = len(present) < (stored.scaling.replicas_max if stored.scaling else 1)
        if all(each.runs_in for each in present) and (is_missing or options_of(present[0]) != options_of(stored)):
            env[OPTIONS_VARIABLE] = options_text(options_of(stored))
        return replace(service, spec=replace(service.spec, env=env))

    @cached_property
    def _latest_first(self) -> list[AppRelease]:
        return sorted(self.releases, key=lambda each: (was_reverted(each), -each.number))

    def _server(self) -> VmSpec | None:
        """Return the file server of the release in use, or else of the one to which a failure would go back."""
        applied = [each for each in self._latest_first if self.is_applying and each.outcome is Outcome.APPLIED]
        return next(filter(is_file_server, _specs_in([self._latest_first[0], *applied[:1]])), None)

    def rows(self, vm: VmRecord, shown: ShownVm, asked: Definition | None) -> Iterator[ShownVm]:
        """Yield the row of the app VM or of a container in the list of VMs, if it has one. See `OlderSteps.asked`."""
        if vm.spec.runs_in:
            spec = self._as_vm(vm.spec, msgspec.convert(with_inherited(shown)["spec"], VmSpec), asked)
            # The client takes a backup only of a VM that has disks.
            shown["status"]["has"] = msgspec.to_builtins((self.app_vm if spec.volumes else vm).status.has)
        elif server := self._server():
            spec = _as_server(vm.spec, with_definition(server, asked) if asked else server)
            shown["serving"] = shown["phase"] == VmPhase.RUNNING
            if self.is_applying:
                # Its stop is skipped, and the client does not wait for that of an unplaced VM.
                shown["placement"] = None
        else:
            return
        yield shown | {"spec": msgspec.to_builtins(spec)}

    def _as_vm(self, container: VmSpec, inherited: VmSpec, asked: Definition | None) -> VmSpec:
        """Each field is that of the closest release, unless the container really differs in it."""
        actual = definition_of(container)
        unshared = unshared_volumes(container, [vm.spec for vm in self.members])
        versions = [spec for spec in _specs_in(self._latest_first) if spec.app == container.app]
        if asked and versions:
            versions.insert(0, with_definition(versions[0], asked))
        compared = []
        for each in versions:
            disks = mounted_volumes(container) if definition_of(each) == asked else unshared.union(each.named_volumes)
            # One account's invalid release must not break the list for all.
            with suppress(UsageError):
                expected = contained_definition(definition_of(each), container, self.app_vm.spec, disks)
                compared.append((each, _differences(actual, expected)))
        if not compared:
            return to_older_form(container)
        closest, differences = min(compared, key=lambda pair: len(pair[1]))
        definition = replace(definition_of(closest), **{name: getattr(actual, name) for name in differences - {"options"}})
        served = {each.volume for each in (closest.guest.shared if closest.guest else ())}
        volumes = tuple(each for each in inherited.volumes if each.name not in served)
        return replace(
            with_definition(container, definition),
            **{name: getattr(compared[0][0], name) for name in _POLICIES},
            volumes=volumes,
            named_volumes=tuple(name for name in inherited.named_volumes if name not in served),
            copies=inherited.copies if volumes else closest.copies,
        )


def separated_release(app: str, release: AppRelease) -> AppRelease:
    """Return a release with a VM for each service, as far as VMs can have its volumes."""
    # Few nodes ever need the planner, which takes long to import.
    from formation.node.legacy.separate_release import separated

    services = tuple(map(to_older_service, separated(app, release.services)))
    networks = set(release.networks)
    for service in services:
        if is_file_server(service.spec):
            networks.update(service.spec.networks)
    return replace(release, services=services, networks=tuple(sorted(networks)))


def repeatable_release(app: str, release: AppRelease) -> AppRelease:
    """An older client refuses to create a VM with many volumes. It can give each service a VM, unless that needs NFS."""
    if any(len(each.spec.volumes) > VOLUME_COUNT_MAX for each in release.services):
        separate = separated_release(app, release)
        if not any(is_file_server(each.spec) for each in separate.services):
            return separate
    return replace(release, services=tuple(map(to_older_service, release.services)))


def _specs_in(releases: Iterable[AppRelease]) -> Iterator[VmSpec]:
    for release in releases:
        for service in release.services:
            yield service.spec


def _as_server(app_vm: VmSpec, server: VmSpec) -> VmSpec:
    volumes = tuple(each for each in app_vm.volumes if each.name in server.named_volumes)
    return replace(
        with_definition(without_history(app_vm), definition_of(server)),
        **{name: getattr(server, name) for name in _SERVER_FIELDS},
        volumes=volumes,
        named_volumes=tuple(each.name for each in volumes),
        snapshots=(),
    )


def _differences(first: Definition, second: Definition) -> set[str]:
    """Return the names of the fields that differ. A container's options count as the field `options`."""

    def fields_of(definition: Definition) -> dict[str, object]:
        guest = definition.guest or GuestOptions()
        rest = (replace(guest, container=UNSET, is_offline=UNSET, shared=()), set(guest.shared))
        return asdict(definition) | {"guest": rest, "options": guest.container}

    others = fields_of(second)
    return {name for name, value in fields_of(first).items() if value != others[name]}
