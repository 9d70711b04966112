"""The names that one VM or device on the mesh can resolve. No I/O.

A short name is looked up in the client's own networks, and then in the same account's networks that are associated with them.
Within each of the two, the first match wins:

1. a network alias, in the order of the client's networks;
2. a VM, or a service;
3. the name that Compose generates for a container;
4. a custom name of the account: `NAME.HANDLE`, then `NAME`.

For a service of an app, a match in its own app comes before all others, and `NAME.NETWORK` is NAME in only that network.

Short names never lead to another account's VMs. Otherwise that account could take over `db` by creating a VM of that name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, IPv6Network

from formation.core.app import AppRecord, Outcome
from formation.core.model.dns_alias import Address, Alias
from formation.core.model.vm_networks import Network
from formation.core.model.workload.host.access import LAN_ADDRESS, destination_of
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.sealing import is_offline
from formation.net.access import AllowedAccess
from formation.net.config.acl import Networks
from formation.net.config.egress import EgressTarget, may_reach
from formation.net.dns.docker_names import DockerNames
from formation.net.dns.index import Behind, Machine, NameEntry, Names, is_local


@dataclass(frozen=True, slots=True, kw_only=True)
class Scopes:
    """Creates the scopes of one node's clients."""

    names: Names
    networks: Networks
    node_id: str = ""
    egress: Sequence[EgressTarget] = ()
    """The private addresses that this node's guests may reach."""
    access: AllowedAccess = field(default_factory=AllowedAccess)
    ranges: Callable[[], Iterable[IPv4Network | IPv6Network | None]] = tuple
    """Returns the ranges of the mesh's addresses."""
    find_app: Callable[[str, str], AppRecord | None] = lambda _owner, _name: None
    ingress_address: Callable[[str, str], IPv4Address | None] = lambda _client_id, _hostname: None
    """Returns the mesh address of this node's ingress, if a client is to use it for a published hostname."""

    def of(self, client: VmRecord | None) -> Scope:
        """Return the scope of a VM or device. An unknown client resolves only public names."""
        if client is None:
            return Scope(self, "", "", ())
        return Scope(self, client.vm_id, client.owner, client.spec.networks, spec=client.spec)

    def short_names(self, machine: Machine) -> list[str]:
        """Return the short names that lead to a VM from at least one of its networks."""
        owner, targets = machine.owner, (machine.identity, machine.service)
        candidates = [machine.name, machine.service]
        for network in machine.networks:
            candidates += [name for target in targets for name in self.networks.aliases_of(Network(owner, network), target)]
        candidates += self.names.custom_labels(owner, {machine.name, machine.service} - {""})
        scopes = [Scope(self, "", owner, (network,)) for network in machine.networks]

        def leads_here(name: str) -> bool:
            return any(isinstance(found := scope.look_up(name), tuple) and machine in found for scope in scopes)

        return [name for name in dict.fromkeys(candidates) if name and leads_here(name)]

    def short_names_of_entry(self, entry: NameEntry) -> list[str]:
        """Return the short names that lead to the target of a listed name."""
        label = entry.name.partition(".")[0]
        if isinstance(entry.behind, Alias):
            return [label] if self.names.custom_short_name(entry.owner, label) == entry.behind else []
        if not entry.owner or not entry.behind:
            return []
        first, names = entry.behind[0], self.short_names(entry.behind[0])
        if entry.kind == "name":
            return [label] if label in names else []
        return [name for name in names if name != (first.name if entry.kind == "service" else first.service)]


