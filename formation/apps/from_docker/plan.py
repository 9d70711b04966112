"""Plans a move. It finds what can be known to fail while the project still runs in Docker, and changes nothing."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from formation.apps.deploy.data.move_record import HandoverRecord, MoveRecord, has_started, read_handover, read_move
from formation.apps.deploy.data.request import Request
from formation.apps.deploy.plan_files import plan_files
from formation.apps.deploy.proposal import AppPlan
from formation.apps.engine.session import AppSession
from formation.apps.from_docker.containers import Containers, has_lasting_restart
from formation.apps.from_docker.engine import Docker
from formation.apps.from_docker.images import find_images
from formation.apps.from_docker.move import Move, has_run_since
from formation.apps.from_docker.objects import Inventory
from formation.apps.from_docker.survey import (
    NAMED_COUNT_MAX,
    Findings,
    VolumeCopy,
    find_copies,
    named_copies,
    survey,
)
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Problem
from formation.client.images.session import ImageSession
from formation.client.trees.local import denied_error
from formation.compose.definition import AppDefinition
from formation.compose.mapping.host_paths import Content, content_of, is_system_path, resolved
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.own_names import Origins, own_volume, own_volumes
from formation.core.units import GIB, format_count, format_names, format_size

_WITHOUT_FILES = (Content.ABSENT, Content.EMPTY)


def plan_move(session: AppSession, images: ImageSession, app: AppDefinition, request: Request) -> AppPlan:
    """Plan a move, or the rest of one. For an app that has moved already, the plan is an ordinary one."""
    if app.is_selection or request.build or request.pull == "always" or request.recreated or request.stopped:
        message = "a move from Docker takes the whole project as it runs there"
        raise UsageError(message, hint="omit the services, --build, --pull and --force-recreate; update the app afterwards")
    docker = Docker()
    observed = session.observe(app)
    record, handover = read_move(session), read_handover(session)
    if handover is not None and (handover.phase, handover.release) == ("copying", observed.number):
        message = f"cannot move {app.name} from Docker: its move to Docker was not finished, so its newest data is here"
        raise ConflictError(message, hint="omit --from-docker, or finish that move: formation down --to-docker")
    inventory = docker.inventory(app.project_names.project if app.project_names else app.name)
    request = replace(request, pull=request.pull or "missing")
    move = Move(session, images, Containers(docker, inventory.project, app), inventory, record)
    if record is not None and is_copied(record, inventory, observed):
        is_unfinished = record.phase == "starting" and observed.number <= record.release
        findings = Findings(notes=[f"{app.name} has its data from Docker already, so nothing is copied"])
        plan = _with_findings(plan_files(session, images, app, request), findings)
        return replace(plan, docker_move=replace(move, is_copied=True) if is_unfinished else None)
    _check_is_in_docker(app, inventory)
    is_leftover = record is not None and record.phase == "copying" and observed.number <= record.release
    if observed.members() and (has_started(observed) or not is_leftover):
        raise ConflictError(
            f"cannot move {app.name} from Docker: it is deployed here already",
            hint="to keep it, run docker compose stop and omit --from-docker; "
            f"to take Docker's data instead, first run formation down -p {app.name}",
        )
    request = replace(
        request, local_images=find_images(docker, inventory, app), freed_ports=_ports_in_use(inventory), is_move=True
    )
    missing = {each.destination for each in named_copies(app, inventory)} - observed.volumes.keys()
    return _with_move(move, plan_files(session, images, _creating(app, missing), request), handover)


def is_copied(record: MoveRecord, inventory: Inventory, observed: Observed) -> bool:
    """Whether the volumes here have all that Docker has written."""
    is_complete = record.phase in ("starting", "done") and observed.volumes.keys() >= set(record.volumes)
    # While the app was down, Docker may have run containers that have been removed since.
    is_certain = bool(observed.members() or (observed.releases and inventory.containers))
    return is_complete and is_certain and not has_run_since(record, inventory.containers)


def resumable_volumes(record: MoveRecord | None, inventory: Inventory, observed: Observed) -> set[str]:
    """Return the volumes that a killed command has begun to fill, if nothing has run since on either side."""
    services = [vm.spec for vm in observed.members() if not vm.spec.is_app_vm]
    if record is None or (record.phase, record.release) != ("copying", observed.number) or not services:
        return set()
    is_untouched = not any(spec.generation for spec in services) and not has_run_since(record, inventory.containers)
    return set(record.volumes) if is_untouched else set()


def _ports_in_use(inventory: Inventory) -> frozenset[str]:
    """Return the ports, such as `80/tcp`, that the project's running containers publish."""
    ports: set[str] = set()
    for container in inventory.containers:
        if container.state.running:
            ports |= {f"{port}/{transport}" for _, port, transport in container.ports}
    return frozenset(ports)


