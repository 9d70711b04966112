"""Tells the host folders that hold an app's state from its libraries, and decides whether the app gets a mirror.

A kind is guessed once, and is then a value of the account. No promise of consistency depends on the guess: state that turns out
large becomes a library, and the databases in a library are state.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from formation.apps.deploy.data.common_paths import PathUse, tied_node_id
from formation.apps.deploy.data.folder_names import has_state_name, is_in_state_directory, is_library_name
from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import specs_of
from formation.apps.planning.observed import Observed
from formation.backup.folders.choice import include_command
from formation.backup.folders.messages import FolderResult
from formation.client.backups.folders import folder_choices, folder_kinds, measure_folder
from formation.client.vm_request import nodes_older_than
from formation.compose.definition import AppDefinition, HostFolder, ServiceDefinition
from formation.compose.mapping.known_images import is_database
from formation.core.model.trial_period import FINISH_COMMAND, advertised_by, awaited_period, describe_period
from formation.core.share import folder_share_name
from formation.core.spec.mirrors import GUESSED_STATE_SIZE_MAX_BYTES, FolderKind, mirror_of, written_host_paths
from formation.core.units import format_names, format_size
from formation.releases import Capability

_NAMED_COUNT_MAX = 3

_Use = tuple[ServiceDefinition, HostFolder]
"""A service with its mount of a host folder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KindPlan:
    """What a deployment does about the state in an app's host folders."""

    has_mirror: bool = False
    question: str = ""
    """For an app that was deployed without a mirror. It gets one only if this is confirmed."""
    kinds: Mapping[str, FolderKind] = field(default_factory=dict)
    """The kinds to record, by share."""
    included: tuple[str, ...] = ()
    """The shares of the state folders that the question adds to the backups."""
    states: frozenset[str] = frozenset()
    """The shares of the folders that go back with a failed update."""
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What a folder's kind is guessed from."""

    path: Path
    targets: Sequence[str]
    """Where the services mount it."""
    is_file: bool = False
    is_database: bool = False
    size: FolderResult | None = None
    writers: Sequence[str] = ()
    """The other projects that write to it, or to a directory in it."""
    readers: Sequence[str] = ()
    """Those that mount exactly this folder."""


def guess_kind(evidence: Evidence) -> tuple[FolderKind, str]:
    """Return a folder's kind, and why it is a library if it is one. Pure."""
    targets, size = evidence.targets, evidence.size
    if evidence.writers:
        return FolderKind.LIBRARY, f"{format_names(evidence.writers, count_max=_NAMED_COUNT_MAX)} can write there too"
    if size is not None and size.size_bytes > GUESSED_STATE_SIZE_MAX_BYTES:
        return FolderKind.LIBRARY, f"it has over {format_size(GUESSED_STATE_SIZE_MAX_BYTES)}"
    if evidence.is_file:
        return (FolderKind.LIBRARY, "it is a log") if evidence.path.suffix == ".log" else (FolderKind.GUESSED_STATE, "")
    if any(map(has_state_name, targets)):
        return FolderKind.GUESSED_STATE, ""
    if any(is_library_name(PurePosixPath(each).name) for each in (*targets, evidence.path.name)):
        return FolderKind.LIBRARY, "of its name"
    if evidence.is_database or any(map(is_in_state_directory, targets)):
        return FolderKind.GUESSED_STATE, ""
    if evidence.readers:
        return FolderKind.LIBRARY, f"{format_names(evidence.readers, count_max=_NAMED_COUNT_MAX)} can read it too"
    if size is not None and not size.is_size_complete:
        return FolderKind.LIBRARY, "it has very many files"
    return FolderKind.GUESSED_STATE, ""


