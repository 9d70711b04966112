"""Defines an app's file server: the VM that has the volumes which several VMs mount, and exports them with NFS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from formation.compose import names
from formation.compose.definition import Build, Location, ServiceDefinition
from formation.compose.mapping import machine, size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import DEFAULT_OPTIONS, Setting, read_options
from formation.compose.mapping.key_check import EXTENSION
from formation.core.health import HealthCheck
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, Tmpfs
from formation.core.model.workload.member import AppMember
from formation.core.spec import VOLUME_COUNT_MAX, Restart
from formation.core.spec.merged_settings import PLACEMENT_KEYS, STRICTEST, merged

NAME = "shared-files"
"""The name of the service, and of the network that only it and its clients join."""
MEMORY_MIB_DEFAULT = 256
_NFS_PORT = 2049
_CONTEXT = Path(__file__).parent.parent / "file_server"


def server_draft(sibling: Draft, defaults: Mapping[str, Setting]) -> Draft:
    """Return a file server without volumes. `sibling` is any service of the app, and `defaults` the top level's settings."""
    own = defaults["file_server"].node if "file_server" in defaults else None
    options = {name: option for name, option in DEFAULT_OPTIONS.items() if name not in ("time_zone", "volume_size", "vm")}
    settings = read_options(own, options, f"{EXTENSION}.file_server", sibling.findings)
    node = (own or sibling.project.model.entries["services"]).derive({})
    return Draft(
        project=sibling.project,
        findings=sibling.findings,
        app=sibling.app,
        name=NAME,
        vm_name=names.vm_name(sibling.app, NAME),
        node=node,
        settings={"memory": Setting(MEMORY_MIB_DEFAULT, node), **defaults, **settings},
    )


def network_of(app: str) -> str:
    """Return the name of the file server's network."""
    return names.network_name(f"{app}_{NAME}")


def define_server(server: Draft, clients: Sequence[Draft]) -> ServiceDefinition:
    """Return the file server's service, once it has its volumes."""
    server.settings = _inherited(server, clients)
    size.map_size(server)
    machine.map_placement(server)
    volumes = server.fields["volumes"]
    if len(volumes) > VOLUME_COUNT_MAX:
        message = f"the services share {len(volumes)} volumes, but a VM can have {VOLUME_COUNT_MAX}"
        server.error(server.node, message, "use subpaths of one volume, and mount the whole of it in one service")
    fields = server.fields | {"named_volumes": tuple(volume.name for volume in volumes)}
    return replace(server_service(server.app, server.node.location, fields), copied=tuple(server.copied))


def server_service(app: str, location: Location, fields: Mapping[str, Any]) -> ServiceDefinition:
    """Return a file server with these further fields of `VmSubmitted`."""
    fixed = {
        "name": names.vm_name(app, NAME),
        "app": AppMember(app=app, service=NAME),
        "networks": (network_of(app),),
        "guest": GuestOptions(tmpfs=(Tmpfs(path=EXPORTS_DIRECTORY, size_mib=1),)),
        "health": HealthCheck(port=_NFS_PORT, start_period_s=60),
        "restart": Restart.ALWAYS,
    }
    return ServiceDefinition(
        name=NAME,
        location=location,
        image="",
        build=Build(context=_CONTEXT, dockerfile="Formfile"),
        fields={**fields, **fixed},
        may_start_first=False,
    )


def _inherited(server: Draft, clients: Sequence[Draft]) -> dict[str, Setting]:
    """A service's settings for its data still apply when the data moves to the server, unless the server has its own."""
    settings = dict(server.settings)
    for name in (*STRICTEST, *PLACEMENT_KEYS):
        given = [client.settings[name] for client in clients if client.own_setting(name) is not None]
        if not given or server.own_setting(name) is not None:
            continue
        if (value := merged(name, [setting.value for setting in given])) is None:
            message = f"no node meets `{name}` of all the services that share a volume"
            server.error(given[-1].node, message, f"set {name} in the top-level {EXTENSION}.file_server")
            continue
        settings[name] = replace(given[0], value=value, is_default=True)
    return settings
