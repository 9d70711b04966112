"""Maps a whole project, and verifies the result with the checks that the nodes will apply."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from graphlib import TopologicalSorter
from typing import Any

import msgspec

from formation.compose import names
from formation.compose.definition import VOLUME_GIB_DEFAULT, AppDefinition, ServiceDefinition
from formation.compose.history import History
from formation.compose.load.model import Node, Project
from formation.compose.mapping import file_server, image, lifecycle, machine, process, size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import SERVICE_OPTIONS, TOP_LEVEL_OPTIONS, Setting, read_options
from formation.compose.mapping.grouping.app_vm import app_vm_draft, define_app_vm, with_modules
from formation.compose.mapping.grouping.container import map_container
from formation.compose.mapping.grouping.layout import Layout
from formation.compose.mapping.grouping.references import dependencies_of, resolve_references, start_after
from formation.compose.mapping.heap import check_heap
from formation.compose.mapping.kernel import check_vpn, map_modules, mark_vpn
from formation.compose.mapping.key_check import EXTENSION, Findings, check_keys
from formation.compose.mapping.network.addressing import map_addressing
from formation.compose.mapping.network.lan_options import map_lan, requires_lan
from formation.compose.mapping.network.lans import uses_host_network
from formation.compose.mapping.network.networks import (
    choose_networks,
    map_networks,
    map_outside_access,
    project_names,
)
from formation.compose.mapping.network.ports import check_ports_of_app, map_ports
from formation.compose.mapping.network.reach import map_reach
from formation.compose.mapping.omissions import apply_omissions
from formation.compose.mapping.on_host import map_host_needs, request_host_access
from formation.compose.mapping.platforms import map_platforms
from formation.compose.mapping.storage.docker_api import leave_out_updaters, map_labels
from formation.compose.mapping.storage.mounts import Storage
from formation.compose.mapping.storage.sharing import find_shared, share_in_app_vm, share_on_server
from formation.compose.mapping.updates import map_updates
from formation.core.app import SERVICE_COUNT_MAX
from formation.core.errors import UsageError
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX
from formation.core.model.workload.guest import GuestOptions, check_guest_options
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.private import PrivateConfig, check_private
from formation.core.share import check_shares
from formation.core.spec import VmSpec, check_vm_spec
from formation.releases import Capability

_SERVICE_NAME_LENGTH_MAX = 63
# The deployer fills these in.
_PLACEHOLDERS = {"image": "sha256:" + "0" * 64, "image_name": "", "disk_gib": 1, "only_on": ()}


def map_project(project: Project, history: History) -> AppDefinition:
    """Return the app that a project describes, or raise ComposeError with every reason why it cannot be deployed."""
    findings = Findings()
    findings.warnings += project.warnings
    project = apply_omissions(project, findings)
    check_keys(project.model, project.inactive_services, findings)
    app = names.app_label(project.name)
    defaults = read_options(project.model.get(EXTENSION), TOP_LEVEL_OPTIONS, EXTENSION, findings)
    drafts = _drafts(project, project.section("services"), defaults, findings)
    without_replicas = [drafts.pop(name) for name, draft in list(drafts.items()) if lifecycle.replica_range(draft) == (0, 0)]
    for draft in without_replicas:
        draft.warn(draft.node, "it has no replicas, so it does not run, and is removed if it is deployed; its volumes are kept")
    if (left_out := leave_out_updaters(drafts)) and not drafts:
        findings.raise_errors()
        return AppDefinition(name=app, directory=project.directory, services=(), warnings=tuple(findings.warnings))
    if not (drafts or without_replicas) or len(drafts) > SERVICE_COUNT_MAX:
        hint = "enable one with --profile" if not drafts and project.inactive_services else ""
        message = f"an app needs 1 to {SERVICE_COUNT_MAX} active services, and this has {len(drafts)}"
        raise findings.fatal(project.model.entries["services"].location, message, hint)
    storage = Storage(project, findings, history)
    left_out += leave_out_updaters(_drafts(project, project.inactive_services, defaults, Findings()))
    everyone = _with_unselected(project, drafts, defaults, history)
    server = file_server.server_draft([*drafts.values(), *without_replicas][0], defaults)
    app_vm = _group(storage, everyone, server, defaults, history)
    served = _define_server(server, list(everyone.values()), active_count=len(drafts))
    networks: dict[str, bool] = {}
    docker_networks = choose_networks(project, history.networks)
    for draft in drafts.values():
        networks |= map_networks(draft, docker_networks)
        map_outside_access(draft, older_nodes=history.nodes_without_app_vms)
        if _is_served(draft):
            networks[file_server.network_of(app)] = False
            draft.fields["networks"] += (file_server.network_of(app),)
        for step in _STEPS:
            step(draft)
        map_labels(draft, older_nodes=history.nodes_without_app_vms)
        map_modules(draft, older_nodes=history.nodes_without_app_vms)
        if history.older_nodes and ("bound" in draft.guest or draft.folders):
            message = f"its mounts need version {Capability.SIZING.since} on all nodes, which {history.older_nodes[0]} lacks"
            draft.error(draft.at("volumes"), message, "upgrade it; formation node list shows the versions")
    map_lan(list(drafts.values()), everyone.values())
    check_ports_of_app(list(drafts.values()))
    for draft in drafts.values():
        mark_vpn(draft, history)
    for draft in drafts.values():
        check_vpn(draft)
    graph = {name: dependencies_of(draft, drafts) for name, draft in drafts.items()}
    services = tuple(_finish(drafts[name], drafts, everyone, history) for name in TopologicalSorter(graph).static_order())
    inactive = tuple(project.inactive_services)
    if served is not None and any(map(_is_served, drafts.values())):
        services = (served, *services)
    elif served is not None:
        inactive += (served.name,)
    if app_vm and any(each.container and each.needs_modules for each in services):
        app_vm = with_modules(app_vm)
    holders = (*services, *filter(None, [app_vm]))
    used = {volume.name: volume.size_gib for service in holders for volume in service.fields.get("volumes", ())}
    updates = map_updates(project, defaults, findings)
    findings.summarise(is_on_host=history.is_on_host)
    for found in (findings.errors, findings.warnings):
        found.sort(key=lambda finding: (finding.location.path, finding.location.line))
    findings.raise_errors()
    return AppDefinition(
        name=app,
        directory=project.directory,
        services=services,
        app_vm=app_vm,
        updates=updates,
        volumes=tuple(replace(each, size_gib=used[name]) for name, each in storage.uses.volumes.items() if name in used),
        networks=tuple(name for name, is_external in networks.items() if not is_external),
        external_networks=tuple(name for name, is_external in networks.items() if is_external),
        docker_networks=docker_networks,
        project_names=project_names(project, storage.uses.volumes.values(), left_out=tuple(sorted(left_out))),
        inactive_services=inactive,
        services_without_replicas=tuple(draft.name for draft in without_replicas),
        warnings=tuple(dict.fromkeys(findings.warnings)),
    )


_STEPS = (
    map_ports,
    process.map_process,
    process.map_health,
    process.map_files,
    size.map_size,
    check_heap,
    machine.map_devices,
    machine.map_isolation,
    machine.map_guest,
    map_reach,
    machine.map_placement,
    lifecycle.map_restart,
    lifecycle.map_replicas,
)


def _with_unselected(
    project: Project, drafts: Mapping[str, Draft], defaults: dict[str, Setting], history: History
) -> dict[str, Draft]:
    """Add the services that `up SERVICE` leaves out, which must lose neither a volume nor the settings of their VM."""
    # A service with a profile may never be deployed.
    nodes = {
        name: node
        for name, node in project.inactive_services.items()
        if (name in history.containers or not node.value_at("profiles")) and _has_known_volumes(node, project)
    }
    unselected = _drafts(project, nodes, defaults, Findings())
    leave_out_updaters(unselected)
    everyone = {**drafts, **unselected}.values()
    ordered = sorted(everyone, key=lambda draft: draft.node.location.line)
    return {draft.name: draft for draft in ordered if lifecycle.replica_range(draft) != (0, 0)}


def _group(
    storage: Storage, drafts: Mapping[str, Draft], server: Draft, defaults: dict[str, Setting], history: History
) -> ServiceDefinition | None:
    """Map the mounts, and decide which VM has each service and each shared volume. Return the app VM, if there is one."""
    resolve_references(drafts)
    for draft in drafts.values():
        draft.is_on_host = history.is_on_host and not (draft.setting("gpus") or draft.own_setting("vm") == "own")
    storage.map_mounts(list(drafts.values()))
    for draft in (each for each in drafts.values() if each.is_on_host):
        map_host_needs(draft)
    shared, app_vm = find_shared(storage.uses.all), app_vm_draft(server, defaults)
    Layout(list(drafts.values()), shared, defaults.get("vm"), history).decide()
    storage.check_shares()
    for uses in shared:
        if not uses[0].mount.draft.grouping.is_container:
            share_on_server(uses, server)
        elif filler := share_in_app_vm(uses, app_vm):
            for use in uses:
                start_after(use.mount.draft, filler, drafts)
    containers = [draft for draft in drafts.values() if draft.grouping.is_container]
    if "file_server" in defaults and not shared:
        server.findings.warn(server.node.location, f"{EXTENSION}.file_server has no effect, because no volume is shared")
    if "sleep_after" in defaults and not containers:
        message = f"the top-level {EXTENSION}.sleep_after has no effect, because the app has no app VM"
        server.findings.warn(defaults["sleep_after"].node.location, message, "move it to the services")
    if not (containers or history.containers):
        return None
    return define_app_vm(app_vm, containers, is_on_host=history.is_on_host)


def _is_served(draft: Draft) -> bool:
    return "shared" in draft.guest and not draft.grouping.is_container


def _define_server(server: Draft, drafts: Sequence[Draft], *, active_count: int) -> ServiceDefinition | None:
    """Return the file server if the app needs one."""
    project, findings = server.project, server.findings
    if not (clients := list(filter(_is_served, drafts))):
        return None
    for name, node in {**project.section("services"), **project.inactive_services}.items():
        if names.slug(name) == server.name:
            findings.error(node.location, f"service {name}: the app's file server needs this name", "rename the service")
    if active_count == SERVICE_COUNT_MAX:
        server.error(server.node, f"with it, the app has more than {SERVICE_COUNT_MAX} services", "split the app")
    return file_server.define_server(server, clients)


def _has_known_volumes(service: Node, project: Project) -> bool:
    """The loader has not checked the references of an inactive service."""
    mounts = (service.get("volumes") or service.derive([])).elements
    named = {mount.value_at("source") for mount in mounts if mount.value_at("type") == "volume"} - {None, ""}
    return named <= project.section("volumes").keys()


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


def _finish(draft: Draft, drafts: Mapping[str, Draft], everyone: Mapping[str, Draft], history: History) -> ServiceDefinition:
    container = map_container(draft, was_vm=draft.name in history.former_vms)
    container = map_addressing(draft, container, list(everyone.values()))
    if container and (required := {each.permission for each in draft.access if each.is_required}):
        container = msgspec.structs.replace(container, required_access=tuple(sorted(required)))
    if container and draft.is_on_host:
        container = request_host_access(draft, container)
        draft.guest |= {"on_host": draft.host} if draft.host != OnHost() else {}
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
        # The limit of an app VM's volumes is checked once the images are known.
        moved = {"volumes": (), "named_volumes": (), "shares": ()} if container else {}
        check_shares(fields.get("shares", ()), volume_paths=(), count_max=APP_VM_SHARE_COUNT_MAX)
        checked: dict[str, Any] = fields | moved | _PLACEHOLDERS | {"replica": int("scaling" in fields)}
        _check_spec(VmSpec(**checked))
    is_stand_in_name_free = all(other.vm_name != f"{draft.vm_name}-next" for other in drafts.values())
    # Two versions would use the same files at once, which a service that is not replicated rarely expects.
    lends_volumes = any(lender is draft for other in everyone.values() for lender, _ in other.volumes_from)
    default_order = "stop-first" if guest.writes_to_shared or lends_volumes or draft.volumes_from else "start-first"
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
        access=tuple(dict.fromkeys(draft.access)),
        outside_files=tuple(draft.outside_files),
        bind_mounts=tuple(dict.fromkeys(draft.bind_mounts)),
        bind_sources=draft.bind_sources,
        sharing_risks=draft.sharing_risks,
        aliases=draft.aliases,
        routes=tuple(draft.routes),
        node_ports=tuple(draft.node_ports),
        may_start_first=is_stand_in_name_free
        and order != "stop-first"
        and not (container and container.fixed_addresses)
        and draft.lan is None
        and draft.host == OnHost(),
        publishes_exposed_ports=uses_host_network(draft) and not (requires_lan(draft) or draft.host.shares_network),
        volume_size_gib=draft.setting("volume_size", VOLUME_GIB_DEFAULT),
        has_volume_size="volume_size" in draft.settings,
        grouping=draft.grouping,
        container=container,
        needs_modules=draft.needs_modules,
        volumes_from={lender.name: is_read_only for lender, is_read_only in draft.volumes_from},
        lends_volumes=lends_volumes,
    )


def _check_names(draft: Draft, drafts: Mapping[str, Draft]) -> None:
    if len(draft.name) > _SERVICE_NAME_LENGTH_MAX:
        draft.error(draft.node, f"its name has more than {_SERVICE_NAME_LENGTH_MAX} characters, the limit of DNS", "shorten it")
    container_name = draft.node.value_at("container_name")
    for other in drafts.values():
        if container_name and other.name < draft.name and other.node.value_at("container_name") == container_name:
            message = f'the container name "{container_name[:80]}" is already in use by {other.name}, and Docker rejects that'
            draft.warn(draft.at("container_name"), message, "rename one of them, or give them different profiles")
        if "scaling" in other.fields and re.fullmatch(rf"{other.vm_name}-[0-9]+", draft.vm_name):
            draft.error(draft.node, f"its VM would have the name of a replica of {other.name}", "rename one of them")


def _check_spec(spec: VmSpec) -> None:
    check_vm_spec(spec)
    try:
        # The limits in the annotations apply only when a record is decoded.
        msgspec.convert(msgspec.to_builtins(spec), VmSpec)
    except msgspec.ValidationError as exc:
        raise UsageError(f"a value is out of range: {exc}") from exc
