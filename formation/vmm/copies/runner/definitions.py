"""Collects the definitions and secrets that a point stores beside its disks."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from formation.backup.attachment import Attachment, StoredContainer, encode_attachment, fitted
from formation.backup.index import ATTACHMENT_SIZE_MAX_BYTES
from formation.core.app import release_in_use
from formation.core.errors import FormationError
from formation.core.model.secret import encode_secrets
from formation.core.spec import Desired, VmRecord, VmSpec
from formation.core.spec.architectures import running_architecture, spec_on
from formation.core.spec.containers import containers_of, without_restores
from formation.core.spec.definition import without_history
from formation.vmm.copies.context import CopyContext


async def attachment_of(context: CopyContext, record: VmRecord) -> bytes:
    """Return the definition and secrets of a VM and of its containers, as a point stores them."""
    secrets = await context.secrets.find(record)
    attachment = Attachment(
        spec=_at_rest(record.spec),
        secrets=b"" if secrets is None else encode_secrets(secrets),
        containers=await _containers(context, record) if record.spec.is_app_vm else (),
    )
    return encode_attachment(fitted(attachment, ATTACHMENT_SIZE_MAX_BYTES))


async def _containers(context: CopyContext, app_vm: VmRecord) -> tuple[StoredContainer, ...]:
    services = {spec.name: ("", spec) for spec in _released(context, app_vm)}
    for record in containers_of(app_vm.vm_id, context.state.view.vms()):
        if not record.spec.stands_in_for:
            services[record.spec.name] = (record.vm_id, record.spec)
    stored = []
    for _, (vm_id, spec) in sorted(services.items()):
        secrets = b""
        # One service's missing secrets must not keep the data of all from being copied. A restore says that they are absent.
        with suppress(FormationError):
            secrets = await context.secrets.of_account(app_vm.owner, spec.secrets) if spec.secrets else b""
        at_rest = msgspec.structs.replace(_at_rest(spec), runs_in_id=msgspec.UNSET, maintenance_generation=msgspec.UNSET)
        stored.append(StoredContainer(vm_id=vm_id, spec=at_rest, secrets=secrets))
    return tuple(stored)


def _released(context: CopyContext, app_vm: VmRecord) -> list[VmSpec]:
    """Return an app VM's services from its last release. Its last point is taken after its containers are deleted."""
    name, member = app_vm.spec.name, app_vm.spec.app
    apps = (app for app in context.state.view.apps() if member and (app.owner, app.name) == (app_vm.owner, member.app))
    releases = [release for app in apps for release in app.releases if any(each.spec.name == name for each in release.services)]
    return [each.spec for each in release_in_use(releases).services if each.spec.runs_in == name] if releases else []


def _at_rest(spec: VmSpec) -> VmSpec:
    """Return a spec without its history and its requests to start, stop or restore, so that those alone make no new point.

    The revision stays: a restore compares it with the one that added each volume.
    """
    spec = spec_on(without_restores(without_history(spec)), running_architecture(spec))
    return msgspec.structs.replace(spec, desired=Desired.RUNNING, generation=0, boot_generation=0, recovery=None)
