"""The project that a `formation compose` command means, and the VMs of its services.

Only `definition` and `model` read a whole Compose file. Everything else needs just the project's name, so a file that cannot be
deployed, or none at all with `-p`, does not keep anyone from a running app.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from formation.api.vms import ShownVm
from formation.cli.actions.lookup import own_id
from formation.cli.apps.applying import apps_of
from formation.cli.apps.options import load_definition
from formation.cli.apps.project import find_project
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.compose.states import is_auxiliary
from formation.cli.framework.context import Cli
from formation.client.vms.condition import is_one_off, service_of
from formation.core.errors import FormationError, NotFoundError, UsageError

if TYPE_CHECKING:
    from formation.apps.engine.session import AppSession
    from formation.client.apps.api import Apps
    from formation.compose.definition import AppDefinition
    from formation.compose.load.model import Project as Model

Service = Annotated[str, typer.Argument(metavar="SERVICE", help="A service, by its name in the Compose file.")]
Services = Annotated[list[str] | None, typer.Argument(metavar="[SERVICE]...", help="Default: all services.")]
Index = Annotated[int, typer.Option("--index", metavar="NUMBER", help="The replica, from 1, if the service has several.")]


@dataclass(frozen=True, kw_only=True)
class Project:
    """One invocation of `formation compose`, with the options before its verb."""

    cli: Cli
    source: ProjectOptions
    """What is read. A file from standard input has been saved."""
    is_dry_run: bool = False
    has_all_resources: bool = False
    """Volumes and networks that no service uses count too."""
    options: ProjectOptions
    """The options as they were given, for suggested commands."""

    @cached_property
    def _found(self) -> tuple[str, Path | None]:
        return find_project(self.source)

    @property
    def name(self) -> str:
        """The app's name."""
        return self._found[0]

    @property
    def origin(self) -> Path | None:
        """The project's directory, if the app has its name only from that."""
        return self._found[1]

    @cached_property
    def messages(self) -> Cli:
        """A `cli` that prints its results on stderr. As in Docker, stdout has only listings and the services' output."""
        cli = replace(self.cli)
        vars(cli)["keystore"] = self.cli.keystore
        with redirect_stdout(sys.stderr):
            _ = cli.out
        return cli

    @cached_property
    def session(self) -> AppSession:
        """The account's connection for this app."""
        from formation.apps.engine.session import AppSession

        return AppSession(self.cli.client, self.cli.signer, self.name)

    @cached_property
    def apps(self) -> Apps:
        """The client for apps."""
        return apps_of(self.cli)

    def definition(self, services: Sequence[str] | None = None) -> AppDefinition:
        """Load the app, or some services with their dependencies, and print its warnings. Raises UsageError."""
        return load_definition(self.cli, self.source, services)

    def model(self, services: Sequence[str] = (), **steps: Any) -> Model:
        """Load the merged files, whether or not they can be deployed. `steps` are for `load_project`. Raises ComposeError."""
        from formation.compose.load.project import load_project

        return self.source.read(partial(load_project, **steps), profiles=self.source.profiles or (), services=services)

    def with_all_profiles(self) -> Project:
        """Return the project with every service of its files active."""
        return replace(self, source=replace(self.source, profiles=["*"]))

    def vms(self, services: Sequence[str] | None = None) -> list[ShownVm]:
        """Return the API's records of the VMs of all or some services, by service and replica, without stand-ins.

        Raises:
          NotFoundError: a service has no VM, and is not in the Compose file either.
        """
        from formation.apps.status.app_status import app_vms

        vms = [vm for vm in app_vms(self.cli.client, own_id(self.cli), self.name) if not vm["spec"].get("stands_in_for")]
        known = {service_of(vm) for vm in vms}
        if set(services or ()) - known:
            known |= self._declared()
        if unknown := [name for name in services or () if name not in known]:
            hint = f"{self.name} has {', '.join(sorted(known))}" if known else "formation compose ls lists your apps"
            raise NotFoundError(f"no such service: {unknown[0][:80]}", hint=hint)
        chosen = (vm for vm in vms if not services or service_of(vm) in services)
        return sorted(chosen, key=lambda vm: (service_of(vm), replica_of(vm)))

    def vm(self, service: str, index: int = 0) -> ShownVm:
        """Return the API's record of a service's VM, in any state. Without an index, a replica that runs is preferred.

        Raises:
          NotFoundError: there is no such service or replica, or the service has not been created.
        """
        if index < 0:
            raise UsageError(f"--index {index}: replicas are numbered from 1")
        if not (vms := self.vms([service])):
            raise NotFoundError(f"service {service} is not running", hint=f"formation compose up -d {service}")
        if not (chosen := [vm for vm in vms if index in (0, replica_of(vm))]):
            raise NotFoundError(f"service {service} has no replica {index}", hint=f"formation compose ps -a {service}")
        return min(chosen, key=lambda vm: vm["phase"] != "running")

    def one_offs(self, services: Sequence[str] | None = None) -> list[ShownVm]:
        """Return the API's records of the containers that `run` has made for all or some services."""
        from formation.apps.status.app_status import app_vms

        vms = app_vms(self.cli.client, own_id(self.cli), self.name)
        return [vm for vm in vms if is_one_off(vm) and (not services or service_of(vm) in services)]

    def orphans(self, vms: Sequence[ShownVm]) -> set[str]:
        """Return the services of these VMs that have left the file. Without a file, there are none."""
        declared = self._declared()
        return {service_of(vm) for vm in vms if declared and not is_auxiliary(vm)} - declared

    def _declared(self) -> set[str]:
        try:
            model = self.model()
        except FormationError:
            return set()
        return {*model.model.entries["services"].entries, *model.inactive_services}


def replica_of(vm: ShownVm) -> int:
    """Return a VM's number among its service's replicas, from 1."""
    return vm["spec"].get("replica") or 1
