"""Reads what the owner calls an app's volumes, for `core.own_names`."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from formation.apps.engine.records import get_app
from formation.apps.planning.contents import services_of, specs_of, volumes_of
from formation.apps.planning.origins import origins_of_app, text_about
from formation.client.vms.condition import app_of
from formation.client.vms.networks import read_docker_names
from formation.core.app import AppRecord, cloned_app, is_clone
from formation.core.errors import FormationError
from formation.core.own_names import Origins, is_generated_volume

if TYPE_CHECKING:
    from formation.api.vms import ShownVm
    from formation.client.node import Client


def read_origins(api: Client, app: AppRecord | None) -> Origins:
    """Return an app's origins with the keys of its named volumes. Those of a clone are its original's."""
    if app is not None and is_clone(app):
        app = get_app(api, app.owner, cloned_app(app))
    if app is None:
        return {}
    if not any(map(is_generated_volume, volumes_of(specs_of(services_of(app.releases))))):
        return origins_of_app(app)
    return origins_of_app(app, read_docker_names(api, app.owner)[1].get(app.name))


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
