"""One account's connection to a node while it plans or deploys one app."""

from __future__ import annotations

import dataclasses
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from formation.api.accounts import LIST_CLAIMS
from formation.api.backups import GET_BACKUPS
from formation.api.disks import REMOVE_DISKS, RetainedDisks
from formation.api.network import LIST_NETWORKS, ShownNetwork
from formation.api.node import LIST_NODES, ShownNode
from formation.api.vms import LIST_VMS, ShownVm
from formation.api.volumes import LIST_VOLUMES, ShownVolume, holder_id
from formation.apps.engine.origins import read_origins
from formation.apps.engine.records import get_app
from formation.apps.engine.urls import node_ports
from formation.apps.planning.observed import Observed, ObservedRoute, ObservedVm, ObservedVolume
from formation.apps.planning.origins import text_about
from formation.client.images.platforms import labels_of
from formation.client.intents import Account, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.trees.sealed_paths import open_app
from formation.client.vm_request import nodes_older_than
from formation.client.vms.networks import read_docker_names
from formation.client.volumes import TRANSFER_NAME
from formation.compose.definition import AppDefinition
from formation.compose.network_table import NetworkTable
from formation.core.app import AppRecord, volume_paths
from formation.core.errors import FormationError, NotFoundError
from formation.core.model.ingress import publication_in
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.model.workload.runs import has_completed
from formation.core.own_names import is_generated_volume, own_volume
from formation.core.spec import VmPhase, VmRecord, VmSpec
from formation.core.spec.progress import Load
from formation.releases import Capability