class Scope:
    """One client's view of the names, for the duration of a query."""

    __slots__ = ("_client_id", "_names", "_network_names", "_networks", "_owner", "_scopes", "_spec", "is_offline")

    def __init__(
        self, scopes: Scopes, client_id: str, owner: str, network_names: Sequence[str], *, spec: VmSpec | None = None
    ) -> None:
        self._spec = spec
        self.is_offline = spec is not None and is_offline(spec)
        """Whether its queries must not be forwarded."""
        self._scopes = scopes
        self._names, self._networks = scopes.names, scopes.networks
        self._client_id = client_id
        self._owner = owner
        self._network_names = network_names

    @property
    def has_own_servers(self) -> bool:
        """Whether the client asks other servers for the names that the node refuses."""
        guest = self._spec.guest if self._spec else None
        return bool(guest and guest.container and guest.container.name_servers)

    def look_up(self, name: str) -> Behind | None:
        """Return the target of a short name or a network alias, or None."""
        own = self._own_networks()
        found = self._look_up_in(own, name)
        if found is None:
            found = self._look_up_in(sorted(each for each in self._associated(own) if each.account == self._owner), name)
        return found

    def ingress_address(self, hostname: str) -> IPv4Address | None:
        """Return the address that replaces a published hostname's own records, or None."""
        return self._scopes.ingress_address(self._client_id, hostname)

    def may_reach_lan(self) -> bool:
        """Return whether the client may reach anything on its host's LAN."""
        app = self._spec.app.app if self._spec and self._spec.app else ""
        permissions = self._scopes.access.by_app.get((self._owner, app), ())
        return bool(self._scopes.egress) or any(each == LAN_ADDRESS or destination_of(each) for each in permissions)

    def may_see(self, account: str) -> bool:
        """Return whether the client may resolve an account's names under `mesh`."""
        return bool(self._owner) and self._networks.are_associated(self._owner, account)

    def on_mesh(self, machines: Iterable[Machine], *, has_both_families: bool) -> tuple[Machine, ...]:
        """Return VMs at the mesh addresses that the client can use.

        Args:
          has_both_families: whether to keep the IPv6 address of a VM that the client reaches over IPv4. Most servers listen on
            0.0.0.0, and proxies such as nginx try every address.
        """
        has_ipv4 = self._names.mesh_ipv4(self._client_id) is not None
        found = []
        for machine in map(self._names.on_mesh, machines):
            reach = machine.reach
            if not has_ipv4:
                reach = replace(reach, ipv4=None)
            elif reach.ipv4 is not None and not has_both_families:
                reach = replace(reach, address=reach.ipv4, ipv4=None)
            found.append(replace(machine, reach=reach))
        return tuple(found)

    def usable(self, machines: tuple[Machine, ...]) -> tuple[Machine, ...]:
        """Return the targets of a public name: at their mesh addresses if the client cannot reach their nodes' addresses."""
        if all(map(self._reaches_node_of, machines)):
            return machines
        own = self._own_networks()
        connected = {*own, *self._associated(own)}
        near = [each for each in machines if any(Network(each.owner, name) in connected for name in each.networks)]
        return self.on_mesh(near, has_both_families=False) or machines

    def is_mesh_address(self, address: Address) -> bool:
        """Return whether an address is in one of the mesh's ranges."""
        return any(each is not None and address in each for each in self._scopes.ranges())

    def name_at(self, address: Address) -> str | None:
        """Return the name of the VM at a mesh address, if that name leads the client back to it."""
        machine = self._names.vm_at(self._owner, address)
        found = None if machine is None else self.look_up(machine.name)
        if machine is None or not isinstance(found, tuple):
            return None
        return machine.name if [each for each in found if each == machine or not each.stands_in_for] == [machine] else None

    def _own_networks(self) -> list[Network]:
        return [network for name in self._network_names if self._networks.exists(network := Network(self._owner, name))]

    def _associated(self, own: Iterable[Network]) -> set[Network]:
        return {other for network in own for other in self._networks.joined(network)}

    def _matches(self, networks: Sequence[Network], name: str) -> Iterator[tuple[Machine, ...]]:
        """Yield the VMs that have a name in each of the possible ways, the best first."""
        for network in networks:
            targets = self._networks.alias_targets(network, name)
            yield self._members([network], (each for one in targets for each in self._names.of_target(self._owner, one)))
        yield self._members(networks, self._names.of_account(self._owner, name) or ())
        yield self._members(networks, self._names.of_generated_name(self._owner, name))

    def _best_match(self, networks: Sequence[Network], name: str) -> tuple[Machine, ...] | None:
        matches = list(filter(None, self._matches(networks, name)))
        if not matches or self._spec is None or self._spec.app is None:
            return next(iter(matches), None)
        app = self._spec.app.app
        for machines in matches:
            if own := tuple(each for each in machines if each.app == app):
                return own
        return tuple(each for each in matches[0] if not each.app) if self._is_expected(app, name, networks) else matches[0]

    def _is_expected(self, app: str, name: str, networks: Sequence[Network]) -> bool:
        """Whether the app has a service of this name, which has yet to be created or is being replaced."""
        record = self._scopes.find_app(self._owner, app)
        releases = [each for each in (record.releases if record else ()) if each.outcome is not Outcome.REVERTED]
        services = releases[-1].services if releases else ()
        return any(name in each.aliases.get(network.name, ()) for each in services for network in networks)

    def _qualified_match(self, networks: Sequence[Network], name: str) -> tuple[Machine, ...] | None:
        if self._spec is None or self._spec.app is None:
            return None
        docker = DockerNames(self._networks, self._owner)
        for network in networks:
            for suffix in (f".{each.lower()}" for each in docker.network_names(network.name, self._spec)):
                if name.endswith(suffix) and (found := self._best_match([network], name.removesuffix(suffix))) is not None:
                    return found
        return None

    def _look_up_in(self, networks: Sequence[Network], name: str) -> Behind | None:
        if (found := self._best_match(networks, name)) is not None:
            return found
        if "." in name or not networks:
            return self._qualified_match(networks, name)
        custom = self._names.custom_short_name(self._owner, name)
        if isinstance(custom, Alias) and custom.target:
            return self._members(networks, self._names.of_account(self._owner, custom.target) or ()) or None
        return custom

    def _members(self, networks: Sequence[Network], machines: Iterable[Machine]) -> tuple[Machine, ...]:
        names = {network.name for network in networks}
        return tuple(machine for machine in dict.fromkeys(machines) if not names.isdisjoint(machine.networks))

    def _reaches_node_of(self, machine: Machine) -> bool:
        # A VM that is not running yet will get the address of its node.
        node = self._names.machine(machine.node_id)
        reach = machine.reach if machine.reach.address or machine.reach.host or node is None else node.reach
        if self.is_offline or is_local(reach.address or reach.host):
            return False
        is_device = self._names.machine(self._client_id) is None
        if is_device or reach.address is None:
            return True
        return may_reach(reach.address, self._scopes.egress, is_own=machine.node_id == self._scopes.node_id)
