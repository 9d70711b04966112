"""API routes through which devices, such as laptops and phones, join and leave the mesh."""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from ipaddress import IPv4Address, ip_address

import msgspec
import trio

from formation.api.network import GET_GATEWAY, JOIN_DEVICE, LEAVE_DEVICE, DeviceGateway, DeviceMembership, DeviceTunnel
from formation.core.errors import ConflictError, DeniedError, UsageError
from formation.core.ids import AccountId
from formation.core.model.vm_networks import Device
from formation.core.units import format_endpoint
from formation.net.config.external_peers import Devices, device_id
from formation.net.config.ipam import vm_prefix
from formation.net.config.plan import MTU
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.node.settings import split_host_port
from formation.state.service import Level

# A device gets its IPv4 address when its invitation is final, which takes a round of consensus.
_FINAL_TIMEOUT_S, _FINAL_PAUSE_S = 5.0, 0.1


class JoinWish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A device's request to join."""

    key: str
    """The device's WireGuard public key, as printed by `wg pubkey`."""
    ipv4: str = ""
    """The `ipv4` of an earlier response, if the device configures it. Only then does DNS give it IPv4 addresses."""


class DeviceApi:
    """Handlers for the device routes."""

    def __init__(self, local: LocalNode, net: NetService, mesh: MeshService, devices: Devices) -> None:
        self._local = local
        self._net = net
        self._mesh = mesh
        self._devices = devices

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_GATEWAY, self.get_gateway, query=("account",)),
            json_route(JOIN_DEVICE, self.post_join, body=JoinWish),
            json_route(LEAVE_DEVICE, self.post_leave),
        )

    async def get_gateway(self, request: RouteRequest) -> DeviceGateway:
        """Get the address at which an account's devices can join through this node.

        Raises:
          ConflictError: this node is not on the mesh, or its API does not listen on TCP.
          DeniedError: this node does not accept the account's devices.
        """
        self._check_on_mesh()
        settings, account = self._local.settings, AccountId(request.query.get("account", ""))
        if not settings.api_tcp:
            raise ConflictError(
                f"devices cannot join through {settings.name}: its API does not listen on TCP",
                hint="set node.api_tcp on that node, or invite through another node with --context",
            )
        if account not in settings.operators | settings.users:
            raise DeniedError(
                f"{settings.name} does not accept devices of account {account[:80] or '(none)'}",
                hint="ask the node's operator to add the account to node.users",
            )
        host, port = split_host_port(settings.api_tcp)
        if not host or _is_any(host):
            host = self._net.public_address
        kind = "ca:" if settings.api_certificate else ""
        return {"node_id": self._local.node_id, "address": f"https://{format_endpoint(host, port)}#{kind}{self._local.node_id}"}

    async def post_join(self, request: RouteRequest) -> DeviceTunnel:
        """Redeem an invitation and return the device's tunnel configuration. The invitation's key must sign the request.

        Raises:
          FormationError: the invitation or the device's key was rejected.
        """
        self._check_on_mesh()
        key, configured = _read_request(request.body)
        if key == self._mesh.tunnel_key:
            raise UsageError(
                "key: the device cannot use this node's own WireGuard key", hint="generate a key for the device: wg genkey"
            )
        invitation = self._invitation(request)
        ipv4 = await self._ipv4_of(self._devices.invited(invitation))
        device = await self._devices.join(invitation, key, ipv4=ipv4 if str(ipv4) == configured else None)
        node_address = self._mesh.node_address(self._local.node_id)
        assert self._mesh.end is not None
        return {
            **self._shown(device),
            "address": self._mesh.vm_address(device_id(device)),
            "ipv4": "" if ipv4 is None else str(ipv4),
            "ipv4_range": "" if ipv4 is None else str(self._mesh.ipv4_range()),
            "reaches": [str(vm_prefix(self._local.manifest.mesh_id)), f"{node_address}/128"],
            "dns": node_address,
            "suffix": self._local.settings.dns.suffix,
            "mtu": MTU,
            "key": b64encode(self._mesh.tunnel_key).decode(),
            "port": self._mesh.end.port,
        }

    async def post_leave(self, request: RouteRequest) -> DeviceMembership:
        """Remove a device from the mesh. The key of its invitation must sign the request.

        Raises:
          FormationError: the invitation was rejected, or the change could not be stored.
        """
        return self._shown(await self._devices.leave(self._invitation(request)))

    async def _ipv4_of(self, device: Device | None) -> IPv4Address | None:
        if device is None:
            return None
        state = self._local.state
        with trio.move_on_after(_FINAL_TIMEOUT_S):
            while state.view.value(device.network.account, device.key, Level.FINAL) is None:  # noqa: ASYNC110 - rare and short
                await trio.sleep(_FINAL_PAUSE_S)
        return self._mesh.ipv4_address(device_id(device))

    def _shown(self, device: Device) -> DeviceMembership:
        return {"name": device.name, "network": device.network.name, "gateway": self._local.settings.name}

    def _check_on_mesh(self) -> None:
        if self._mesh.end is None:
            lack = self._mesh.lack
            why = f": {lack.message}" if lack is not None else ""
            hint = "run formation doctor on that node, or invite through another node with --context"
            raise ConflictError(f"{self._local.settings.name} is not on the mesh{why}", hint=hint)

    def _invitation(self, request: RouteRequest) -> str:
        if not request.account_id:
            raise DeniedError("the request is not signed with an invitation key", hint="formation net join INVITE")
        return request.account_id


def _read_request(body: bytes) -> tuple[bytes, str]:
    """Return the device's key and its configured IPv4 address."""
    try:
        request = msgspec.json.decode(body, type=JoinWish)
        return b64decode(request.key, validate=True), request.ipv4
    except (msgspec.MsgspecError, binascii.Error, ValueError) as exc:
        raise UsageError(f"invalid join request: {exc}", hint='{"key": "output of wg pubkey"}') from exc


def _is_any(host: str) -> bool:
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False
