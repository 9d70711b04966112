"""Maps the Docker socket to the read-only Docker API, and a service's labels to what that API shows of it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

from formation.compose.load.model import InvalidValueError, Node
from formation.compose.load.values import parse_ports
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.known_images import feature_of_socket, is_label_proxy, is_updater, loss_without_engine
from formation.compose.mapping.storage.mount import normalised
from formation.core.model.workload.host.access import DOCKER_API
from formation.core.spec import PUBLISH_COUNT_MAX
from formation.releases import Capability

HOST_PROXY_HINT = "replace its network_mode with `ports`, and give it an external network in common with each service behind it"
_DEFAULT_PATH = "/var/run/docker.sock"
_SOCKET = re.compile(r".*/(docker(\.raw)?|podman|balena(-engine)?)\.sock(\.raw)?|.*/pipe/docker_engine")
# A name without a dot is another service, which passes the socket on.
_SOCKET_PROXY = re.compile(r"(tcp://)?[\w-]+:[0-9]+/?")
_UPDATES_HINT = f"to keep an app up to date, add `{EXTENSION}: {{updates: apply}}` to its file, or `notify` only to be told"


def is_docker_socket(mount: Node) -> bool:
    """Whether an entry of `volumes` is the socket of an engine with Docker's API."""
    paths = (normalised(mount.value_at(key, default="")) for key in ("source", "target"))
    return mount.value_at("type") == "bind" and any(map(_SOCKET.fullmatch, paths))


def needs_docker_api(draft: Draft) -> bool:
    """Whether a service has the socket, and is not known to run without it. The mounts must have been mapped."""
    return bool(_sockets(draft)) and not _optional_feature(draft)


def leave_out_updaters(drafts: dict[str, Draft]) -> tuple[str, ...]:
    """Remove the services that would update containers through the socket, and return their names."""
    updaters = [draft for draft in drafts.values() if is_updater(draft.image_name) and _mounts_socket(draft)]
    for draft in updaters:
        del drafts[draft.name]
        draft.warn(draft.node, "it is left out, because Formation's unattended updates replace it", _UPDATES_HINT)
    return tuple(draft.name for draft in updaters)


def map_docker_sockets(draft: Draft) -> tuple[str, ...]:
    """Request the API for a service that has the socket, and return the socket's paths."""
    sockets = _sockets(draft)
    node = next(iter(sockets.values()), None)
    if node is None:
        if is_updater(draft.image_name):
            draft.warn(draft.node, "it cannot check or update the images of Formation's apps", _UPDATES_HINT)
        elif _SOCKET_PROXY.fullmatch(draft.node.value_at("environment", "DOCKER_HOST") or ""):
            _warn_of_loss(draft, draft.at("environment", "DOCKER_HOST"))
        return ()
    if not draft.grouping.is_container:
        if feature := _optional_feature(draft):
            hint = f"it gets the socket in the app VM: `{EXTENSION}: {{vm: shared}}`"
            draft.warn(node, f"its own VM has no Docker socket, so it runs without {feature}", hint, is_limitation=True)
        return ()
    draft.request_access(node, DOCKER_API, "its Docker socket", is_required=needs_docker_api(draft))
    _warn_of_loss(draft, node)
    if draft.node.value_at("network_mode") == "host" and is_label_proxy(draft.image_name):
        reached = "published ports" if draft.host.shares_network else "the containers in this project's default network"
        message = f"with network_mode: host, it reaches only {reached}"
        draft.warn(draft.at("network_mode"), message, HOST_PROXY_HINT, is_limitation=True)
    return tuple(sockets)


def map_labels(draft: Draft, *, older_nodes: Sequence[str]) -> None:
    """Put the labels among the service's secrets. A service without any keeps the secrets that earlier versions gave it."""
    if not (labels := draft.node.value_at("labels")):
        return
    if older_nodes:
        message = f"its labels have no effect while {older_nodes[0]} runs a version before {Capability.APP_VMS.since}"
        draft.warn(draft.at("labels"), message)
        return
    draft.private["labels"] = dict(sorted(labels.items()))
    if ports := _exposed_ports(draft):
        draft.private["exposed_ports"] = ports


def _warn_of_loss(draft: Draft, node: Node) -> None:
    if loss := loss_without_engine(
        draft.node.value_at("image", default=draft.name), is_on_host=draft.is_on_host and draft.grouping.is_container
    ):
        draft.warn(node, *loss, is_limitation=True)


def _sockets(draft: Draft) -> dict[str, Node]:
    implied = {_DEFAULT_PATH: draft.at("use_api_socket")} if draft.node.value_at("use_api_socket") else {}
    return implied | draft.docker_sockets


def _mounts_socket(draft: Draft) -> bool:
    """Tell that before the mounts are mapped. A service whose socket `x-formation` replaces stays deployed."""
    targets = {
        normalised(each.value_at("target", default="")) for each in filter(is_docker_socket, draft.at("volumes").elements)
    }
    return bool(targets - set(map(normalised, draft.setting("mounts", {}))) or _sockets(draft))


def _optional_feature(draft: Draft) -> str:
    return feature_of_socket(draft.image_name, "docker.sock")


def _exposed_ports(draft: Draft) -> tuple[tuple[int, str], ...]:
    """Return the lowest ones, of which a proxy takes the first. In the spec, they would also decide when it is ready."""
    ports: set[tuple[int, str]] = set()
    for node in draft.at("expose").elements:
        with suppress(InvalidValueError):
            found = parse_ports(node.value)
            draft.findings.spend(node.location, count=len(found))
            ports |= {(port["target"], port["protocol"]) for port in found}
    return tuple(sorted(ports))[:PUBLISH_COUNT_MAX]
