"""API routes that show and change an app's permissions.

Wire format between nodes: the request is a CBOR `Subject`, and the response a `NodeAccess`. A node tells about its owner's apps
only to that owner's other nodes.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec
import trio

from formation.api.apps import CHANGE_ACCESS, GET_ACCESS, NodeAccess, ShownAccess
from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, UsageError
from formation.core.ids import NodeId, check_label, public_key_of_account
from formation.core.linux.private_ranges import own_addresses
from formation.core.model.workload.host.access import (
    ACCESS_VERB,
    HOST_KERNEL,
    LAN_ADDRESS,
    PERMISSION_COUNT_MAX,
    Destination,
    allow_command,
    is_for_host,
    is_local,
    is_permission,
    parse_permission,
)
from formation.core.spec import VmRecord
from formation.net.access import AllowedAccess
from formation.net.lan.service import LanService
from formation.node.features.access.egress import EgressKeeper
from formation.node.features.access.store import AccessStore
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.permit import read_permit_body, verify_node_permit
from formation.node.queries.local import LocalNode
from formation.releases import Capability

PROTOCOL = "/formation/access/1"
# `app show` waits for this.
REQUEST_TIMEOUT_S = 4.0
REQUEST_SIZE_MAX_BYTES = 1024
# Four full lists of the longest permissions.
RESPONSE_SIZE_MAX_BYTES = 128 * 1024
# A host with Docker has an address for each of its networks.
ADDRESS_COUNT_MAX = 256

_Permissions = Annotated[tuple[str, ...], msgspec.Meta(max_length=PERMISSION_COUNT_MAX)]


class Subject(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An app."""

    owner: str
    app: str


class AccessChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to change what an account's app may use."""

    owner: str
    allow: _Permissions = ()
    deny: _Permissions = ()
    is_reset: bool = False
    """First forget all earlier decisions."""
    permit: str = ""
    """The owner's permit for `access.change` on this node, in base64url. A caller on the unix socket needs none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What decides about apps on this host's kernel."""

    why_not: Callable[[], Awaitable[str]]
    private_paths: Sequence[Path]
    """The node's keys, socket and data."""


