"""Plans what an app's networks need outside of its release: the external ones that are missing, and Docker's names."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import msgspec

from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import networks_of, specs_of
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Problem
from formation.client.vms.networks import name_network, read_docker_names
from formation.compose.definition import AppDefinition
from formation.compose.names import network_name
from formation.compose.network_table import NetworkTable
from formation.core.errors import ConflictError
from formation.core.model.vm_networks import DEFAULT_NETWORK, network_key
from formation.core.model.workload.docker_names import network_names_key, project_names_key


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPlan:
    """The external networks to create. They belong to no app, so `down` leaves them."""

    created: tuple[str, ...]
    docker_names: Mapping[str, tuple[str, ...]]
    """The names that each of the app's networks will have."""
    questions: Mapping[str, Problem]
    """Each has the problem that it is if nobody can confirm it. Scripts know a missing network as a conflict."""
    notes: tuple[str, ...]

    def applied_to(self, observed: Observed) -> Observed:
        """Return the account as it is once these networks exist."""
        return replace(observed, networks={**{name: {} for name in self.created}, **observed.networks})


def plan_networks(app: AppDefinition, observed: Observed) -> NetworkPlan:
    """Plan for an app that has been mapped with its history. Nothing is changed."""
    table = observed.network_table
    used = {*app.networks, *app.external_networks, *observed.networks} - {DEFAULT_NETWORK}
    own = {docker_name: name for docker_name, name in app.docker_networks.items() if name in used}
    for docker_name, name in own.items():
        table = table.with_name(name, docker_name)
    created = tuple(name for name in app.external_networks if name not in (DEFAULT_NETWORK, *observed.networks))
    questions: dict[str, Problem] = {}
    notes = list(_merged(app, table))
    for docker_name in map(table.shown, created):
        # Earlier releases took that other network without a question, so a script cannot be asked one now.
        other = network_name(docker_name)
        if other in observed.networks and other not in created:
            notes.append(
                f"the external network {docker_name} is new, and is not {table.shown(other)}; "
                f"to join that one, write `name: {table.shown(other)}`"
            )
        else:
            message = f"the external network {docker_name} does not exist"
            hint = f"deploy with --yes, or first run: formation net create {shlex.quote(docker_name)}"
            questions[f"{message}, and would be created"] = Problem(message, hint)
    docker_names = {name: table.docker_names[name] for name in own.values()}
    return NetworkPlan(created=created, docker_names=docker_names, questions=questions, notes=tuple(notes))


def prepare_networks(session: AppSession, plan: NetworkPlan, app: AppDefinition, observed: Observed) -> Observed:
    """Carry out a confirmed plan, and return the account as it is then. `observed` must be recent."""
    recorded = observed.network_table.docker_names
    for name, wanted in plan.docker_names.items():
        if name in recorded and set(wanted).isdisjoint(recorded[name]):
            message = f"the network {recorded[name][0]} was created since this plan was made; nothing was changed"
            raise ConflictError(message, hint="run the command again")
    for name, wanted in plan.docker_names.items():
        if not set(wanted) <= set(recorded.get(name, ())):
            name_network(session, name, wanted)
    for name in plan.created:
        session.put(network_key(name), b"")
    if app.project_names not in (None, observed.project_names):
        session.put(project_names_key(app.name), msgspec.json.encode(app.project_names))
    return plan.applied_to(observed)


def forget_names(session: AppSession, observed: Observed) -> None:
    """Remove the names of an app whose history has been deleted, and those of its networks that are gone."""
    table, projects = read_docker_names(session.api, session.owner)
    used = networks_of(specs_of(observed.released_services))
    for name in sorted(used.intersection(table.docker_names) - table.existing):
        session.put(network_names_key(name), None)
    if observed.name in projects:
        session.put(project_names_key(observed.name), None)


def _merged(app: AppDefinition, table: NetworkTable) -> Iterator[str]:
    for name in dict.fromkeys((*app.networks, *app.external_networks)):
        names = table.docker_names.get(name, ())
        if len(names) > 1:
            yield (
                f"{' and '.join(names)} stay one network, as an earlier version has deployed them; "
                "to separate them, give one of them another `name`"
            )
