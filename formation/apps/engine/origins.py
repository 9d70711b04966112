"""Reads what the owner calls an app's volumes, for `core.own_names`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from formation.apps.engine.records import get_app, list_apps
from formation.apps.planning.contents import services_of, specs_of, volumes_of
from formation.apps.planning.origins import origins_of_app, text_about
from formation.client.vms.condition import app_of
from formation.client.vms.networks import read_docker_names
from formation.core.app import AppRecord, cloned_app, is_clone
from formation.core.errors import FormationError
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.own_names import Origins, is_generated_volume

if TYPE_CHECKING:
    from formation.api.vms import ShownVm
    from formation.client.node import Client


def read_origins(api: Client, app: AppRecord | None, projects: Mapping[str, ProjectNames] | None = None) -> Origins:
    """Return an app's origins with the keys of its named volumes. Those of a clone are its original's.

    Args:
      projects: the names of the account's apps, if the caller has read them.
    """
    if app is not None and is_clone(app):
        app = get_app(api, app.owner, cloned_app(app))
    if app is None:
        return {}
    if not any(map(is_generated_volume, volumes_of(specs_of(services_of(app.releases))))):
        return origins_of_app(app)
    if projects is None:
        projects = read_docker_names(api, app.owner)[1]
    return origins_of_app(app, projects.get(app.name))


def origins_of_volumes(api: Client, owner: str, names: Iterable[str], *, app: str = "") -> Origins:
    """Return the origins in one or all of an account's apps, if a name needs them and they can be read."""
    origins: dict[str, str] = {}
    if any(map(is_generated_volume, names)):
        with suppress(FormationError):
            if app:
                return read_origins(api, get_app(api, owner, app))
            projects = read_docker_names(api, owner)[1]
            for each in list_apps(api, owner):
                origins |= origins_of_app(each, projects.get(each.name))
    return origins


def origins_of_vm(api: Client, vm: ShownVm) -> Origins:
    """Return the origins of a VM's app, or none if they cannot be read. The message that needs them matters more."""
    with suppress(FormationError):
        if app_of(vm):
            return read_origins(api, get_app(api, vm["owner"], app_of(vm)))
    return {}


def reported_text(api: Client, vm: ShownVm, text: str) -> str:
    """Put the owner's names into a text from a VM's status or events, which its node has written with stored names."""
    volumes = (*(each["name"] for each in vm["spec"]["volumes"]), *vm["spec"].get("named_volumes", ()))
    shares = [each["name"] for each in vm["spec"].get("shares", ())]
    vms = (vm["spec"]["name"], vm["spec"].get("runs_in") or vm["spec"]["name"])
    return text_about(text, (), partial(origins_of_vm, api, vm), vms=vms, volumes=volumes, shares=shares)
