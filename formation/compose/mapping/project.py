"""Maps a whole project, and verifies the result with the checks that the nodes will apply."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from graphlib import TopologicalSorter

import msgspec

from formation.compose import names
from formation.compose.definition import VOLUME_GIB_DEFAULT, AppDefinition, ServiceDefinition
from formation.compose.history import History
from formation.compose.load.model import Node, Project
from formation.compose.mapping import file_server, image, lifecycle, machine, process, size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import SERVICE_OPTIONS, TOP_LEVEL_OPTIONS, Setting, read_options
from formation.compose.mapping.key_check import EXTENSION, Findings, check_keys
from formation.compose.mapping.mounts import Storage
from formation.compose.mapping.networks import check_networks_of_app, map_networks
from formation.compose.mapping.platforms import map_platforms
from formation.compose.mapping.ports import check_ports_of_app, map_ports
from formation.compose.mapping.sharing import share_volumes
from formation.core.app import SERVICE_COUNT_MAX
from formation.core.errors import UsageError
from formation.core.model.workload.guest import GuestOptions, check_guest_options
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.private import PrivateConfig, check_private
from formation.core.spec import VmSpec, check_vm_spec
from formation.releases import Capability

_SERVICE_NAME_LENGTH_MAX = 63
# The deployer fills these in.
_PLACEHOLDERS = {"image": "sha256:" + "0" * 64, "image_name": "", "disk_gib": 1, "only_on": ()}


def map_project(project: Project, history: History) -> AppDefinition:
    """Return the app that a project describes, or raise ComposeError with every reason why it cannot be deployed."""
    findings = Findings()
    findings.warnings += project.warnings
    check_keys(project.model, project.inactive_services, findings)
    app = names.app_label(project.name)
    defaults = read_options(project.model.get(EXTENSION), TOP_LEVEL_OPTIONS, EXTENSION, findings)
    drafts = _drafts(project, project.section("services"), defaults, findings)
    for name in [name for name, draft in drafts.items() if lifecycle.replica_range(draft) == (0, 0)]:
        draft = drafts.pop(name)
        draft.warn(draft.node, "it has no replicas, so it gets no VM and loses any that it has; its volumes are kept")
    if not 0 < len(drafts) <= SERVICE_COUNT_MAX:
        hint = "enable one with --profile" if not drafts and project.inactive_services else ""
        message = f"an app needs 1 to {SERVICE_COUNT_MAX} active services, and this has {len(drafts)}"
        raise findings.fatal(project.model.entries["services"].location, message, hint)
    storage = Storage(project, findings, history)
    server = _map_storage(storage, drafts, defaults)
    networks: dict[str, bool] = {}
    for draft in drafts.values():
        networks |= map_networks(draft)
        if "shared" in draft.guest:
            networks[file_server.network_of(app)] = False
            draft.fields["networks"] += (file_server.network_of(app),)
        for step in _STEPS:
            step(draft)
        if history.older_nodes and ("bound" in draft.guest or draft.folders):
            message = f"its mounts need version {Capability.SIZING.since} on all nodes, which {history.older_nodes[0]} lacks"
            draft.error(draft.at("volumes"), message, "upgrade it; formation node list shows the versions")
    check_networks_of_app(list(drafts.values()))
    check_ports_of_app(list(drafts.values()))
    graph = {name: [each for each in drafts if draft.node.get("depends_on", each)] for name, draft in drafts.items()}
    services = tuple(_finish(drafts[name], drafts) for name in TopologicalSorter(graph).static_order())
    inactive = tuple(project.inactive_services)
    if server is not None and any("shared" in draft.guest for draft in drafts.values()):
        services = (server, *services)
    elif server is not None:
        inactive += (server.name,)
    used = {volume.name: volume.size_gib for service in services for volume in service.fields.get("volumes", ())}
    findings.summarise()
    for found in (findings.errors, findings.warnings):
        found.sort(key=lambda finding: (finding.location.path, finding.location.line))
    findings.raise_errors()
    return AppDefinition(
        name=app,
        directory=project.directory,
        services=services,
        volumes=tuple(replace(each, size_gib=used[name]) for name, each in storage.uses.volumes.items() if name in used),
        networks=tuple(name for name, is_external in networks.items() if not is_external),
        external_networks=tuple(name for name, is_external in networks.items() if is_external),
        inactive_services=inactive,
        warnings=tuple(dict.fromkeys(findings.warnings)),
    )


_STEPS = (
    map_ports,
    process.map_process,
    process.map_health,
    process.map_files,
    size.map_size,
    machine.map_devices,
    machine.map_isolation,
    machine.map_guest,
    machine.map_placement,
    lifecycle.map_restart,
    lifecycle.map_replicas,
)


def _map_storage(storage: Storage, drafts: Mapping[str, Draft], defaults: dict[str, Setting]) -> ServiceDefinition | None:
    """Map the mounts of all services, and return the file server if the app needs one."""
    any_draft = next(iter(drafts.values()))
    project, findings = any_draft.project, any_draft.findings
    # `up SERVICE` must not take a volume from the other services. Those with a profile may never be deployed.
    nodes = {name: node for name, node in project.inactive_services.items() if _is_only_unselected(node, project)}
    unselected = _drafts(project, nodes, defaults, Findings())
    ordered = sorted({**drafts, **unselected}.values(), key=lambda draft: draft.node.location.line)
    storage.map_mounts([draft for draft in ordered if lifecycle.replica_range(draft) != (0, 0)])
    server = file_server.server_draft(any_draft, defaults)
    if not (clients := share_volumes(storage.uses.all, server)):
        if "file_server" in defaults:
            findings.warn(server.node.location, f"{EXTENSION}.file_server has no effect, because no volume is shared")
        return None
    for name, node in {**project.section("services"), **project.inactive_services}.items():
        if names.slug(name) == server.name:
            findings.error(node.location, f"service {name}: the app's file server needs this name", "rename the service")
    if len(drafts) == SERVICE_COUNT_MAX:
        server.error(server.node, f"with it, the app has more than {SERVICE_COUNT_MAX} services", "split the app")
    return file_server.define_server(server, clients)


def _is_only_unselected(service: Node, project: Project) -> bool:
    """Whether an inactive service has no profile. Its references have not been checked."""
    mounts = (service.get("volumes") or service.derive([])).elements
    named = {mount.value_at("source") for mount in mounts if mount.value_at("type") == "volume"} - {None, ""}
    return not service.value_at("profiles") and named <= project.section("volumes").keys()


def _drafts(project: Project, nodes: Mapping[str, Node], defaults: dict[str, Setting], findings: Findings) -> dict[str, Draft]:
    app = names.app_label(project.name)
    slugs = Counter(map(names.slug, (*project.section("services"), *project.inactive_services)))
    return {
        name: Draft(
            project=project,
            findings=findings,
            app=app,
            name=name,
            vm_name=names.vm_name(app, name, is_ambiguous=slugs[names.slug(name)] > 1),
            node=node,
            settings=defaults | read_options(node.get(EXTENSION), SERVICE_OPTIONS, f"service {name}: {EXTENSION}", findings),
        )
        for name, node in nodes.items()
    }


def _finish(draft: Draft, drafts: Mapping[str, Draft]) -> ServiceDefinition:
    lifecycle.map_dependencies(draft, drafts)
    lifecycle.map_sleep(draft)
    guest, private = GuestOptions(**draft.guest), PrivateConfig(**draft.private, files=tuple(draft.files))
    fields = {"name": draft.vm_name, "app": AppMember(app=draft.app, service=draft.name), **draft.fields}
    if guest != GuestOptions():
        fields["guest"] = guest
    _check_names(draft, drafts)
    with draft.checking(draft.node):
        check_private(private)
    with draft.checking(draft.node):
        check_guest_options(guest)
        _check_spec(VmSpec(**fields | _PLACEHOLDERS | {"replica": int("scaling" in fields)}))
    is_stand_in_name_free = all(other.vm_name != f"{draft.vm_name}-next" for other in drafts.values())
    # Two versions would use the same files at once, which a service that is not replicated rarely expects.
    default_order = "stop-first" if guest.writes_to_shared else "start-first"
    order = draft.node.value_at("deploy", "update_config", "order") or default_order
    return ServiceDefinition(
        name=draft.name,
        location=draft.node.location,
        image=image.map_image(draft),
        build=image.map_build(draft),
        pull=image.map_pull_policy(draft),
        platforms=map_platforms(draft),
        fields=fields,
        health_timing=draft.health_timing,
        restarts_with=tuple(name for name in drafts if draft.node.value_at("depends_on", name, "restart")),
        private=private,
        copied=tuple(draft.copied),
        folders=tuple(draft.folders),
        bind_mounts=tuple(dict.fromkeys(draft.bind_mounts)),
        bind_sources=draft.bind_sources,
        sharing_risks=draft.sharing_risks,
        aliases=draft.aliases,
        routes=tuple(draft.routes),
        node_ports=tuple(draft.node_ports),
        may_start_first=is_stand_in_name_free and order != "stop-first",
        publishes_exposed_ports=draft.node.value_at("network_mode") == "host",
        volume_size_gib=draft.setting("volume_size", VOLUME_GIB_DEFAULT),
        has_volume_size="volume_size" in draft.settings,
    )


def _check_names(draft: Draft, drafts: Mapping[str, Draft]) -> None:
    if len(draft.name) > _SERVICE_NAME_LENGTH_MAX:
        draft.error(draft.node, f"its name has more than {_SERVICE_NAME_LENGTH_MAX} characters, the limit of DNS", "shorten it")
    for other in drafts.values():
        if "scaling" in other.fields and re.fullmatch(rf"{other.vm_name}-[0-9]+", draft.vm_name):
            draft.error(draft.node, f"its VM would have the name of a replica of {other.name}", "rename one of them")


def _check_spec(spec: VmSpec) -> None:
    check_vm_spec(spec)
    try:
        # The limits in the annotations apply only when a record is decoded.
        msgspec.convert(msgspec.to_builtins(spec), VmSpec)
    except msgspec.ValidationError as exc:
        raise UsageError(f"a value is out of range: {exc}") from exc
