"""Gives an account's apps, services and networks the names that they would have in Docker. No I/O.

`up` records the names as they were typed. For an app that has had no such `up` in this cluster, they follow from the names in
the account. A clone has the names of its original, because its services have the original's settings.
"""

from __future__ import annotations

from dataclasses import dataclass

from formation.core.model.vm_networks import Network
from formation.core.model.workload.clone import clone_network_name
from formation.core.spec import VmSpec
from formation.net.config.acl import Networks


@dataclass(frozen=True, slots=True)
class DockerNames:
    """The names of one account."""

    networks: Networks
    owner: str

    def project(self, app: str) -> str:
        """Return the name of an app's Compose project."""
        found = self.networks.project_names(self.owner, app)
        return found.project if found else app

    def container(self, spec: VmSpec) -> str:
        """Return the name of a service's container."""
        if spec.app is None:
            return spec.name
        found = self.networks.project_names(self.owner, project_app(spec))
        chosen = found.containers.get(spec.app.service) if found and not spec.scaling else None
        return chosen or self.generated(project_app(spec), spec.app.service, spec.replica)[0]

    def generated(self, app: str, service: str, replica: int) -> tuple[str, str]:
        """Return the names that Compose 2 and Compose 1 generate for a container."""
        parts = (self.project(app), service, str(replica or 1))
        return "-".join(parts), "_".join(parts)

    def network(self, name: str, spec: VmSpec) -> str:
        """Return the name of one of a VM's networks."""
        return self.network_names(name, spec)[0]

    def network_names(self, name: str, spec: VmSpec) -> tuple[str, ...]:
        """Return all names of one of a VM's networks."""
        if spec.app is not None and spec.clone_of:
            originals = (each.name for each in self.networks.of(self.owner))
            name = next((each for each in originals if clone_network_name(spec.app.app, each) == name), name)
        if recorded := self.networks.docker_names(Network(self.owner, name)):
            return recorded
        return (f"{name}_default" if name == project_app(spec) else name.replace("--", "_", 1),)


def project_app(spec: VmSpec) -> str:
    """Return the app whose files define a VM; empty if it is in none."""
    return spec.clone_of or (spec.app.app if spec.app else "")