class AppSession(Account):
    """Reads what an app's plans depend on, and signs its intents."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer], name: str) -> None:
        signer = find_signer()
        super().__init__(api, lambda: signer)
        self.name, self.owner = name, signer.account_id
        self._origins: dict[str, str] = {}
        self._origins_release: tuple[int, int] | None = None

    def observe(self, files: AppDefinition | None = None) -> Observed:
        """Read everything that the planner needs. `files` identify the paths that were sealed to a former key."""
        app = get_app(self.api, self.owner, self.name)
        claims = self.api.fetch(LIST_CLAIMS, query={"space": "ingress"})
        nodes = self.nodes()
        ports = node_ports(self.api)
        table, projects = read_docker_names(self.api, self.owner) if files else (NetworkTable(), {})
        routes = {row["key"]: self._route_of(row) for row in claims}
        self._update_origins(app, projects if files else None)
        if files and files.project_names:
            self._origins |= files.project_names.volumes
        vms = self.vms()
        return Observed(
            name=self.name,
            app=None if app is None else open_app(app, self.signer.key, files),
            sealed_app=app,
            vms={name: vm for name, vm in vms.items() if not vm.is_spent},
            spent_one_offs=tuple(vm for vm in vms.values() if vm.is_spent),
            volumes=self._observed_volumes(),
            networks={row["name"]: _aliases_of(row) for row in self.networks()},
            network_table=table,
            project_names=projects.get(self.name),
            routes=routes,
            node_labels={row["node_id"]: labels_of(row) for row in nodes},
            nodes_without_sizing=tuple(nodes_older_than(Capability.SIZING.since, nodes)),
            nodes_without_app_vms=tuple(nodes_older_than(Capability.APP_VMS.since, nodes)),
            share_adding_nodes=_share_adding_nodes(nodes),
            connected_node_id=ports["node_id"],
            are_ports_routed=ports["is_routing"],
            origins=dict(self._origins),
        )

    def _update_origins(self, app: AppRecord | None, projects: Mapping[str, ProjectNames] | None) -> None:
        """Read the origins once for each release. Only messages need them, so a failure does not end the observation."""
        if app is None or not app.releases:
            return
        release = (app.releases[-1].number, app.releases[-1].created_ms)
        if release != self._origins_release:
            with suppress(FormationError):
                self._origins |= read_origins(self.api, app, projects)
                self._origins_release = release

    def own_volume(self, name: str) -> str:
        """Return what the owner calls one of the app's volumes, which may be newer than the last observation."""
        if not is_generated_volume(name):
            return name
        if name not in self._origins:
            # The message that needs the name matters more.
            with suppress(FormationError):
                self._origins |= read_origins(self.api, get_app(self.api, self.owner, self.name))
            self._origins[name] = own_volume(name, self._origins)
        return self._origins[name]

    def text_about(self, spec: VmSpec, text: str) -> str:
        """Put the owner's names into a text from the status of one of the app's VMs."""
        return text_about(text, (spec,), lambda: {name: self.own_volume(name) for name in volume_paths(spec)} | self._origins)

    def own_network(self, name: str) -> str:
        """Return the name of a network, or in a clone that of the original's. A clone names it as it does a volume."""
        return self.own_volume(name)

    def _observed_volumes(self) -> dict[str, ObservedVolume]:
        return {row["name"]: _volume_of({**row, "is_imported": self._is_imported(row)}) for row in self.volumes()}

    def _route_of(self, claim: Mapping[str, Any]) -> ObservedRoute:
        return ObservedRoute(is_own=claim["owner"] == self.owner, to=publication_in(claim["note"]))

    def vms(self) -> dict[str, ObservedVm]:
        """Return the account's VMs by name."""
        return {row["spec"]["name"]: _vm_of(row) for row in self.api.fetch(LIST_VMS) if row["owner"] == self.owner}

    def volumes(self) -> list[ShownVolume]:
        """Return the API's records of the account's named volumes. Their `vm_id` is never that of a container."""
        own = (row for row in self.api.fetch(LIST_VOLUMES) if row["owner"] == self.owner and row["is_named"])
        return [row | {"vm_id": holder_id(row)} for row in own]

    def remove_disks(self, disks: RetainedDisks) -> None:
        """Delete a set of the account's retained disks."""
        permit = sign_permit(self.signer, self.network_id, "disk.remove", disks["id"], node=disks["node_id"])
        self.api.post(REMOVE_DISKS, disks["id"], body={"permit": urlsafe_b64encode(permit).decode(), "as_operator": False})

    def _is_imported(self, volume: ShownVolume) -> bool:
        """An import's temporary VM leaves the newest point of a detached volume."""
        if volume["vm_id"] or not volume["copy"]:
            return False
        with suppress(NotFoundError):
            return self.api.fetch(GET_BACKUPS, volume["copy"]["set_id"])["name"] == f"{TRANSFER_NAME}-{volume['name']}"
        return False

    def networks(self) -> list[ShownNetwork]:
        """Return the API's records of the account's networks."""
        return self.api.fetch(LIST_NETWORKS, query={"account": self.owner})

    def nodes(self) -> list[ShownNode]:
        """Return the API's records of the nodes."""
        return self.api.fetch(LIST_NODES)

    def live_node_ids(self) -> frozenset[str]:
        """Return the ids of the nodes that are reachable now."""
        return frozenset(row["node_id"] for row in self.nodes() if row["live"])


def _vm_of(row: ShownVm) -> ObservedVm:
    record = msgspec.convert({key: value for key, value in row.items() if key in VmRecord.__struct_fields__}, VmRecord)
    use = row.get("use") or {}
    return ObservedVm(
        record=record,
        phase=VmPhase(row["phase"]),
        reason=row["reason"],
        node=row["node"],
        is_serving=row.get("serving", False),
        has_points="copies" in row and row["copies"]["point_count"] > 0,
        is_on_trial=record.spec.trial is not None,
        has_completed=has_completed(record) and record.status.generation >= record.spec.generation,
        load=Load(cpu_percent=use.get("cpu_percent", 0), data_bytes=sum(each["used_bytes"] for each in use.get("disks", ()))),
    )


def _volume_of(row: dict[str, Any]) -> ObservedVolume:
    return ObservedVolume(**{field.name: row[field.name] for field in dataclasses.fields(ObservedVolume) if field.name in row})


def _share_adding_nodes(nodes: Sequence[ShownNode]) -> frozenset[str]:
    if nodes_older_than(Capability.LIVE_SHARES.since, nodes):
        return frozenset()
    return frozenset(row["node_id"] for row in nodes if row["hypervisor"] != "cloud-hypervisor")


def _aliases_of(network: ShownNetwork) -> dict[str, tuple[str, ...]]:
    return {each["target"]: tuple(each["names"]) for each in network.get("aliases", ())}
