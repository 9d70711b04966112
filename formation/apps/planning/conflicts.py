"""Finds what a target needs but may not have: names, ports, routes and volumes that belong to something else. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from formation.apps.planning.contents import services_of, specs_of
from formation.apps.planning.observed import Observed, has_failed, service_of, target_of
from formation.apps.planning.origins import origins_of_services
from formation.apps.planning.steps import Problem, Target
from formation.core.app import Outcome, ServiceRelease
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.own_names import own_name, own_volume, with_noun
from formation.core.spec import PortMap, VmSpec
from formation.core.spec.definition import replicas_of
from formation.releases import Capability

_RENAME = "give the app another name with -p NAME"


def find_conflicts(target: Target, services: Sequence[ServiceRelease], observed: Observed) -> Iterator[Problem]:
    """Yield the conflicts of those of a target's services that are to be deployed."""
    for service in services:
        yield from _names(service, observed)
        yield from _ports(service, target, observed)
        yield from _routes(service, observed)
        yield from _volumes(service, target, observed)
        for name in service.spec.networks:
            if name not in (DEFAULT_NETWORK, *target.networks, *observed.networks):
                yield Problem(f"the external network {name} does not exist", f"formation net create {name}")


def own_targets(observed: Observed) -> set[str]:
    """Return the names that the app's routes may lead to."""
    specs = specs_of(observed.released_services) + [vm.spec for vm in observed.members()]
    taken = {target_of(vm.spec) for vm in observed.non_members()}
    return {target_of(spec) for spec in specs} - taken


def _names(service: ServiceRelease, observed: Observed) -> Iterator[Problem]:
    names = {target_of(service.spec), *(spec.name for spec in replicas_of(service.spec))}
    for vm in observed.non_members():
        if names & {vm.spec.name, target_of(vm.spec)}:
            whose = f"belongs to the app {vm.spec.app.app}" if vm.spec.app else "is not part of this app"
            yield Problem(
                f"service {service.name} needs the name of {with_noun('VM', vm.spec.name)}, which {whose}",
                f"{_RENAME}, or rename that VM: formation vm rename {vm.spec.name} NEW_NAME",
            )
            return


def shared_ports(service: ServiceRelease, observed: Observed, others: Sequence[ServiceRelease] = ()) -> dict[PortMap, VmSpec]:
    """Return the ports of a service that could not answer on all nodes, each with the other VM that has it.

    Args:
      others: the services that are deployed with it.
    """
    if not observed.are_ports_routed:
        return {}
    rivals = [(each.spec, each.node_ports or ()) for each in others if each.name != service.name]
    rivals += [(vm.spec, ()) for vm in observed.non_members()]
    shared = {}
    for port in service.spec.host_ports:
        if not port.host_port or port in (service.node_ports or ()):
            continue
        for rival, node_ports in rivals:
            if _collides(port, rival, node_ports, is_published=port in service.spec.publish):
                shared[port] = rival
    return shared


def _collides(port: PortMap, rival: VmSpec, node_ports: Collection[PortMap], *, is_published: bool) -> bool:
    """Whether another VM has the same host port. Its `node_ports` answer only on its own node, and do not count."""
    for other in rival.host_ports:
        if (other.transport, other.host_port) != (port.transport, port.host_port) or other in node_ports:
            continue
        if is_published or (rival.app is not None and other in rival.publish):
            return True
    return False


def _ports(service: ServiceRelease, target: Target, observed: Observed) -> Iterator[Problem]:
    # A service keeps a port that it has shared before. Each then answers only on its own node.
    worked = (release for release in observed.releases if not has_failed(release) and release.outcome is not Outcome.APPLYING)
    had = [each.spec for each in services_of(worked) if each.name == service.name and not each.node_ports]
    had += [vm.spec for vm in observed.members(service.name)]
    for port, other in shared_ports(service, observed, target.services).items():
        if not any(port in spec.host_ports for spec in had):
            whose = f"service {other.app.service} of the app {other.app.app}" if other.app else f"the VM {other.name}"
            yield Problem(
                f"service {service.name} publishes port {port.host_port}/{port.transport}, which {whose} has",
                "an app's port answers on all of your nodes; choose another, or add mode: host to keep it on its own node",
            )


def _routes(service: ServiceRelease, observed: Observed) -> Iterator[Problem]:
    older = observed.nodes_without_app_vms
    if older and any(isinstance(route.is_private, bool) for route in service.routes):
        yield Problem(
            f"x-formation.private of {service.name} needs version {Capability.PRIVATE_ROUTES.since} on all nodes",
            f"upgrade {', '.join(older)}",
        )
    for route in service.routes:
        if (found := observed.routes.get(route.key)) is None:
            continue
        if not found.is_own:
            yield Problem(f"{route.key} is published by another account", "choose another one under x-formation")
        elif found.to is not None and found.to.target not in (target_of(service.spec), *own_targets(observed)):
            yield Problem(
                f"{route.key} is routed to {found.to.target}, which is not part of this app",
                f"release it first: formation net unpublish {route.key}",
            )


def _volumes(service: ServiceRelease, target: Target, observed: Observed) -> Iterator[Problem]:
    origins = {**origins_of_services(observed.name, (service,)), **observed.origins}
    own = target.adopted.union(observed.app.volumes if observed.app else ())
    for name in service.spec.named_volumes:
        shown = own_volume(name, origins)
        volume = observed.volumes.get(name)
        if volume is None:
            if name not in target.volumes:
                yield Problem(
                    f"the external volume {shown} does not exist",
                    f"formation volume create {name} 10GiB",
                )
            continue
        user = observed.vm_by_id(volume.vm_id)
        is_in_app = user is not None and user in observed.members()
        if name in target.volumes and not (is_in_app or name in own or volume.is_recreated or volume.is_imported):
            yield Problem(
                f"the volume {shown} exists, and this app did not create it",
                f"to use its data, declare it with external: true and name: {name}; otherwise {_RENAME}",
            )
        elif user is not None and not is_in_app and user.spec.app is not None:
            yield Problem(
                f"the volume {shown} is in use by the app {user.spec.app.app}, and two apps cannot mount one volume at once",
                "to share its files, mount one directory of the host in both, or make them one project with `include`",
            )
        elif user is not None and not is_in_app:
            yield Problem(
                f"the volume {shown} is attached to {own_name(user.spec.name)}, which is not part of this app",
                f"formation volume detach {name}",
            )
        elif user is not None and service_of(user.spec) in target.untouched:
            yield Problem(
                f"the volume {shown} is attached to the service {service_of(user.spec)}, which is not being deployed",
                "deploy both services, or the whole app: formation up",
            )
        elif user is None and volume.node_id and not volume.is_node_up:
            yield Problem(
                f"the volume {shown} is on {volume.node}, which is unreachable",
                f"start that node, or use the volume's copy: formation volume recover {name}",
            )