def _bind_mount_volumes(plan: AppPlan) -> set[str]:
    """Return the volumes that get the files of a bind mount."""
    volumes: set[str] = set()
    for service in plan.target.services:
        volumes |= {mount.volume for mount in service.bind_mounts or () if mount.volume}
    return volumes


def _with_move(move: Move, plan: AppPlan, handover: HandoverRecord | None) -> AppPlan:
    """Add the move to the plan of an ordinary deployment."""
    assert plan.definition is not None
    # In the files' own volumes, the external ones are still marked.
    app = replace(plan.definition, volumes=move.containers.app.volumes)
    inventory, observed = move.inventory, plan.observed
    copies = find_copies(app, inventory, {*plan.target.volumes, *plan.target.external_volumes})
    findings = survey(app, inventory, copies)
    with_data = {name for name, volume in observed.volumes.items() if volume.node_id or volume.written_ms}
    moved_before = move.record.volumes if move.record else ()
    foreign = with_data - {*observed.own_volumes, *moved_before, *(handover.volumes if handover else ())}
    skipped = [each for each in copies if each.destination in foreign]
    for copy in skipped:
        findings.questions.append(
            f"{copy.label} would not be copied, "
            f"because the volume {own_volume(copy.destination, plan.origins)} has data already"
        )
    copies = [each for each in copies if each.destination not in foreign]
    sent = _bind_mount_volumes(plan) - foreign
    filled = sorted({each.destination for each in copies} | sent)
    resumed = resumable_volumes(move.record, inventory, observed)
    if outdated := sorted(with_data.intersection(filled) - resumed):
        names = format_names((own_volume(name, plan.origins) for name in outdated), count_max=NAMED_COUNT_MAX)
        findings.questions.append(f"Docker's data would replace what is in {names} now, which stays in formation disk list")
    _check_paths(app, inventory, findings)
    findings.problems += (*_unreadable_files(plan), *_unfit_volumes(move, plan, copies, resumed))
    _describe(inventory, copies, findings, plan.origins)
    move = replace(move, copies=copies, filled=filled, outdated=outdated)
    return replace(_with_findings(plan, findings), docker_move=move)


def _creating(app: AppDefinition, names: Collection[str]) -> AppDefinition:
    """Return the app as if it created these volumes, so that a plan does not miss the external ones among them."""
    volumes = tuple(replace(each, is_external=each.is_external and each.name not in names) for each in app.volumes)
    if (mapped := app.with_history) is None:
        return replace(app, volumes=volumes)
    return replace(app, volumes=volumes, with_history=lambda history: _creating(mapped(history), names))


def _with_findings(plan: AppPlan, findings: Findings) -> AppPlan:
    """Add a move's findings to a plan. It loses its fallback, in which the app would have less than it had in Docker."""
    problems = tuple(dict.fromkeys((*findings.problems, *plan.plan.problems)))
    notes = (*plan.plan.notes, *findings.notes)
    questions = tuple(dict.fromkeys((*plan.questions, *findings.questions)))
    plan = plan.with_plan(replace(plan.plan, problems=problems, notes=notes))
    return replace(plan.with_fallback(None), questions=questions)


def _describe(inventory: Inventory, copies: Sequence[VolumeCopy], findings: Findings, origins: Origins) -> None:
    for copy in copies:
        size_bytes = None if copy.subpath else inventory.sizes_bytes.get(copy.source)
        size = "" if size_bytes is None else f" ({format_size(size_bytes)})"
        findings.notes.append(f"Docker's volume {copy.label}{size} is copied to {own_volumes([copy.destination], origins)}")
    if lasting := [each.name for each in inventory.containers if has_lasting_restart(each.restart)]:
        names = format_names(lasting, count_max=NAMED_COUNT_MAX)
        findings.notes.append(f"the restart policy of {names} changes in Docker, so that a reboot starts nothing there")
    if count := sum(each.state.running for each in inventory.containers):
        findings.notes.append(f"this stops {format_count(count, 'container')} of {inventory.project} in Docker")


