"""The API routes with which an owner of this node sets, shows and removes its home address."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import AddressValueError, IPv4Address
from typing import Annotated

import msgspec
import trio

from formation.api.home_address import (
    GET_HOME_ADDRESS,
    REMOVE_HOME_ADDRESS,
    SET_HOME_ADDRESS,
    SUGGEST_HOME_ADDRESS,
    ShownHomeAddress,
    SuggestedAddress,
)
from formation.core.errors import ConflictError, DeniedError, HostError, UsageError
from formation.core.linux.host_addresses import has_address
from formation.net.home_address.arp import ArpSocket
from formation.net.home_address.choice import attachment_for, attachments, check_usable, suggestions
from formation.net.home_address.election import PROBE_S
from formation.net.lan.devices import read_uplinks
from formation.net.routed.service import RoutedPorts
from formation.node.features.home_address.home import PROBLEM_DELAY_S, Setting, check_able
from formation.node.features.home_address.service import HomeAddresses
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body
from formation.node.queries.local import LocalNode


class NewHomeAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An IPv4 address on this node's LAN."""

    address: Annotated[str, msgspec.Meta(max_length=64)]


class HomeAddressApi:
    """Handlers for the routes."""

    def __init__(self, local: LocalNode, routed: RoutedPorts, addresses: HomeAddresses) -> None:
        self._local, self._routed, self._addresses = local, routed, addresses

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_HOME_ADDRESS, self.get_home_address, for_operators=True),
            json_route(SUGGEST_HOME_ADDRESS, self.suggest_home_address, for_operators=True),
            json_route(SET_HOME_ADDRESS, self.post_home_address, body=NewHomeAddress, for_operators=True),
            json_route(REMOVE_HOME_ADDRESS, self.remove_home_address, for_operators=True),
        )

    async def get_home_address(self, request: RouteRequest) -> ShownHomeAddress:
        """Show an owner's home address, and which node holds it."""
        return self._addresses.shown(self._owner(request))

    async def suggest_home_address(self, request: RouteRequest) -> SuggestedAddress:
        """Find an address on this node's LAN at which no device answers.

        Raises:
          HostError: this node can hold none.
          ConflictError: all that it has tried are in use.
        """
        self._owner(request)
        with self._naming_node("a home address"):
            check_able(self._local, self._routed)
            lan = attachments(uplinks := await read_uplinks())[0]
            for address in suggestions(lan):
                with ArpSocket(lan, address, {each.mac for each in uplinks}) as arp:
                    if not has_address(str(address)) and not await arp.find_user():
                        return {"address": str(address)}
        raise ConflictError(f"found no free address in {lan.own.network}", hint="choose one: formation net address ADDRESS")

    async def post_home_address(self, request: RouteRequest) -> ShownHomeAddress:
        """Set the home address on all of the owner's nodes, and wait up to 20 seconds until one holds it.

        Raises:
          UsageError: no device can have the address.
          HostError: this node could not hold it.
          ConflictError: a device or another owner has it.
        """
        account, address = self._owner(request), _parse(parse_body(request.body, NewHomeAddress).address)
        with self._naming_node(str(address)):
            check_able(self._local, self._routed)
            lan = attachment_for(address, uplinks := await read_uplinks())
            check_usable(address, lan)
            with ArpSocket(lan, address, {each.mac for each in uplinks}) as arp:
                user = await arp.find_user()
        self._check_free(account, str(address), user)
        await self._addresses.store(account, Setting(address=str(address), router_mac=arp.router_mac))
        with trio.move_on_after(PROBLEM_DELAY_S):
            while not self._addresses.shown(account)["holder"]:  # noqa: ASYNC110 - each round of any node may change it
                await trio.sleep(PROBE_S)
        return self._addresses.shown(account)

    async def remove_home_address(self, request: RouteRequest) -> ShownHomeAddress:
        """Remove the home address from all of the owner's nodes. Idempotent."""
        await self._addresses.store(account := self._owner(request), None)
        return self._addresses.shown(account)

    def _check_free(self, account: str, address: str, user: str) -> None:
        own, hint = self._addresses.shown(account), "formation net address auto chooses a free one"
        if own["address"] != address and any(each["address"] == address for each in self._addresses.list_for("")):
            raise ConflictError(f"{address} is the home address of another account", hint=hint)
        if user and not (own["address"] == address and own["holder"]):
            hint = f"switch that device off or give it another address; {hint}"
            raise ConflictError(f"another device ({user}) uses {address}", hint=hint)

    @contextmanager
    def _naming_node(self, wanted: str) -> Iterator[None]:
        failure = f"{self._local.settings.name} cannot hold {wanted}"
        try:
            yield
        except HostError as exc:
            raise HostError(f"{failure}: {exc.message}", hint=exc.hint) from exc
        except OSError as exc:
            raise HostError(f"{failure}: {exc.strerror}", hint="check its cable, and that its node has CAP_NET_RAW") from exc

    def _owner(self, request: RouteRequest) -> str:
        account = self._local.find_account(request.path["ref"])
        if (not request.is_local and request.account_id != account) or account not in self._routed.owners.accounts():
            raise DeniedError(
                f"only an owner of {self._local.settings.name} can have a home address there",
                hint="if the machine is yours, run the command there",
            )
        return account


def _parse(text: str) -> IPv4Address:
    try:
        return IPv4Address(text)
    except AddressValueError as exc:
        raise UsageError(f"{text!r} is not an IPv4 address", hint="give one such as 192.168.1.250, or auto") from exc