class AccessApi:
    """Serves the routes, and the other nodes' requests. `publish` returns once placement can see this node's permissions."""

    def __init__(
        self,
        local: LocalNode,
        owners: OwnerSettings,
        access: AllowedAccess,
        lan: LanService,
        host: Host,
        store: AccessStore,
        keeper: EgressKeeper,
        publish: Callable[[], Awaitable[None]],
    ) -> None:
        self._local, self._owners, self._access, self._lan = local, owners, access, lan
        self._host, self._store, self._keeper, self._publish = host, store, keeper, publish
        local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_ACCESS, self.get_access, query=("owner", "nodes")),
            json_route(CHANGE_ACCESS, self.post_access, body=AccessChange),
        )

    async def get_access(self, request: RouteRequest) -> ShownAccess:
        """Show an app's permissions and blocked connections on this node, on its nodes, and on the comma-separated `nodes`.

        Raises:
          UsageError: `owner` is missing.
          DeniedError: the app is another account's, and the caller is not on this machine.
        """
        if not (owner := request.query.get("owner")):
            raise UsageError("the request names no owner", hint="add ?owner=ACCOUNT_ID")
        if not request.is_local and request.account_id != owner:
            raise DeniedError("this app belongs to another account", hint="sign the request with that account's key")
        named = {each.node_id for each in self._local.state.view.nodes()} & set(request.query.get("nodes", "").split(","))
        return await self._shown(request, Subject(owner=owner, app=request.path["name"]), named)

    async def post_access(self, request: RouteRequest) -> ShownAccess:
        """Allow or withdraw permissions. For an owner of this node, most also apply on its other nodes.

        Raises:
          UsageError: the body is invalid, or there are too many permissions.
          DeniedError: the caller is not on this machine, and does not own it or asks for a device.
          ConflictError: a denied permission is part of one that stays allowed.
          HostError: the change cannot be stored.
        """
        hint = 'for example: {"owner": "did:key:…", "allow": ["lan"]}'
        body, permit = read_permit_body(request, AccessChange, what="change of access", hint=hint)
        public_key_of_account(body.owner)
        subject = Subject(owner=body.owner, app=check_label(request.path["name"], what="app"))
        allow, deny = list(map(parse_permission, body.allow)), list(map(parse_permission, body.deny))
        if request.uid is None:
            self._check_remote(subject, allow, permit)
        if any(map(is_for_host, allow)):
            await self._check_host(subject, allow, request.uid)
        # Root can act as the user of a rootless node.
        user = None if request.uid is None else request.uid or os.geteuid()
        await self._store.change(subject.owner, subject.app, allow=allow, deny=deny, is_reset=body.is_reset, user=user)
        await self._publish()
        behind = self._owners.nodes_behind(body.owner) if body.owner in self._access.owners else ()
        return await self._shown(request, subject, set(behind))

    async def _check_host(self, subject: Subject, allow: list[str], uid: int | None) -> None:
        """An app's owner controls its runtime, which is root on the host."""
        name = self._local.settings.name
        if why := await self._why_not_on_host(subject):
            raise ConflictError(f"{subject.app} cannot run on the host {name}: {why}", hint="formation up --in-vm")
        if uid != 0:
            command = allow_command(subject.app, allow, account=subject.owner)
            raise DeniedError(f"only root may let {subject.app} run on the host {name}", hint=f"sudo {command}")

    async def _why_not_on_host(self, subject: Subject) -> str:
        if not self._access.owners:
            return "the node has no owner yet (`formation notify list` on its machine claims it)"
        if subject.owner not in self._access.owners:
            return "the node belongs to another account"
        return await self._host.why_not()

    def _check_remote(self, subject: Subject, allow: list[str], permit: bytes) -> None:
        """A workflow's requests also come in its account's name, but its key cannot sign this permit."""
        if subject.owner not in self._access.owners or any(map(is_local, allow)):
            command = allow_command(subject.app, allow, account=subject.owner) if allow else "formation app deny"
            message = f"only a user of the machine {self._local.settings.name} may change this access of {subject.app}"
            raise DeniedError(message, hint=f"run this there: {command}")
        hint = "use the account that owns the app"
        if verify_node_permit(self._local, permit, verb=ACCESS_VERB, hint=hint) != subject.owner:
            raise DeniedError(f"{subject.app} belongs to another account", hint=hint)

    async def _shown(self, request: RouteRequest, subject: Subject, further: set[str]) -> ShownAccess:
        local, reports, failures = self._local, dict[str, NodeAccess](), dict[str, str]()
        holders = {vm.placement.node_id for vm in self._vms(subject) if vm.placement}

        async def collect(node_id: NodeId) -> None:
            try:
                reports[node_id] = await (self._report(subject) if node_id == local.node_id else self._ask(node_id, subject))
            except FormationError as exc:
                failures[local.node_name(node_id)] = exc.message

        async with trio.open_nursery() as nursery:
            for node_id in sorted({local.node_id, *holders, *further}):
                nursery.start_soon(collect, NodeId(node_id))
        nodes = [report for _, report in sorted(reports.items())]
        return ShownAccess(
            node_id=local.node_id,
            is_local=request.uid is not None,
            is_root=request.uid == 0,
            private_paths=[str(each) for each in self._host.private_paths] if request.uid == 0 else [],
            mesh_range=str(local.state.view.ipv4_range() or ""),
            nodes=nodes,
            unknown=failures,
        )

    async def _ask(self, node_id: NodeId, subject: Subject) -> NodeAccess:
        record = self._local.state.view.node(node_id)
        if record is not None and Capability.APP_ACCESS.is_absent_from(record.version):
            raise HostError(f"it runs a version before {Capability.APP_ACCESS.since}", hint="upgrade it")
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            p2p = self._local.p2p
            response = await p2p.request(node_id, PROTOCOL, encode(subject), response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
            report = decode(response, NodeAccess, what="access")
            return report | {
                "node_id": node_id,
                "name": self._local.node_name(node_id),
                "allowed": list(filter(is_permission, report["allowed"])),
                "denied": list(filter(is_permission, report["denied"])),
                "vm_reach": list(filter(is_permission, report["vm_reach"])),
                "blocked": [each for each in report["blocked"] if is_permission(each["permission"])],
            }
        raise HostError("it does not respond", hint="formation status")

    async def _serve(self, caller: NodeId, payload: bytes) -> bytes:
        subject = decode(payload, Subject, what="access")
        is_private = subject.owner in self._access.owners and caller not in self._owners.nodes(subject.owner)
        if is_private or not self._local.is_member(caller):
            raise DeniedError("it shows that only to its owner's other nodes", hint="connect to one of those")
        return encode(await self._report(subject))

    async def _obstacles(self, subject: Subject) -> dict[str, str]:
        """Return why this node could not honour a permission, by permission. A plan shows that."""
        obstacles = {LAN_ADDRESS: await self._lan.obstacle(), HOST_KERNEL: await self._why_not_on_host(subject)}
        return {permission: str(why) for permission, why in obstacles.items() if why}

    async def _report(self, subject: Subject) -> NodeAccess:
        local, problem = self._local, ""
        vms = [vm for vm in self._vms(subject) if vm.placement and vm.placement.node_id == local.node_id]
        try:
            await self._keeper.apply()
        except HostError as exc:
            problem = exc.message
        reach = (str(Destination(each.network, each.port)) for each in local.settings.vm_reach)
        allowed = sorted(self._access.by_app.get((subject.owner, subject.app), ()))
        return NodeAccess(
            node_id=local.node_id,
            name=local.settings.name,
            is_owned=subject.owner in self._access.owners,
            has_app=bool(vms),
            allowed=allowed,
            denied=self._store.denied(subject.owner, subject.app),
            vm_reach=list(filter(is_permission, reach)),
            addresses=list(own_addresses()[:ADDRESS_COUNT_MAX]) if allowed else [],
            obstacles=await self._obstacles(subject),
            blocked=await self._keeper.blocked(vms),
            problem=problem,
        )

    def _vms(self, subject: Subject) -> list[VmRecord]:
        own = (vm for vm in self._local.state.view.vms() if vm.owner == subject.owner)
        return [vm for vm in own if vm.spec.app and vm.spec.app.app == subject.app]