def plan_kinds(
    session: AppSession, app: AppDefinition, observed: Observed, others: Sequence[PathUse], *, may_ask: bool
) -> KindPlan:
    """Plan for an app whose services are tied to their nodes. Nothing is changed."""
    released_specs = specs_of(observed.released_services)
    had_mirror = any(mirror_of(spec) for spec in released_specs)
    choices = folder_choices(session.api, session.owner)
    uses = {path: users for path, users in _written_uses(app).items() if choices.get(folder_share_name(path), True)}
    if not uses:
        return KindPlan(has_mirror=had_mirror)
    if nodes_older_than(Capability.MIRRORS.since, session.nodes()):
        when = f"once all nodes have version {Capability.MIRRORS.since}"
        if period := awaited_period(Capability.MIRRORS.since, map(advertised_by, session.nodes())):
            when = f"after {describe_period(period)}; {FINISH_COMMAND} ends it now"
        note = f"state in host folders is protected like a volume {when}"
        return KindPlan(has_mirror=had_mirror, notes=(note,))
    apart = {path for path, users in uses.items() if _has_own_vm(users)}
    files = {path for path, users in uses.items() if _is_file(users)}
    notes = [_apart_note(path, is_file=path in files) for path in sorted(apart)]
    recorded = folder_kinds(session.api, session.owner)
    kinds: dict[str, FolderKind] = {}
    decided: dict[Path, FolderKind] = {}
    for path in sorted(uses.keys() - apart):
        share = folder_share_name(path)
        evidence = _evidence(path, uses[path], observed, others)
        kind, why = recorded.get(share), ""
        if kind is None:
            first_service, _ = uses[path][0]
            node_id = tied_node_id(first_service)
            kind, why = guess_kind(dataclasses.replace(evidence, size=measure_folder(session, node_id, path)))
        elif kind is FolderKind.GUESSED_STATE and share in _written_by_others(observed):
            kind, why = guess_kind(evidence)
        if recorded.get(share) is not kind:
            kinds[share] = kind
        # A mirror has the databases of a library, but nothing of a file that is no state.
        if kind.is_state or path not in files:
            decided[path] = kind
        notes.append(_note(path, kind, why, is_file=path in files))
    earlier = written_host_paths(released_specs)
    states = {folder_share_name(path): str(path) for path, kind in decided.items() if kind.is_state}
    if not decided or had_mirror or not earlier:
        return KindPlan(has_mirror=had_mirror or bool(decided), kinds=kinds, states=frozenset(states), notes=tuple(notes))
    if not may_ask:
        return KindPlan(
            notes=("its host folders stay as they were, without undo or copies; to change that: formation up --yes",)
        )
    subject = ", ".join(states.values()) or "the databases in its host folders"
    return KindPlan(
        question=f"this protects {subject} like a volume, with a copy that takes as much space again",
        kinds=kinds,
        included=tuple(share for share in states if share not in choices),
        states=frozenset(states),
        notes=tuple(notes),
    )


def _written_uses(app: AppDefinition) -> dict[Path, list[_Use]]:
    uses: dict[Path, list[_Use]] = {}
    for service in app.services:
        for folder in service.folders:
            if not folder.is_read_only:
                uses.setdefault(folder.source, []).append((service, folder))
    return uses


def _has_own_vm(users: Sequence[_Use]) -> bool:
    return any(service.container is None for service, _ in users)


def _is_file(users: Sequence[_Use]) -> bool:
    return any(folder.is_file for _, folder in users)


def _evidence(path: Path, users: Sequence[_Use], observed: Observed, others: Sequence[PathUse]) -> Evidence:
    written = _written_by_others(observed)
    writers = {app for share, app in written.items() if share == folder_share_name(path)}
    for use in others:
        if not use.path.is_relative_to(path):
            continue
        is_writer = use.may_change if use.kind is None else folder_share_name(use.path) in written
        if is_writer:
            writers.add(use.app)
    readers = {use.app for use in others if use.path == path}
    return Evidence(
        path=path,
        targets=[folder.path for _, folder in users],
        is_file=_is_file(users),
        is_database=any(is_database(service.image) for service, _ in users),
        writers=sorted(writers),
        readers=sorted(readers),
    )


def _written_by_others(observed: Observed) -> dict[str, str]:
    """Map each share that another app writes to, to that app."""
    writers: dict[str, str] = {}
    for vm in observed.vms.values():
        spec = vm.spec
        if spec.app and spec.app.app != observed.name and not spec.clone_of:
            writers |= dict.fromkeys(written_host_paths([spec]), spec.app.app)
    return writers


def _note(path: Path, kind: FolderKind, why: str, *, is_file: bool) -> str:
    command = include_command(str(path))
    if kind.is_state:
        option = "--off" if is_file else "--library"
        return f"{path} is state: it is backed up, undone and copied with the volumes; to change that: {command} {option}"
    if is_file:
        return f"{path} has no backups, undo or copies{why and ' because '}{why}; to change that: {command} --state"
    subject = f"{path} is a library{why and ' because '}{why}"
    return f"{subject}: it never goes back, and a second machine would lack it; to change that: {command} --state"


def _apart_note(path: Path, *, is_file: bool) -> str:
    effect = "has no backups, undo or copies" if is_file else "is treated as a library, without undo or copies"
    return f"{path} {effect}, because a service with a VM of its own writes to it"
