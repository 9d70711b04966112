"""Defines an app's file server: the VM that has the volumes which several services mount, and exports them with NFS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from formation.compose import names
from formation.compose.definition import Build, ServiceDefinition
from formation.compose.mapping import machine, size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import DEFAULT_OPTIONS, Setting, read_options
from formation.compose.mapping.key_check import EXTENSION
from formation.core.health import HealthCheck
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, Tmpfs
from formation.core.model.workload.member import AppMember
from formation.core.spec import VOLUME_COUNT_MAX, Restart

NAME = "shared-files"
"""The name of the service, and of the network that only it and its clients join."""
MEMORY_MIB_DEFAULT = 256
_NFS_PORT = 2049
_CONTEXT = Path(__file__).parent.parent / "file_server"
# Of the clients' own settings for their data, the server takes the one that protects it best. Failover `off` is 0.
_STRICTEST = {
    **dict.fromkeys(("copies", "keep_hourly", "keep_daily", "keep_deleted", "when_cut_off"), max),
    **dict.fromkeys(("copy_every", "failover"), min),
}


def server_draft(sibling: Draft, defaults: Mapping[str, Setting]) -> Draft:
    """Return a file server without volumes. `sibling` is any service of the app, and `defaults` the top level's settings."""
    own = defaults["file_server"].node if "file_server" in defaults else None
    options = {name: option for name, option in DEFAULT_OPTIONS.items() if name not in ("time_zone", "volume_size")}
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
    fields = server.fields | {
        "name": server.vm_name,
        "app": AppMember(app=server.app, service=NAME),
        "named_volumes": tuple(volume.name for volume in volumes),
        "networks": (network_of(server.app),),
        "guest": GuestOptions(tmpfs=(Tmpfs(path=EXPORTS_DIRECTORY, size_mib=1),)),
        "health": HealthCheck(port=_NFS_PORT, start_period_s=60),
        "restart": Restart.ALWAYS,
    }
    return ServiceDefinition(
        name=NAME,
        location=server.node.location,
        image="",
        build=Build(context=_CONTEXT, dockerfile="Formfile"),
        fields=fields,
        copied=tuple(server.copied),
        may_start_first=False,
    )


def _inherited(server: Draft, clients: Sequence[Draft]) -> dict[str, Setting]:
    """A service's settings for its data still apply when the data moves to the server, unless the server has its own."""
    settings = dict(server.settings)
    for name in (*_STRICTEST, "only_on", "require"):
        given = [client.settings[name] for client in clients if client.own_setting(name) is not None]
        if not given or server.own_setting(name) is not None:
            continue
        values = [setting.value for setting in given]
        if name == "only_on":
            value: Any = tuple(node for node in values[0] if all(node in others for others in values))
            is_possible = bool(value) or not values[0]
        elif name == "require":
            value = {key: label for labels in values for key, label in labels.items()}
            is_possible = all(labels.items() <= value.items() for labels in values)
        else:
            value, is_possible = _STRICTEST[name](values), True
        if not is_possible:
            message = f"no node meets `{name}` of all the services that share a volume"
            server.error(given[-1].node, message, f"set {name} in the top-level {EXTENSION}.file_server")
        settings[name] = replace(given[0], value=value, is_default=True)
    return settings
