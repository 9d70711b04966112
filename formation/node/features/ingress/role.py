"""Lets a machine take over the ingress role of its owner's lost one, without a change of `config.toml`.

Each ingress node describes its role among its owners' settings, under its own id. So their other nodes know it after a loss.
Such an entry gives a node the role only if it is marked as inherited, which takes a request from an owner of that node.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network

import msgspec
import trio

from formation.api.dns import LIST_LOST_ROLES, SET_INGRESS_ROLE, LostRoles
from formation.core.errors import ConflictError, UsageError
from formation.core.ids import NodeId
from formation.core.model.saved_settings import IngressRole, SavedSettings
from formation.net.ingress.service import IngressService
from formation.net.ingress.settings import IngressSettings
from formation.node.features.ingress.domains import requesting_owner
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body
from formation.node.owner.entries import Kind
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode

# An account may come to own the node at any time, and another node may take an inherited role away.
POLL_S = 10.0


class RoleChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The role that the node takes over."""

    role: IngressRole | None
    """Null gives an inherited role up."""


class IngressRoles:
    """Making it gives the ingress the role that this node has inherited."""

    def __init__(self, local: LocalNode, ingress: IngressService, owners: OwnerSettings) -> None:
        self._local, self._ingress, self._owners = local, ingress, owners
        self._configured = ingress.settings
        self._apply()

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_LOST_ROLES, self.get_lost, for_operators=True),
            json_route(SET_INGRESS_ROLE, self.post_role, body=RoleChoice, for_operators=True),
        )

    async def get_lost(self, request: RouteRequest) -> LostRoles:
        """List the ingress roles of an owner's nodes that are no live members."""
        roles = self._roles(requesting_owner(self._local, self._owners, request, "ingress role"))
        lost = (role for node_id, role in roles.items() if not self._is_live(node_id))
        return {"roles": [msgspec.to_builtins(each) for each in lost]}

    async def post_role(self, request: RouteRequest) -> LostRoles:
        """Give this node the ingress role of a lost one, at once and after each restart, or take it away again.

        Raises:
          UsageError: a setting of the role is invalid.
          ConflictError: the node has the role from its configuration file.
        """
        account = requesting_owner(self._local, self._owners, request, "ingress role")
        role, own_id = parse_body(request.body, RoleChoice).role, self._local.node_id
        if self._configured.is_on:
            raise ConflictError("this node has the ingress role from node.roles", hint="change that setting, and restart it")
        if role is None:
            for owner in (each for each in self._owners.accounts() if own_id in self._roles(each)):
                await self._owners.put(owner, Kind.INGRESS, own_id, None)
        else:
            inherited = self._describe(_with_role(self._configured, role), is_inherited=True)
            await self._owners.put(account, Kind.INGRESS, own_id, msgspec.json.encode(inherited))
            if role.node_id in self._roles(account) and not self._is_live(role.node_id):
                await self._owners.put(account, Kind.INGRESS, role.node_id, None)
        self._apply()
        return await self.get_lost(request)

    def add_to(self, saved: SavedSettings, account: str, _app: str) -> SavedSettings:
        """Add this node's role to a backup, or else that of another of the account's nodes."""
        own = self._describe(self._ingress.settings) if self._ingress.settings.is_on else None
        return msgspec.structs.replace(saved, ingress=own or next(iter(self._roles(account).values()), None))

    async def run(self) -> None:
        """Keep this node's entries equal to its configuration, until cancelled."""
        own_id = self._local.node_id
        while True:
            wanted = self._describe(self._configured) if self._configured.is_on else None
            for account in self._owners.accounts():
                present = self._roles(account).get(own_id)
                if present != wanted and (wanted is not None or not (present and present.is_inherited)):
                    await self._owners.note(account, Kind.INGRESS, {own_id: msgspec.json.encode(wanted) if wanted else None})
            self._apply()
            await trio.sleep(POLL_S)

    def _apply(self) -> None:
        settings = self._configured
        for account in () if settings.is_on else self._owners.accounts():
            if (role := self._roles(account).get(self._local.node_id)) is not None and role.is_inherited:
                with suppress(UsageError):
                    settings = _with_role(self._configured, role)
        if settings != self._ingress.settings:
            self._ingress.configure(settings)

    def _roles(self, account: str) -> dict[str, IngressRole]:
        roles = {}
        for node_id, value in self._owners.get(account, Kind.INGRESS).items():
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                roles[node_id] = msgspec.json.decode(value, type=IngressRole)
        return roles

    def _is_live(self, node_id: str) -> bool:
        return node_id == self._local.node_id or self._local.is_live_member(NodeId(node_id))

    def _describe(self, settings: IngressSettings, *, is_inherited: bool = False) -> IngressRole:
        return IngressRole(
            node_id=self._local.node_id,
            node=self._local.settings.name,
            http_port=settings.http_port,
            https_port=settings.https_port,
            port_ranges=settings.port_ranges,
            acme=settings.acme,
            needs_proof=settings.resolvers is not None,
            trusted_proxies=settings.limits.trusted_proxies,
            is_inherited=is_inherited,
        )


def _with_role(own: IngressSettings, role: IngressRole) -> IngressSettings:
    """The directory of certificates and the key for the authority are files of a machine, so they stay this one's."""
    if role.acme and not (role.acme.startswith("https://") and role.http_port):
        raise UsageError(
            "cannot take the ingress role over: its certificate authority is invalid", hint="set node.roles instead"
        )
    try:
        # A zone is free text, which must not reach the proxy's files.
        proxies = tuple(str(ip_network(each.replace("%", " "))) for each in role.trusted_proxies)
    except ValueError:
        raise UsageError(
            "cannot take the ingress role over: a trusted proxy is invalid", hint="set node.roles instead"
        ) from None
    return replace(
        own,
        is_on=True,
        http_port=role.http_port,
        https_port=role.https_port,
        port_ranges=role.port_ranges,
        certificates=own.acme_folder if role.acme and own.data_dir else own.certificates,
        resolvers=own.lookup_resolvers if role.needs_proof else None,
        acme=role.acme,
        limits=replace(own.limits, trusted_proxies=proxies),
    )
