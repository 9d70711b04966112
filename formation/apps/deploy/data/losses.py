"""Finds the data that a service would start without. Pure.

This compares what a service sees at each path before and after, by its VM's specs alone. So it holds for every edit, whatever
the mapping of the files has made of it.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

from formation.apps.deploy.data.history import has_run, path_volumes
from formation.apps.planning.contents import services_of
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.compose.names import is_data_volume
from formation.core.app import MountKind, ServiceRelease
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.images.tag import short_name
from formation.core.model.workload.copied import TREE_DIRECTORY, hidden_path
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions
from formation.core.model.workload.host.attached import NasMount
from formation.core.own_names import own_volume
from formation.core.spec import VmSpec


@dataclass(frozen=True, slots=True)
class _Files:
    """What a path in a guest leads to."""

    store: str = ""
    """The name of a volume or share; empty: files that do not last, as in a copy or a tmpfs."""
    subpath: str = ""
    """Empty, or with a leading slash."""
    is_share: bool = False

    def contains(self, other: _Files) -> bool:
        return (self.store, self.is_share) == (other.store, other.is_share) and is_at_or_below(other.subpath, self.subpath)


_View = dict[str, _Files]
# No share has this name.
_NAS = "NAS"


def data_questions(target: Target, observed: Observed, *, moved: Collection[str] = ()) -> Iterator[str]:
    """Yield a question for each path at which a service would no longer find its data.

    Args:
      moved: the volumes and shares whose files the plan moves to their new place.
    """
    releases = [release for release in observed.releases if has_run(release)]
    before = {service.name: service for service in services_of(releases)}
    last = {service.name for service in releases[-1].services} if releases else set()
    views = {service.name: _view(service.spec) for service in target.services}
    gone = [old for name, old in before.items() if name not in views and name not in target.untouched]

    def lost_by(new: ServiceRelease) -> Iterator[tuple[ServiceRelease, str, _Files]]:
        """Yield each path at which a service lacks the files that it, or its predecessor, had there."""
        view = views[new.name]
        if new.name in before:
            for path, files in _lost(_view(before[new.name].spec), view):
                yield before[new.name], path, files
            return
        # It may be a renamed service, if nobody else takes that one's data.
        for old in gone:
            for path, files in _lost(_view(old.spec), view):
                if _is_mounted(files, views.values()):
                    continue
                has_same_path = old.name in last and _at(view, path) is not None
                if _repository(old) == _repository(new) or has_same_path:
                    yield old, path, files

    for new in target.active_services:
        for old, path, files in lost_by(new):
            if files.store not in moved and _may_have_data(files, observed):
                yield _question(new.name, old, path, files, observed, is_hidden=path not in _view(old.spec))


def _is_mounted(files: _Files, views: Iterable[_View]) -> bool:
    """Whether any of these services has the files within one of its mounts."""
    mounts = chain.from_iterable(view.values() for view in views)
    return any(mount.contains(files) for mount in mounts)


def _view(spec: VmSpec) -> _View:
    """Return a service's mounts by path."""
    if spec.is_app_vm:
        return {}
    guest = spec.guest or GuestOptions()
    view = dict.fromkeys([each.path for each in guest.tmpfs] + [each.path for each in guest.copied], _Files())
    view |= {each.path: _Files(each.name) for each in spec.volumes}
    view |= {each.path: _Files(each.volume, f"/{each.subpath}".rstrip("/")) for each in guest.shared}
    view |= {each.path: _Files(each.name, is_share=True) for each in spec.shares}
    view |= {each.path: _nas_files(each) for each in spec.nas_mounts}
    sources = view | {hidden_path(each.volume): _Files(each.volume) for each in guest.copied if each.volume}
    view |= {each.path: _at(sources, f"{each.source}/{each.subpath}".rstrip("/")) or _Files() for each in guest.bound or ()}
    return {path: files for path, files in view.items() if posixpath.dirname(path) not in (TREE_DIRECTORY, EXPORTS_DIRECTORY)}


def _nas_files(mount: NasMount) -> _Files:
    """The server does not count, because a NAS may get another name or address."""
    return _Files(_NAS, f"{mount.volume.export.rstrip('/')}/{mount.subpath}".rstrip("/"), is_share=True)


def _at(view: _View, path: str) -> _Files | None:
    """Return what a path leads to; None: the root disk."""
    mount = max((each for each in view if is_at_or_below(path, each)), key=len, default=None)
    if mount is None:
        return None
    return _Files(view[mount].store, view[mount].subpath + path.removeprefix(mount), view[mount].is_share)


def _lost(old: _View, new: _View) -> Iterator[tuple[str, _Files]]:
    """Yield the paths that no longer lead to their data. A mount may move, unless something else takes its place."""
    for path in sorted({*old, *new}):
        had, has = _at(old, path), _at(new, path)
        if had is None or not had.store or had == has:
            continue
        places = (each + had.subpath.removeprefix(files.subpath) for each, files in new.items() if files.contains(had))
        moved_to = next((place for place in places if _at(new, place) == had), "") if has is None else ""
        if not moved_to:
            yield path, had
            continue
        for inner in sorted(each for each in new if each.startswith(f"{moved_to}/")):
            former = path + inner.removeprefix(moved_to)
            covered = _at(old, former)
            if covered is not None and had.contains(covered) and covered != new[inner]:
                yield former, covered


def _may_have_data(files: _Files, observed: Observed) -> bool:
    """Whether a service may have written to these files.

    Version 0.2.0 gave a read-only mount of an empty directory a volume, which nobody can have written to.
    """
    if files.is_share or files.store not in observed.volumes:
        return files.is_share
    volumes = chain.from_iterable(service.spec.volumes for service in observed.released_services)
    is_written = any(each.name == files.store and not each.is_read_only for each in volumes)
    return is_written or is_data_volume(files.store) or files.store not in path_volumes(observed)


def _repository(service: ServiceRelease) -> str:
    return short_name(service.spec.image_name)


def _question(name: str, old: ServiceRelease, path: str, files: _Files, observed: Observed, *, is_hidden: bool) -> str:
    subject = f"service {name} would start without {'any' if is_hidden else 'the'} data that {old.name} has at {path}"
    if files.store == _NAS:
        return f"{subject}, which stays in {files.subpath or '/'} on its NAS"
    if files.is_share:
        is_folder = any(each.kind is MountKind.HOST for each in old.bind_mounts or ())
        return f"{subject}, which stays in its {'host folder' if is_folder else f'share {files.store}'}"
    origin = path_volumes(observed).get(files.store)
    volume = f"of {origin}" if origin else own_volume(files.store, observed.origins)
    stays = f"which stays in the volume {volume}"
    if is_hidden:
        return f"{subject}, {stays}, below the new mount"
    mount = f"list {path} under volumes, and add `x-formation: {{mounts: {{{path}: {{volume: {files.store}}}}}}}`"
    has_single_files = any(each.is_file and each.volume == files.store for each in old.bind_mounts or ())
    is_whole = files.subpath.count("/") <= is_data_volume(files.store) and not has_single_files
    alternative = f", or {mount}" if is_whole else ""
    return f"{subject}, {stays} (to keep using it, undo the edit{alternative})"
