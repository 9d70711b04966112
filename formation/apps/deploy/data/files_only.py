"""Narrows a target to the edits of mounted files, which is all that a start or a restart applies in Docker. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Any

from msgspec.structs import replace

from formation.apps.planning.changes import definition_changes
from formation.apps.planning.contents import shared_mounts
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.apps.planning.targets import target_of_release, working_release
from formation.core.app import MountKind, ServiceRelease
from formation.core.spec.architectures import image_fields, images_of


def with_files_only(target: Target, observed: Observed, services: Collection[str]) -> Target:
    """Return the target that keeps what is deployed, except for the copied files of these services.

    Copied files travel with a service's environment, so an edit of that arrives with them.
    """
    release = working_release(observed) or (observed.releases[-1] if observed.releases else None)
    released = release.services if release else ()
    deployed = [each for each in released if each.name in services and observed.members(each.name)]
    existing = {vm.spec.app.service for vm in observed.members() if vm.spec.app}
    if release is None or not deployed:
        return Target(services=(), untouched=frozenset(existing))
    servers = {each.spec.runs_in for each in deployed if each.spec.runs_in}
    for service in deployed:
        servers.update(mount.server for mount in shared_mounts(service.spec))
    active = {each.name for each in released if each in deployed or each.spec.name in servers}
    others = existing | {each.name for each in released}
    kept = target_of_release(release, observed, untouched=others - active)
    wanted = {each.name: each for each in target.services}
    found, notes = [], []
    for old in kept.services:
        new = wanted.get(old.name, old) if old.name in active else old
        edited = _with_copies(old, new) if _has_edits(old, new) else old
        if edited is None:
            notes.append(f"edits of the files of {old.name} need formation up, because its definition has changed too")
        found.append(edited or old)
    return dataclasses.replace(kept, services=tuple(found), untouched=frozenset(others - active), notes=tuple(notes))


def _copies(service: ServiceRelease) -> set[str]:
    return {each.digest for each in service.bind_mounts or () if each.kind in (MountKind.CONFIGURATION, MountKind.COPY)}


def _has_edits(old: ServiceRelease, new: ServiceRelease) -> bool:
    if old.bind_mounts and new.bind_mounts:
        return _copies(old) != _copies(new)
    has_copies = old.spec.guest is not None and bool(old.spec.guest.copied)
    return has_copies and (old.spec.secrets, old.copied) != (new.spec.secrets, new.copied)


def _with_copies(old: ServiceRelease, new: ServiceRelease) -> ServiceRelease | None:
    """Return the deployed service with the new files; None if they do not fit it."""
    images = image_fields(images_of(new.spec))
    disk_gib = max(old.spec.disk_gib, new.spec.disk_gib)
    spec = replace(old.spec, secrets=new.spec.secrets, **images, disk_gib=disk_gib)
    is_same_image = new.bases.items() <= old.bases.items()
    if not is_same_image or definition_changes(spec, replace(spec, guest=new.spec.guest, env=new.spec.env)):
        return None
    if old.spec.named_volumes != new.spec.named_volumes:
        return None
    bases: dict[str, Any] = {"base_image": new.base_image, "other_base_images": new.other_base_images}
    return replace(old, spec=spec, **bases, copied=new.copied, bind_mounts=new.bind_mounts)
