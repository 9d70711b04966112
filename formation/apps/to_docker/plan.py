"""Plans a move to Docker. It finds what can be known to fail while the app still runs, and changes nothing."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from formation.api.apps import LIST_FOLDERS, ShownFolders
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.data.move_record import (
    HandoverRecord,
    is_handed_over,
    read_handover,
    read_move,
    unfinished_move_questions,
)
from formation.apps.deploy.data.renaming import origin_of
from formation.apps.engine.session import AppSession
from formation.apps.from_docker.move import has_run_since
from formation.apps.from_docker.objects import Inventory
from formation.apps.from_docker.survey import NAMED_COUNT_MAX, Findings
from formation.apps.planning.contents import named_volumes_of, networks_of, route_keys_of, specs_of
from formation.apps.planning.observed import Observed, service_of
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_removal
from formation.apps.planning.steps import Problem
from formation.apps.planning.targets import has_other_origin
from formation.apps.to_docker.compose import Compose, ProjectConfig
from formation.apps.to_docker.destinations import (
    BoundPath,
    Destination,
    NamedVolume,
    find_destinations,
    path_problems,
    volume_problems,
)
from formation.apps.to_docker.images import ImageCopy, plan_images
from formation.client.images.session import ImageSession
from formation.compose.definition import AppDefinition
from formation.compose.mapping.host_paths import resolved
from formation.core.app import ServiceRelease, is_auxiliary, refuse_clone, release_in_use
from formation.core.errors import ConflictError, NotFoundError
from formation.core.own_names import own_volume
from formation.core.share import NODE_ID_LABEL, folder_share_name
from formation.core.spec import Desired
from formation.core.spec.mirrors import mirror_name, uses_folders
from formation.core.units import format_names

# A service's own files lie near the top of its folder.
_INSPECTED_COUNT_MAX = 2000
# Images use no higher id, and subordinate ids begin above it.
_ID_MAX = 65535


@dataclass(frozen=True, slots=True, kw_only=True)
class HandoverPlan:
    """What a move to Docker does."""

    app: AppDefinition
    compose: Compose
    config: ProjectConfig
    observed: Observed
    inventory: Inventory
    record: HandoverRecord | None
    services: tuple[str, ...]
    """Those that get containers."""
    running: tuple[str, ...]
    """Those that run here, or did before an earlier attempt was killed."""
    images: Sequence[ImageCopy] = ()
    destinations: Sequence[Destination] = ()
    findings: Findings = field(default_factory=Findings)
    is_copied: bool = False
    """Docker has the data already, so at most the start is left."""

    @property
    def missing_networks(self) -> list[str]:
        """The external networks that Docker lacks."""
        external = {network.name for network in self.config.networks.values() if network.external}
        return sorted(external - self.inventory.networks.keys())

    @property
    def kept(self) -> dict[str, str]:
        """What the attempts of an unfinished move have kept, as far as Docker still has it."""
        earlier = self.record.kept if self.record is not None and self.record.phase == "copying" else {}
        return {name: label for name, label in earlier.items() if name in self.inventory.volumes}

    def check(self) -> None:
        """Raise `ConflictError` if the plan cannot be applied."""
        if problems := list(dict.fromkeys(self.findings.problems)):
            lines = [problems[0].message, *(f"{each.message} ({each.hint})" for each in problems[1:])]
            raise ConflictError(f"cannot move {self.app.name} to Docker: " + "\n".join(lines), hint=problems[0].hint)


def plan_handover(session: AppSession, images: ImageSession, files: AppDefinition, compose: Compose) -> HandoverPlan:
    """Plan a move, or the rest of one."""
    observed, record = session.observe(files), read_handover(session)
    if not observed.releases:
        raise NotFoundError(f"there is no app named {files.name}", hint="formation app list shows yours; name one with -p")
    refuse_clone(observed.app, "moved to Docker")
    app, config, findings = as_deployed(files, observed), compose.read(), Findings()
    inventory = compose.docker.inventory(config.name)
    released = release_in_use(observed.releases, [vm.spec for vm in observed.members()]).services
    services = _choose_services(app, config, released, observed, findings)
    filled = {name for name in named_volumes_of(specs_of(released)).union(observed.own_volumes) if observed.home_of(name)}
    destinations = find_destinations(app, services, config, inventory, filled)
    names = tuple(service.name for service in services)
    plan = HandoverPlan(
        app=app,
        compose=compose,
        config=config,
        observed=observed,
        inventory=inventory,
        record=record,
        services=names,
        running=_running(names, observed, record),
        destinations=destinations,
        findings=findings,
    )
    is_in_docker = inventory.containers or any(_exists(each, inventory) for each in destinations)
    if is_handed_over(record, observed) and is_in_docker:
        return replace(plan, is_copied=True, findings=Findings())
    _check_sides(session, plan)
    _check_data(session, plan, services, filled=filled)
    findings.notes += _notes(plan, services)
    return replace(plan, images=plan_images(compose.docker, images, config, services, findings))


def _choose_services(
    app: AppDefinition, config: ProjectConfig, released: Sequence[ServiceRelease], observed: Observed, findings: Findings
) -> list[ServiceRelease]:
    """Return the deployed services that the files still have."""
    defined, chosen = {service.name: service for service in app.services}, []
    for service in released:
        name, image = service.name, service.spec.image_name
        if is_auxiliary(service.spec):
            continue
        if name in defined and name in config.services:
            chosen.append(service)
            if image != (defined[name].image or name):
                message = f"service {name} runs {image}, but its file has {defined[name].image or 'a build'} now"
                findings.problems.append(Problem(message, "take that edit back, or deploy it first: formation up"))
        elif name in app.inactive_services:
            hint = f"add its --profile, or remove it first: formation compose rm --stop {name}"
            problem = Problem(f"service {name} is deployed, but its profile is not enabled", hint)
            findings.problems += [problem] if observed.members(name) else []
        else:
            findings.questions.append(f"service {name} would not run in Docker, because the files no longer have it")
    if not chosen:
        problem = Problem("these files have none of its services", "run this in the app's directory, or add -f")
        findings.problems.append(problem)
    return chosen


def _running(services: Sequence[str], observed: Observed, record: HandoverRecord | None) -> tuple[str, ...]:
    running = {service_of(vm.spec) for vm in observed.regular_members() if vm.spec.desired is not Desired.STOPPED}
    if record is not None and record.release == observed.number:
        running.update(record.running)
    return tuple(name for name in services if name in running)


def _exists(destination: Destination, inventory: Inventory) -> bool:
    if isinstance(destination, BoundPath):
        return os.path.lexists(destination.path)
    return destination.label in inventory.volumes


def _check_sides(session: AppSession, plan: HandoverPlan) -> None:
    """Make sure that it is one project on both sides, and that its newest data is here."""
    name, observed, containers, findings = plan.app.name, plan.observed, plan.inventory.containers, plan.findings
    if any(each.state.running for each in containers):
        hint = f"to replace Docker's data with what is here, first run: {plan.compose.command('stop')}"
        findings.problems.append(Problem(f"{plan.config.name} runs in Docker already", hint))
    if any(unfinished_move_questions(session, observed)):
        hint = f"its data is still in Docker, so run formation down, and then: {plan.compose.command('start')}"
        findings.problems.append(Problem("its move from Docker was not finished", hint))
    used = [each for each in containers if each.has_started]
    if used and ((move := read_move(session)) is None or has_run_since(move, used)):
        findings.questions.append(f"{name} has also run in Docker, whose data may be newer than what would replace it")
    if has_other_origin(observed, origin_of(plan.app.directory)):
        findings.questions.append(f"{name} was deployed from another directory or machine, and may be another project")
    for loss in plan_removal(observed).losses:
        hint = "save it with formation volume export or formation disk export, and remove it"
        findings.problems.append(Problem(f"this would delete {describe_loss(loss, observed)}", hint))


def _check_data(session: AppSession, plan: HandoverPlan, services: Sequence[ServiceRelease], *, filled: set[str]) -> None:
    findings, folders = plan.findings, session.api.fetch(LIST_FOLDERS)
    in_use = {resolved(plan.app.directory or Path()), *(Path(row["path"]) for row in folders["folders"] if row["vms"])}
    for service in services:
        _check_folders(session, plan, service, folders)
    for service_definition in plan.app.services:
        in_use.update(folder.source for folder in service_definition.folders)
    for destination in plan.destinations:
        if isinstance(destination, NamedVolume):
            findings.problems += volume_problems(destination, plan.inventory)
        elif isinstance(destination, BoundPath):
            findings.problems += path_problems(destination, plan.inventory, in_use=in_use)
    copied = {part.volume for destination in plan.destinations for part in destination.parts}
    for name in sorted(copied):
        if not (volume := plan.observed.volumes[name]).is_node_up:
            message = f"the volume {own_volume(name, plan.observed.origins)} is on {volume.node}, which is unreachable"
            findings.problems.append(Problem(message, "start that node, or restore the app from a backup first"))
    mirror = mirror_name(plan.app.name)
    # A service starts only after its folders have got what a restore has put into their mirror.
    has_folder_user = any(vm.spec.runs_in and uses_folders(vm.spec) and vm.has_booted for vm in plan.observed.members())
    if mirror in filled and not has_folder_user:
        findings.questions.append("Docker would use the host folders as they are, without any restore since the app last ran")
    if left := [own_volume(name, plan.observed.origins) for name in filled - copied - {mirror}]:
        names = format_names(left, count_max=NAMED_COUNT_MAX)
        findings.questions.append(f"the data of {names} would stay behind, because Docker has no place for it in these files")


def _check_folders(session: AppSession, plan: HandoverPlan, service: ServiceRelease, shown: ShownFolders) -> None:
    """Docker uses a host folder in place too, so it must be on this machine."""
    definition, findings = next(each for each in plan.app.services if each.name == service.name), plan.findings
    is_here = not session.api.ssh and service.spec.require.get(NODE_ID_LABEL, shown["node_id"]) == shown["node_id"]
    users = {row["share"]: row["user"] for row in shown["folders"] if row["account"] == session.owner}
    missing = {row["share"] for row in shown["folders"] if row["missing"]}
    for folder in definition.folders:
        share = folder_share_name(folder.source)
        if not is_here:
            message = f"{service.name} uses {folder.origin} on another node's machine"
            findings.problems.append(Problem(message, "run this on that machine"))
        elif share in missing:
            message = f"{service.name} would start without {folder.origin}, which is missing or not mounted"
            findings.problems.append(Problem(message, "formation folder list shows the cause"))
        elif users.get(share) and not folder.is_read_only and (uid := _subordinate_owner(folder.source)):
            findings.questions.append(
                f"{folder.origin} has files of the subordinate id {uid}, which {service.name} would not own in Docker "
                "until you change them with chown"
            )
    folder_shares = {folder_share_name(folder.source) for folder in definition.folders}
    for share_spec in definition.fields.get("shares", ()):
        if share_spec.name not in folder_shares:
            findings.questions.append(f"{service.name} would start without the share {share_spec.name} at {share_spec.path}")


def _subordinate_owner(folder: Path) -> int:
    """Return an id that a folder's files have only because a user other than root has offered it; 0: none was found."""

    def owners() -> Iterator[int]:
        for directory, directories, files in os.walk(folder):
            for name in (*directories, *files):
                with suppress(OSError):
                    yield os.lstat(os.path.join(directory, name)).st_uid

    return next((uid for uid in islice(owners(), _INSPECTED_COUNT_MAX) if uid > _ID_MAX and uid != os.getuid()), 0)


def _notes(plan: HandoverPlan, services: Sequence[ServiceRelease]) -> Iterator[str]:
    def listed(names: Iterable[str]) -> str:
        return format_names(names, count_max=NAMED_COUNT_MAX)

    name = plan.app.name
    if plan.destinations:
        yield f"{name} is offline while this copies {listed(each.label for each in plan.destinations)}"
    if plan.inventory.containers:
        yield "Docker's stopped containers are created again, without what they have written outside their mounts"
    if plan.missing_networks:
        yield f"this creates the network {listed(plan.missing_networks)} in Docker"
    if others := plan.config.services.keys() - set(plan.services):
        yield f"this does not start {listed(others)}, which the app lacks here"
    if routes := route_keys_of(services):
        yield f"Docker does not serve {listed(routes)}, which only Formation's ingress publishes"
    networks = networks_of(specs_of(services))
    specs = (vm.spec for vm in plan.observed.non_members())
    if neighbours := {spec.app.app for spec in specs if spec.app and networks.intersection(spec.networks)}:
        yield f"{name} loses its network to {listed(neighbours)} until you move those too"
