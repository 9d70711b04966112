"""Asks before a database or a directory for sockets moves to the file server, where it would break or be at risk."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from formation.apps.deploy.data.history import has_run
from formation.apps.engine.guest_trees import running_tree
from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import services_of, shared_mounts
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.client.trees.local import LocalTree
from formation.compose.definition import AppDefinition
from formation.core.app import BindMount, ServiceRelease
from formation.core.errors import FormationError

_DATABASE = "a database's files ({}), which are not safe on a network file system, least of all if two services open them"
_SOCKET = "a Unix socket ({}), which does not connect two VMs"


def sharing_questions(
    session: AppSession, app: AppDefinition, target: Target, observed: Observed, local: Mapping[BindMount, LocalTree]
) -> Iterator[str]:
    """Yield a question for each such volume that a service is to mount through the network for the first time."""
    releases = [release for release in observed.releases if has_run(release)]
    newest = {service.name: service for service in services_of(releases)}
    former_users: dict[str, set[str]] = {}
    for service in newest.values():
        for volume in _shared(service):
            former_users.setdefault(volume, set()).add(service.name)
    risks = {service.name: service.sharing_risks for service in app.services}
    origins = {volume.name: volume.origin for volume in app.volumes}
    new_users: dict[str, list[str]] = {}
    for service in target.active_services:
        for volume in _shared(service):
            users = new_users.setdefault(volume, [])
            if service.name not in former_users.get(volume, ()):
                users.append(service.name)
    for volume, users in new_users.items():
        if risk := next((risks[name][volume] for name in users if volume in risks.get(name, ())), ""):
            yield risk
        elif users and volume not in former_users:
            found = _content(session, volume, observed, local)
            if found:
                yield f"{origins.get(volume, volume)} would move to the file server, but it {found}"


def _shared(service: ServiceRelease) -> list[str]:
    """Return the volumes that a service mounts from the file server."""
    if service.spec.runs_in:
        return []
    return list(dict.fromkeys(mount.volume for mount in shared_mounts(service.spec)))


def _content(session: AppSession, volume: str, observed: Observed, local: Mapping[BindMount, LocalTree]) -> str:
    """Say what a volume has, or is about to get, that needs a local file system."""
    found = [(tree.databases, tree.sockets) for record, tree in local.items() if record.volume == volume]
    is_known = volume not in observed.volumes or not observed.volumes[volume].node_id
    tree = None if is_known else running_tree(session, volume, "", observed)
    if tree is not None:
        with suppress(FormationError):
            survey = tree.survey()
            found.append((survey.databases, survey.sockets))
            is_known = survey.is_complete
    for databases, sockets in found:
        if databases or sockets:
            return "has " + (_DATABASE.format(databases[0]) if databases else _SOCKET.format(sockets[0]))
    return "" if is_known else "cannot be checked now for a database or a socket, which need a local file system"
