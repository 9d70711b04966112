"""Maps a service's networks and DNS names."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from formation.compose.definition import VolumeDefinition
from formation.compose.load.model import Node, Project
from formation.compose.mapping.draft import REFERENCE_PREFIXES, Draft
from formation.compose.mapping.key_check import removal_hint
from formation.compose.mapping.network.lans import LAN_DRIVERS, uses_host_network
from formation.compose.names import app_label, network_name
from formation.compose.network_table import NetworkTable
from formation.core.errors import UsageError
from formation.core.model.vm_networks import check_aliases
from formation.core.model.workload.docker_names import ProjectNames, check_docker_network_name
from formation.releases import Capability

_DRIVERS = ("bridge", "overlay", "default", *LAN_DRIVERS)


def project_names(project: Project, volumes: Iterable[VolumeDefinition], *, left_out: tuple[str, ...]) -> ProjectNames:
    """Return the names of the project, its containers and its volumes, as they were typed."""
    named = (each for each in volumes if each.origin.partition("/")[0] in project.section("volumes"))
    chosen = {name: node.value_at("container_name") for name, node in _all_services(project).items()}
    return ProjectNames(
        project=project.name,
        containers={name: value for name, value in chosen.items() if value},
        labelled=tuple(
            name for name, node in _all_services(project).items() if node.value_at("labels") or node.get("label_file")
        ),
        left_out=left_out,
        volumes={each.name: each.origin for each in named if not each.name.endswith(each.origin)},
    )


def choose_networks(project: Project, table: NetworkTable) -> dict[str, str]:
    """Return the name in the account of each network that a service joins, by Docker's name."""
    keys = {key for node in _all_services(project).values() for key in node.value_at("networks") or ("default",)}
    keys = {"default" if _docker_name(project, key) == "host" and _is_external(project, key) else key for key in keys}
    chosen = {}
    # This order leaves the name `proxy` to the network `proxy`, and not to `proxy_default`.
    for docker_name, key in sorted((_docker_name(project, key), key) for key in keys):
        given = _given_name(project, key)
        usual = network_name(given or f"{app_label(project.name)}_{key}")
        chosen[docker_name] = table.choose(docker_name, usual=usual, is_private=key == "default" and not given)
        table = table.with_name(chosen[docker_name], docker_name)
    return chosen


def _all_services(project: Project) -> dict[str, Node]:
    return {**project.section("services"), **project.inactive_services}


def _docker_name(project: Project, key: str) -> str:
    return _given_name(project, key) or f"{project.name}_{key}"


def _is_external(project: Project, key: str) -> bool:
    return bool(project.model.value_at("networks", key, "external"))


def _given_name(project: Project, key: str) -> str:
    if (definition := project.section("networks").get(key)) is None:
        return ""
    return definition.value_at("name") or (key if definition.value_at("external") else "")


def map_networks(draft: Draft, chosen: Mapping[str, str]) -> dict[str, bool]:
    """Set the service's networks and aliases, and return for each network whether it is external.

    Args:
      chosen: the result of `choose_networks`.
    """
    if owner := draft.namespaces.get("network_mode"):
        return _join_network(draft, owner, chosen)
    mode, at = draft.node.value_at("network_mode", default=""), draft.at("network_mode")
    attached = draft.at("networks").entries if draft.node.get("networks") and not uses_host_network(draft) else {}
    if mode not in ("", "host", "none", "bridge", "default") and not mode.startswith(REFERENCE_PREFIXES):
        why = "" if draft.is_on_host else ": each VM has its own network stack"
        draft.error(at, f"network_mode: {mode} is not supported{why}", removal_hint("network_mode"))
    if not attached and mode != "none":
        attached = {"default": at.derive({})}
    networks = {}
    for key, attachment in attached.items():
        definition = draft.project.section("networks").get(key) or attachment.derive({})
        is_external = definition.value_at("external", default=False)
        docker_name = _docker_name(draft.project, key)
        with draft.checking(definition):
            check_docker_network_name(docker_name, what=f"network {key}")
        driver = "host" if docker_name == "host" else definition.value_at("driver") or "bridge"
        if driver not in _DRIVERS:
            message = f"network {key} has the driver {driver}, which is not supported"
            draft.error(definition.get("driver") or definition, message, "use bridge, macvlan or network_mode: host")
        name = chosen[docker_name]
        networks[name] = is_external
        draft.aliases[name] = _aliases(draft, attachment, draft.aliases.get(name, ()))
    draft.fields["networks"] = tuple(networks)
    return networks


def _join_network(draft: Draft, owner: Draft, chosen: Mapping[str, str]) -> dict[str, bool]:
    """As in Docker, the owner of the namespace has the names, the ports and the hostname."""
    if draft.node.value_at("ports") or draft.setting("hostname") or draft.setting("tcp"):
        draft.error(draft.at("ports"), f"it cannot publish ports in the network of {owner.name}", f"move them to {owner.name}")
    networks = map_networks(owner, chosen)
    draft.fields["networks"] = tuple(networks)
    return networks


def map_outside_access(draft: Draft, *, older_nodes: Sequence[str]) -> None:
    """Block the connections of a service without outside access, unless some nodes cannot do that."""
    if not is_internal(draft):
        return
    if older_nodes:
        message = f"it can reach the Internet, because {older_nodes[0]} runs a version before {Capability.SEALING.since}"
        at = draft.node.get("network_mode") or draft.at("networks")
        draft.warn(at, message, "upgrade all nodes, then run formation up again")
    else:
        draft.guest["is_offline"] = True


def is_internal(draft: Draft) -> bool:
    """Whether the service has no network with outside access."""
    if owner := draft.namespaces.get("network_mode"):
        return is_internal(owner)
    if draft.node.value_at("network_mode") == "none":
        return True
    defined = draft.project.section("networks")
    keys = draft.node.value_at("networks", default={})
    return bool(keys) and all(key in defined and defined[key].value_at("internal") for key in keys)


def _aliases(draft: Draft, attachment: Node, before: Sequence[str]) -> tuple[str, ...]:
    given = [(draft.name, draft.node)]
    given += [(node.value, node) for key in ("container_name", "hostname") if (node := draft.node.get(key))]
    if (domain := draft.node.get("domainname")) and domain.value:
        given.append((f"{draft.node.value_at('hostname') or draft.name}.{domain.value}", domain))
    given += [(node.value, node) for node in (attachment.get("aliases") or attachment).elements]
    # An inactive service may be running, and still needs its links.
    for _, service in sorted(_all_services(draft.project).items()):
        for link in (service.get("links") or service).elements:
            target, _, alias = link.value.partition(":")
            if target == draft.name:
                given.append((alias, link))
    draft.findings.spend(attachment.location, count=len(given))
    aliases = list(before)
    for name, node in given:
        try:
            aliases += check_aliases([name] if name else [])
        except UsageError as exc:
            draft.warn(node, f"{name[:80]!r} is not a valid DNS name, so other services cannot find it by that", exc.hint)
    with draft.checking(attachment):
        check_aliases(aliases)
    return tuple(dict.fromkeys(aliases))
