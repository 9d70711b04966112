"""Runs a candidate for the home address of each of this node's owners.

The address is one of the settings that an owner's nodes share, so it needs no quorum. Once per round, each node sends the
others a `Message` in `/formation/home-address/1`, whose response is empty. A node of an earlier version takes no part,
but its response to a ping shows that this node is not cut off.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Annotated

import msgspec
import trio

from formation.api.home_address import ShownHomeAddress
from formation.core.codec import decode, encode
from formation.core.errors import FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.net.home_address.candidate import STARTING
from formation.net.home_address.election import REPORT_AGE_S_MAX, ROUND_S, Report
from formation.net.home_address.kernel import KernelAddresses
from formation.net.routed.service import RoutedPorts
from formation.node.features.home_address.home import OwnedHome, Setting
from formation.node.owner.entries import Kind
from formation.node.owner.problem import Problem
from formation.node.owner.settings import HOME_ADDRESS_NAME, OwnerSettings
from formation.node.queries.local import LocalNode

PROTOCOL = "/formation/home-address/1"
MESSAGE_SIZE_MAX_BYTES = 1024
_ROUTER_NAME = "router"


class Message(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A report about an account's address."""

    account: Annotated[str, msgspec.Meta(max_length=128)]
    address: Annotated[str, msgspec.Meta(max_length=15)]
    report: Report


class HomeAddresses:
    """The home addresses of this node's owners."""

    def __init__(self, local: LocalNode, owners: OwnerSettings, routed: RoutedPorts) -> None:
        self._local, self._owners, self._routed = local, owners, routed
        self._kernel = KernelAddresses(local.settings.data_dir)
        self._homes: dict[str, OwnedHome] = {}
        local.p2p.serve_requests(PROTOCOL, self._receive, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def store(self, account: str, setting: Setting | None) -> None:
        """Set or remove an owner's address on all of its reachable nodes."""
        if setting is not None:
            await self._owners.put(account, Kind.HOME_ADDRESS, _ROUTER_NAME, setting.router_mac.encode())
        await self._owners.put(account, Kind.HOME_ADDRESS, HOME_ADDRESS_NAME, setting.address.encode() if setting else None)

    def shown(self, account: str) -> ShownHomeAddress:
        """Describe an account's address."""
        setting, home = self._settings().get(account), self._homes.get(account)
        if home is not None and home.setting == setting:
            return home.shown()
        return ShownHomeAddress(
            address=setting.address if setting else "", holder="", standbys=[], problem="", hint="", bound_elsewhere=[]
        )

    def held(self) -> dict[str, str]:
        """Return the addresses that some node holds, by account."""
        return {account: home.setting.address for account, home in self._homes.items() if home.holder()}

    def list_for(self, viewer: str) -> list[ShownHomeAddress]:
        """Describe the address of an account, or without one those of all owners."""
        return [self.shown(account) for account in self._settings() if viewer in ("", account)]

    def problems(self) -> Iterator[Problem]:
        """Yield one problem for each address that does not lead to all of its owner's apps."""
        return filter(None, (home.problem() or home.closed_port_problem() for home in self._homes.values()))

    async def run(self) -> None:
        """Follow the settings until cancelled."""
        while True:
            settings = self._settings()
            await self._kernel.drop_others({IPv4Address(each.address) for each in settings.values()})
            self._homes = {
                account: OwnedHome(account, setting, self._local, self._routed, self._kernel)
                for account, setting in settings.items()
            }
            async with trio.open_nursery() as nursery:
                for home in self._homes.values():
                    nursery.start_soon(home.candidate.run)
                while self._settings() == settings:
                    # A node that has just restarted may still have the address.
                    for home in (each for each in self._homes.values() if each.candidate.report is not STARTING):
                        for node_id in filter(self._local.is_live_member, home.other_nodes()):
                            nursery.start_soon(self._send, home, NodeId(node_id))
                    await trio.sleep(ROUND_S)
                nursery.cancel_scope.cancel()

    def _settings(self) -> dict[str, Setting]:
        found = {}
        for account in self._owners.accounts():
            if address := self._owners.home_address(account):
                router = self._owners.get(account, Kind.HOME_ADDRESS).get(_ROUTER_NAME, b"")
                found[account] = Setting(address=address, router_mac=router.decode(errors="replace"))
        return found

    async def _send(self, home: OwnedHome, node_id: NodeId) -> None:
        p2p = self._local.p2p
        message = Message(account=home.account, address=home.setting.address, report=home.candidate.report)
        with trio.move_on_after(REPORT_AGE_S_MAX), suppress(FormationError):
            try:
                await p2p.request(node_id, PROTOCOL, encode(message), response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
            except UnavailableError:
                await p2p.ping(node_id)
                home.note_reachable(node_id)

    async def _receive(self, caller: NodeId, payload: bytes) -> bytes:
        message = decode(payload, Message)
        home = self._homes.get(message.account)
        if home is not None and home.setting.address == message.address and caller in home.other_nodes():
            home.receive(caller, message.report)
        return b""
