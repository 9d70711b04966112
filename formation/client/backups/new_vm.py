"""Plans a new VM from the configuration that is stored in a point. Pure.

The point's runner wrote that configuration, possibly in another cluster. It is validated like a request from a user, and what
would clash with an existing VM or could never be placed is changed. Each change is reported.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from formation.api.backups import ShownBackups, ShownPoint
from formation.api.node import ShownNode
from formation.api.vms import ShownVm
from formation.client.copies.lookup import stored_id
from formation.client.images.platforms import Needs, choose, node_hint, nodes_text, offer_of
from formation.client.vm_request import request_like
from formation.core.errors import ConflictError, DecodeError, UsageError
from formation.core.event import VmRequested
from formation.core.ids import check_label
from formation.core.model.copies import PointRef
from formation.core.model.restriction import is_within, permits
from formation.core.model.secret import Secret, parse_secrets
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.own_names import own_name
from formation.core.share import is_folder, lacking_share
from formation.core.spec import Desired, PortMap, VmSpec, check_vm_spec
from formation.core.spec.architectures import architecture_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """What exists in the cluster, as API records."""

    nodes: Sequence[ShownNode]
    vms: Sequence[ShownVm]
    networks: Collection[str]
    """The names of the account's networks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewVm:
    """A VM that is ready to be requested."""

    request: VmRequested
    """It leaves the VM stopped, and does not refer to the secrets yet."""
    secrets: tuple[Secret, ...]
    new_networks: tuple[str, ...]
    changes: tuple[str, ...]
    """How it differs from the stored configuration, and why."""


def plan_new_vm(
    stored: VmSpec,
    secrets: bytes,
    *,
    backups: ShownBackups,
    point: ShownPoint,
    name: str,
    only_on: Sequence[str] | None,
    around: Surroundings,
    to: str = "",
) -> NewVm:
    """Plan a VM that starts from a point.

    Args:
      only_on: replaces the stored restriction; None keeps it.
      to: the id of the node that the VM is to start on; empty: any.

    Raises:
      UsageError: the name or the stored configuration is invalid.
      ConflictError: the name is taken, or the VM is restricted to nodes that are not in this cluster.
    """
    check_label(name, what="--as")
    if any((vm["owner"], vm["spec"]["name"]) == (backups["owner"], name) for vm in around.vms):
        raise ConflictError(f"a VM named {name!r} already exists", hint="choose another name with --as NAME")
    try:
        check_vm_spec(stored)
        values = parse_secrets(secrets).secrets if secrets else ()
    except (UsageError, DecodeError) as exc:
        raise UsageError(
            f"point {point['number']} of {own_name(backups['name'])} has an invalid configuration: {exc.message}",
            hint=f"choose another point: formation backup list {backups['set_id']}",
        ) from exc
    only_on = _restriction(stored, backups, around) if only_on is None else tuple(only_on)
    if not is_within(only_on, backups["only_on"]):
        raise ConflictError(
            f"the backups of {own_name(backups['name'])} are restricted to named nodes, so the new VM can only run on those",
            hint="restore it there and change its restriction, or export and import the point",
        )
    nodes = [node for node in around.nodes if permits(only_on, node["node_id"]) and to in ("", node["node_id"])]
    offered = choose(nodes, "", Needs()).nodes
    if offered and (architecture := architecture_of(stored)) not in offered:
        raise ConflictError(
            f"{own_name(backups['name'])} ran on linux/{architecture}, but {nodes_text(offered)}; nothing was created",
            hint=f"{node_hint(architecture)}; or get its disks with formation backup export and extract",
        )
    nodes = [node for node in nodes if offer_of(node) == architecture_of(stored)] or nodes
    nowhere = f"{nodes[0]['name']} does not have it" if to and nodes else "no node has it"
    changes: list[str] = []
    if stored.secrets and not values:
        changes.append("its secrets are not in the point, so it starts without them")
    if stored.app is not None:
        changes.append(f"it is not part of the app {stored.app.app}, and waits for no other VM")
        if name == stored.name and stored.named_volumes:
            changes.append("the app's next formation up takes over its volumes")
    if stored.is_app_vm:
        changes.append("it has all volumes of the app VM, but runs none of its services; --service NAME restores one of them")
    if stored.scaling is not None:
        changes.append(f"it is a single VM, not a replica of {stored.scaling.service}")
    changes += [
        f"volume {each} is a new volume with the point's data, not the named volume, which may have newer data"
        for each in stored.named_volumes
    ]
    # No node offers a host folder without an account, so a copy never mounts its original's.
    shares = tuple(share for share in stored.shares if any(not lacking_share((share,), node["labels"]) for node in nodes))
    for share in (each for each in stored.shares if each not in shares):
        what = f"the host folder at {share.path}" if is_folder(share) else f"share {share.name}"
        changes.append(f"{what} is not mounted: {nowhere}")
    require = {key: value for key, value in stored.require.items() if any(node["labels"].get(key) == value for node in nodes)}
    changes += [f"{key}={value} is not required: {nowhere}" for key, value in stored.require.items() if key not in require]
    is_copy = any(vm["vm_id"] == backups["set_id"] for vm in around.vms)
    if is_copy and stored.apart:
        changes.append(f"it is not in the group {stored.apart}, which {own_name(backups['name'])} is still in")
    request = request_like(
        stored,
        name=name,
        image=point["image"],
        publish=_free_ports(stored.publish, around.vms, changes),
        local_ports=_free_ports(stored.local_ports, around.vms, changes),
        shares=shares,
        require=require,
        only_on=only_on,
        apart="" if is_copy else stored.apart,
        from_point=PointRef(stored_id(backups), point["number"]),
        source="",
        secrets="",
        replica=0,
        scaling=None,
        desired=Desired.STOPPED,
    )
    check_vm_spec(request.spec)
    new_networks = tuple(each for each in stored.networks if each != DEFAULT_NETWORK and each not in around.networks)
    changes += [f"network {each} does not exist and is created, without rules" for each in new_networks]
    return NewVm(request=request, secrets=values, new_networks=new_networks, changes=tuple(changes))


def _restriction(stored: VmSpec, backups: ShownBackups, around: Surroundings) -> tuple[str, ...]:
    # The owner signed the set's restriction, so it takes precedence. An imported set has none.
    only_on = tuple(backups["only_on"]) or stored.only_on
    if only_on and not any(node["node_id"] in only_on for node in around.nodes):
        raise ConflictError(
            f"{own_name(backups['name'])} was restricted to nodes that are not in this cluster",
            hint=("export and import the point; then " if backups["only_on"] else "")
            + "name the nodes that may have its data with --only-on NODE, or allow all with --anywhere",
        )
    return only_on


def _free_ports(publish: Sequence[PortMap], vms: Sequence[ShownVm], changes: list[str]) -> tuple[PortMap, ...]:
    taken = {
        (transport, host): vm["spec"]["name"]
        for vm in vms
        for _, transport, host in (*vm["spec"]["publish"], *vm["spec"].get("local_ports", ()))
        if host
    }
    ports = []
    for port in publish:
        if other := taken.get((port.transport, port.host_port)):
            changes.append(f"guest port {port.guest_port} gets a free host port: {own_name(other)} publishes {port.host_port}")
        ports.append(replace(port, host_port=0) if other else port)
    return tuple(ports)
