"""Offers a new app to use its data directories in place, if a volume would move their files to another file system.

Whoever keeps a project on a large or separate disk usually wants its data to stay there. The offer never changes a plan by
itself, so a script gets volumes, as it always has.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from formation.api.apps import LIST_FOLDERS
from formation.api.node import GET_STATUS
from formation.apps.deploy.proposal import AppPlan, InPlaceOffer
from formation.apps.engine.session import AppSession
from formation.compose.mapping.host_paths import resolved
from formation.core.app import MountKind
from formation.core.errors import NotFoundError
from formation.core.files.mounts import mount_of, mount_points_from, read_mounts
from formation.core.units import format_names

_NAMED_COUNT_MAX = 3


def with_in_place_offer(session: AppSession, plan: AppPlan, plan_with: Callable[[frozenset[Path]], AppPlan]) -> AppPlan:
    """Add the offer to a plan of files. `plan_with` plans again, with these paths as host folders."""
    directories = _data_directories(plan)
    if not directories or (node_device := _node_device(session)) is None:
        return plan
    apart: dict[Path, str] = {}
    for path, name in directories.items():
        # A volume would also get the files of the mounts inside its directory.
        places = (each for each in (path, *mount_points_from(path)) if device_of(each) not in (None, node_device))
        if (place := next(places, None)) is not None:
            apart[path] = os.path.join(name, *place.relative_to(path).parts)
    if not apart:
        return plan
    names = format_names(apart.values(), count_max=_NAMED_COUNT_MAX)
    text = f"{names} {'is' if len(apart) == 1 else 'are'} on another file system than the node's data"
    note = f"{text}, so a volume takes the space there instead; at a terminal, up offers to use the files in place"
    plan = plan.with_plan(replace(plan.plan, notes=(*plan.plan.notes, note)))
    return replace(plan, in_place=InPlaceOffer(reason=text, plan=partial(plan_with, frozenset(apart))))


def _data_directories(plan: AppPlan) -> dict[Path, str]:
    """Return the directories that a new app would keep in volumes, with their names. A mount of the whole project is code."""
    app = plan.definition
    if app is None or app.directory is None or plan.observed.members() or plan.observed.own_volumes:
        return {}
    project = resolved(app.directory)
    mounts = (mount for service in app.services for mount in service.bind_mounts)
    data = {resolved(project / each.source): each.source for each in mounts if each.kind is MountKind.DATA and not each.is_file}
    return {path: name for path, name in data.items() if not project.is_relative_to(path)}


def _node_device(session: AppSession) -> int | None:
    """Return the device that has the connected node's volumes; None unless this user can offer folders on its machine."""
    with suppress(NotFoundError):
        if not session.api.ssh and session.api.fetch(LIST_FOLDERS)["may_offer"]:
            data_dir = session.api.fetch(GET_STATUS)["node"]["data_dir"]
            # A node in a container has a path that this machine lacks.
            return device_of(Path(data_dir, "vms")) if os.path.isdir(data_dir) else None
    return None


def device_of(path: Path) -> int | None:
    """Return the device of the file system that has a path, or would have it."""
    with suppress(FileNotFoundError):
        # `stat` shows another device for each subvolume of one btrfs.
        if device := mount_of(resolved(path), read_mounts()).device:
            return os.makedev(*map(int, device.split(":")))
    for each in (path, *path.parents):
        with suppress(OSError):
            return each.stat().st_dev
    return None