def _check_is_in_docker(app: AppDefinition, inventory: Inventory) -> None:
    if inventory.containers:
        return
    for other in inventory.others:
        if other.project and _is_directory_of(app, other.label("project.working_dir")):
            message = f"Docker calls the project of this directory {other.project}, and not {inventory.project}"
            raise NotFoundError(message, hint=f"add -p {other.project}, or write `name: {other.project}` in the file")
    if not any(named_copies(app, inventory)):
        raise NotFoundError(
            f"Docker has no container or volume of the project {inventory.project}",
            hint="name one of `docker compose ls --all` with -p NAME; if there is nothing to copy, omit --from-docker",
        )


def _is_directory_of(app: AppDefinition, path: str) -> bool:
    return bool(path) and app.directory is not None and resolved(Path(path)) == resolved(app.directory)


def _check_paths(app: AppDefinition, inventory: Inventory, findings: Findings) -> None:
    """Paths differ if Docker had other files or variables, or another user's `~`."""
    services = {service.name: service for service in app.services}
    for container in inventory.containers:
        directory = container.label("project.working_dir")
        if directory and not _is_directory_of(app, directory):
            findings.questions.append(f"Docker's {inventory.project} comes from {directory}, and may be another project")
        if (service := services.get(container.service)) is None:
            continue
        for mount in container.mounts or ():
            if mount.type != "bind" or not mount.is_writable:
                continue
            text = f"{container.service} has {mount.source} at {mount.destination} in Docker"
            if (ours := service.bind_sources.get(mount.destination)) is None:
                if _may_have_data(Path(mount.source)):
                    findings.questions.append(f"{text}, and would start without those files")
                continue
            content = content_of(ours)
            theirs = resolved(Path(mount.source))
            text += f", and would get {ours}"
            if (content is Content.ABSENT and container.state.running) or (theirs != ours and content in _WITHOUT_FILES):
                hint = "run this on Docker's machine, with the directory and variables that docker compose had"
                findings.problems.append(Problem(f"{text}, which has no files", hint))
            elif theirs != ours:
                findings.questions.append(text)


def _may_have_data(path: Path) -> bool:
    return not is_system_path(path) and content_of(path) not in (*_WITHOUT_FILES, Content.SPECIAL)


def _unreadable_files(plan: AppPlan) -> Iterator[Problem]:
    for send in plan.target.sends:
        tree = send.local
        if tree is None:
            continue
        denied = list(tree.unreadable)
        for path, entry in tree.entries.items():
            # A file that the running service has just deleted is no obstacle.
            if entry.is_file and not os.access(tree.path_of(path), os.R_OK) and os.path.lexists(tree.path_of(path)):
                denied.append(path)
        if denied:
            error = denied_error(tree.path_of(min(denied)))
            yield Problem(error.message, error.hint)


def _unfit_volumes(move: Move, plan: AppPlan, copies: Sequence[VolumeCopy], resumed: Collection[str]) -> Iterator[Problem]:
    session, inventory = move.session, move.inventory
    sizes = {each.destination: 0 if each.subpath else inventory.sizes_bytes.get(each.source, 0) for each in copies}
    imported = set(sizes)
    sizes |= {each.mount.volume: each.local.size_bytes for each in plan.target.sends if each.local is not None}
    free = {row["name"]: max(0, row["capacity"]["disk_gib"] - row["promised"]["disk_gib"]) * GIB for row in session.nodes()}
    for service in plan.target.services:
        for volume in service.spec.volumes:
            if not volume.is_growing and sizes.get(volume.name, 0) > volume.size_gib * GIB:
                message = (
                    f"{format_size(sizes[volume.name])} does not fit into the volume {own_volume(volume.name, plan.origins)}"
                )
                yield Problem(message, "raise or remove its size in x-formation")
            if volume.is_read_only and volume.name in imported and not service.spec.is_app_vm:
                shown = own_volume(volume.name, plan.origins)
                message = f"cannot fill the volume {shown}, which the VM of {service.name} mounts read-only"
                yield Problem(message, "remove `:ro` until the app has moved")
        needed_bytes = sum(sizes.get(volume.name, 0) for volume in service.spec.volumes if volume.name not in resumed)
        if (node := max(plan.release.placement.get(service.spec.name, ()), key=free.__getitem__, default=None)) is None:
            continue
        if needed_bytes > free[node]:
            message = f"the copy of its data needs {format_size(needed_bytes)}, and {node} has {format_size(free[node])} free"
            yield Problem(message, "free some space; a directory can also stay where it is, with `host` in x-formation.mounts")
        free[node] = max(0, free[node] - needed_bytes)
