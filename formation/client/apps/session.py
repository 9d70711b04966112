"""One account's connection to a node while it plans or deploys one app."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from formation.client.apps.planning.observed import Observed, ObservedRoute, ObservedVm, ObservedVolume
from formation.client.apps.records import get_app
from formation.client.apps.urls import node_ports
from formation.client.images.platforms import labels_of
from formation.client.intents import build_signed_intent, network_id_of, put_value, sign_and_submit, sign_permit
from formation.client.vms.copy_policy import nodes_older_than
from formation.client.volumes import TRANSFER_NAME
from formation.core.errors import NotFoundError
from formation.core.event import Event, event_body
from formation.core.model.ingress import publication_in
from formation.core.model.workload.runs import has_completed
from formation.core.model.workload.sizing import SIZING_SINCE
from formation.core.spec import VmPhase, VmRecord

if TYPE_CHECKING:
    from formation.client.keystore import Signer
    from formation.client.node import Client
    from formation.core.ids import NetworkId


class Session:
    """Reads what an app's plans depend on, and signs its intents."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer], name: str) -> None:
        self.api, self.name = api, name
        self.signer = find_signer()
        self.owner = self.signer.account_id

    @cached_property
    def _network_id(self) -> NetworkId:
        return network_id_of(self.api)

    def submit(self, event: Event, object_id: str = "") -> str:
        """Sign and submit an event, wait until it takes effect, and return its object's id."""
        return sign_and_submit(self.api, self.signer, self._network_id, event, object_id)

    def put(self, key: str, value: bytes | None) -> None:
        """Write one of the account's values, or remove it."""
        put_value(self.api, self.signer, self._network_id, key, value)

    def sign(self, event: Event) -> bytes:
        """Sign an event without submitting it."""
        return build_signed_intent(self.signer, self._network_id, verb=event.verb, body=event_body(event)).signed.raw

    def permit(self, verb: str, object_id: str) -> bytes:
        """Sign a permit for another node."""
        return sign_permit(self.signer, self._network_id, verb, object_id)

    def observe(self) -> Observed:
        """Read everything that the planner needs."""
        app = get_app(self.api, self.owner, self.name)
        claims = self.api.rows("/v1/claims", "claims", {"space": "ingress"})
        nodes, ports = self.nodes(), node_ports(self.api)
        return Observed(
            name=self.name,
            app=app,
            vms=self.vms(),
            volumes={row["name"]: _volume_of(row | {"is_imported": self._is_imported(row)}) for row in self.volumes()},
            networks={
                row["name"]: {each["target"]: tuple(each["names"]) for each in row.get("aliases", ())}
                for row in self.networks()
            },
            routes={
                row["key"]: ObservedRoute(is_own=row["owner"] == self.owner, to=publication_in(row["note"])) for row in claims
            },
            node_labels={row["node_id"]: labels_of(row) for row in nodes},  # type: ignore[arg-type]
            nodes_without_sizing=tuple(nodes_older_than(SIZING_SINCE, nodes)),
            are_ports_routed=ports["is_routing"],
            foreign_ports=dict.fromkeys(ports["foreign_ports"], ports["name"]),
        )

    def vms(self) -> dict[str, ObservedVm]:
        """Return the account's VMs by name."""
        return {row["spec"]["name"]: _vm_of(row) for row in self.api.rows("/v1/vms", "vms") if row["owner"] == self.owner}

    def volumes(self) -> list[dict[str, Any]]:
        """Return the API's records of the account's named volumes."""
        return [row for row in self.api.rows("/v1/volumes", "volumes") if row["owner"] == self.owner and row["is_named"]]

    def _is_imported(self, volume: dict[str, Any]) -> bool:
        """An import's temporary VM leaves the newest point of a detached volume."""
        if volume["vm_id"] or not volume.get("copy"):
            return False
        with suppress(NotFoundError):
            return bool(self.api.get(f"/v1/backups/{volume['copy']['set_id']}")["name"] == f"{TRANSFER_NAME}-{volume['name']}")
        return False

    def networks(self) -> list[dict[str, Any]]:
        """Return the API's records of the account's networks."""
        return self.api.rows("/v1/networks", "networks", {"account": self.owner})

    def nodes(self) -> list[dict[str, Any]]:
        """Return the API's records of the nodes."""
        return self.api.rows("/v1/nodes", "nodes")


def _vm_of(row: dict[str, Any]) -> ObservedVm:
    record = msgspec.convert({name: row[name] for name in VmRecord.__struct_fields__ if name in row}, VmRecord)
    return ObservedVm(
        record=record,
        phase=VmPhase(row["phase"]),
        reason=row["reason"],
        node=row["node"],
        is_serving=bool(row.get("serving")),
        has_points=bool((row.get("copies") or {}).get("point_count")),
        is_on_trial=record.spec.trial is not None,
        has_completed=has_completed(record) and record.status.generation >= record.spec.generation,
    )


def _volume_of(row: dict[str, Any]) -> ObservedVolume:
    return ObservedVolume(**{field.name: row[field.name] for field in dataclasses.fields(ObservedVolume) if field.name in row})
