"""Computes which ports of a VM are open to which other VMs, from the owners' network settings. No I/O.

Rules: (1) within a network, all ports are open; (2) between two networks, even of one owner, nothing is open unless both sides
joined them, and then only the ports that the target's image exposes; (3) the owner's rules override these defaults, and the
most specific wins: VM over network, then one source over all, then one port over all; (4) a rule applies only within a network
or between joined ones; (5) several paths to a VM open the union of their ports; (6) the rules for a VM also apply to its
stand-ins; (7) nothing is open between a sealed VM and any VM other than the sealed ones of its app.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeVar

from formation.core.ids import is_vm_id
from formation.core.model.vm_networks import (
    DEFAULT_NETWORK,
    Aliases,
    Association,
    Device,
    Network,
    Port,
    Rule,
    Statement,
    read_statement,
)
from formation.core.model.workload.docker_names import (
    NetworkNames,
    ProjectNames,
    network_names_key,
    project_names_key,
    read_names,
)
from formation.core.spec import VmRecord
from formation.core.spec.sealing import seal_of

K = TypeVar("K")
V = TypeVar("V")
_Entry = Statement | NetworkNames | ProjectNames

# Every node with one of the account's VMs stores the resulting rules. Accounts that need more can add a network.
ASSOCIATION_COUNT_MAX = 64
RULE_COUNT_MAX = 64
# Per account; enough for the laptops and phones of a household or a small team.
DEVICE_COUNT_MAX = 64
# Cache entries; a few MB.
_KNOWN_COUNT_MAX = 16_384


@dataclass(frozen=True, slots=True)
class Access:
    """The open ports of one VM, as an allow list or a deny list."""

    ports: frozenset[Port] = frozenset()
    is_rest_open: bool = False
    """Whether `ports` lists the closed ports instead of the open ones."""

    def __or__(self, other: Access) -> Access:
        """Return the union of the open ports."""
        if self.is_rest_open and other.is_rest_open:
            return Access(self.ports & other.ports, True)
        if self.is_rest_open or other.is_rest_open:
            most, some = (self, other) if self.is_rest_open else (other, self)
            return Access(most.ports - some.ports, True)
        return Access(self.ports | other.ports)

    def allows(self, port: Port) -> bool:
        """Return whether a port is open."""
        return (port in self.ports) != self.is_rest_open

    def changed(self, rule: Rule) -> Access:
        """Return the access after applying one more rule."""
        if rule.port is None:
            return EVERYTHING if rule.is_allowed else NOTHING
        is_listed = rule.is_allowed is not self.is_rest_open
        return Access(self.ports | {rule.port} if is_listed else self.ports - {rule.port}, self.is_rest_open)


EVERYTHING, NOTHING = Access(frozenset(), True), Access()


@dataclass(frozen=True, slots=True)
class Group:
    """A set of VMs with the same owner, networks and rules."""

    owner: str
    """AccountId."""
    networks: tuple[str, ...]
    """The names of those of their networks that exist."""
    rules: tuple[Rule, ...]
    """Rules for these VMs specifically, excluding network-wide rules."""
    seal: str = ""
    """Identifies the sealed app; empty if they are not sealed."""


class Networks:
    """An index of all accounts' networks, associations, rules, devices and aliases."""

    def __init__(self) -> None:
        self.serial = 0
        """Increases with each change."""
        self._statements: dict[str, _Entry] = {}
        """Keyed by the id of the value that holds the statement."""
        self._others: dict[Network, set[Network]] = {}
        """For each network, the networks that its own account allows it to join."""
        self._rules: dict[tuple[str, str], set[Rule]] = {}
        """Keyed by account and target."""
        self._joined: dict[Network, frozenset[Network]] = {}
        self._known: dict[tuple[Network, Network, tuple[Rule, ...], frozenset[Port]], Access] = {}
        """Cached results until the next change, because each state change queries every pair of groups."""
        self._devices: dict[str, set[Device]] = {}
        """Keyed by account."""
        self._counted: dict[str, tuple[Device, ...]] = {}
        """Cached results of `devices_of` until the next change."""
        self._invited: dict[str, set[Device]] = {}
        """Keyed by the invitation's public key."""
        self._aliases: dict[Network, set[Aliases]] = {}
        self._alias_targets: dict[tuple[Network, str], set[str]] = {}
        self._near: dict[str, set[str]] = {}
        """Cached results for `are_associated` until the next change."""

    def put(self, value_id: str, value: bytes | None) -> bool:
        """Apply the current content of an account's value, and return whether anything changed.

        Args:
          value_id: `ACCOUNT_ID/KEY`.
          value: the content, or None if the value was deleted.
        """
        account, _, key = value_id.partition("/")
        before, after = self._statements.get(value_id), read_statement(account, key, value) or read_names(key, value)
        if before == after:
            return False
        self.serial += 1
        self._joined.clear()
        self._known.clear()
        self._counted.clear()
        self._near.clear()
        if before is not None:
            del self._statements[value_id]
            for index, under, member in self._entries(before):
                drop_from(index, under, member)
        if after is not None:
            self._statements[value_id] = after
            for index, under, member in self._entries(after):
                index.setdefault(under, set()).add(member)
        return True

    def known(self) -> tuple[str, ...]:
        """Return the ids of all values that hold a statement."""
        return tuple(self._statements)

    def of(self, account: str) -> tuple[Network, ...]:
        """Return an account's networks, sorted by name."""
        made = {each for each in self._statements.values() if isinstance(each, Network) and each.account == account}
        return tuple(sorted(made | {Network(account, DEFAULT_NETWORK)}))

    def exists(self, network: Network) -> bool:
        """Return whether a network exists."""
        return network.name == DEFAULT_NETWORK or f"{network.account}/net/{network.name}" in self._statements

    def offers_made(self, network: Network) -> tuple[Network, ...]:
        """Return the networks that this network's account has offered to join, whether or not they agreed."""
        return tuple(sorted(self._others.get(network, ())))

    def offers_received(self, network: Network) -> tuple[Network, ...]:
        """Return the networks that have offered to join this one, whether or not it agreed."""
        return tuple(sorted(each for each, others in self._others.items() if network in others))

    def joined(self, network: Network) -> frozenset[Network]:
        """Return the networks joined to this one: both exist, and both sides agreed."""
        if not self.exists(network):
            return frozenset()
        if network not in self._joined:
            allowed = self.offers_made(network)[:ASSOCIATION_COUNT_MAX]
            both = (other for other in allowed if network in self._others.get(other, ()) and self.exists(other))
            self._joined[network] = frozenset(both)
        return self._joined[network]

    def rules(self, account: str, target: str) -> tuple[Rule, ...]:
        """Return an account's rules for one of its networks or VMs. Above RULE_COUNT_MAX, everything is denied."""
        rules = self._rules.get((account, target), ())
        if len(rules) > RULE_COUNT_MAX:
            return (Rule(account, target, port=None, source=None),)
        return tuple(sorted(rules, key=lambda rule: rule.key))

    def aliases(self, network: Network) -> list[Aliases]:
        """Return a network's aliases, sorted by target."""
        return sorted(self._aliases.get(network, ()), key=lambda entry: entry.target)

    def aliases_of(self, network: Network, target: str) -> tuple[str, ...]:
        """Return the aliases of a VM id or service name in a network."""
        found = self._statements.get(f"{network.account}/{Aliases(network, target).key}")
        return found.names if isinstance(found, Aliases) else ()

    def alias_targets(self, network: Network, name: str) -> list[str]:
        """Return the VM ids and service names that have this alias in a network, sorted."""
        return sorted(self._alias_targets.get((network, name), ()))

    def docker_names(self, network: Network) -> tuple[str, ...]:
        """Return what Compose files call a network, if that is recorded."""
        found = self._statements.get(f"{network.account}/{network_names_key(network.name)}")
        return found.names if isinstance(found, NetworkNames) else ()

    def project_names(self, account: str, app: str) -> ProjectNames | None:
        """Return what an app's files call it and its containers, if that is recorded."""
        found = self._statements.get(f"{account}/{project_names_key(app)}")
        return found if isinstance(found, ProjectNames) else None

    def devices(self) -> tuple[Device, ...]:
        """Return the devices of all accounts."""
        return tuple(device for account in sorted(self._devices) for device in self.devices_of(account))

    def devices_of(self, account: str) -> tuple[Device, ...]:
        """Return an account's devices in existing networks, limited to the first DEVICE_COUNT_MAX by name."""
        if account not in self._counted:
            there = [device for device in self._devices.get(account, ()) if self.exists(device.network)]
            self._counted[account] = tuple(sorted(there, key=lambda device: device.key)[:DEVICE_COUNT_MAX])
        return self._counted[account]

    def device(self, invitation: str) -> Device | None:
        """Return the device that an invitation key belongs to, or None unless there is exactly one."""
        found = [each for each in self._invited.get(invitation, ()) if each in self.devices_of(each.network.account)]
        return found[0] if len(found) == 1 else None

    def group_of(self, vm: VmRecord, vms: Iterable[VmRecord] = ()) -> Group:
        """Return the group that a VM belongs to. For a stand-in, `vms` must include the VM that it stands in for."""
        names = sorted(name for name in vm.spec.networks if self.exists(Network(vm.owner, name)))
        original = _original_of(vm, vms) if vm.spec.stands_in_for else None
        inherited = () if original is None else self.rules(vm.owner, original.vm_id)
        return Group(vm.owner, tuple(names), inherited + self.rules(vm.owner, vm.vm_id), seal_of(vm))

    def associated_accounts(self, accounts: Iterable[str]) -> set[str]:
        """Return these accounts and all accounts that have a network joined to one of theirs."""
        near = set(accounts)
        for network in [each for each in self._others if each.account in near]:
            near.update(other.account for other in self.joined(network))
        return near

    def are_associated(self, account: str, other: str) -> bool:
        """Return whether two accounts are the same or have joined networks."""
        if account not in self._near:
            self._near[account] = self.associated_accounts([account])
        return other in self._near[account]

    def access(self, source: Group, target: Group, exposed: frozenset[Port]) -> Access:
        """Return the ports that the source group may reach on a VM of the target group."""
        if source.seal != target.seal:
            return NOTHING
        found, sources = NOTHING, _networks_of(source.owner, source.networks)
        for own in _networks_of(target.owner, target.networks):
            for other in sources & (self.joined(own) | {own}):
                found |= self._opened(own, other, target.rules, exposed)
                if found == EVERYTHING:
                    return found
        return found

    def are_fully_open(self, one: Group, other: Group) -> bool:
        """Return whether each of two groups reaches all ports of the other."""
        return self.access(one, other, frozenset()) == self.access(other, one, frozenset()) == EVERYTHING

    def _opened(self, own: Network, other: Network, rules: tuple[Rule, ...], exposed: frozenset[Port]) -> Access:
        """Return the ports that a VM in network `own` opens to network `other`. Cached, because many pairs share it."""
        key = own, other, rules, exposed
        if key not in self._known:
            if len(self._known) >= _KNOWN_COUNT_MAX:
                self._known.clear()
            given = EVERYTHING if other == own else Access(exposed)
            self._known[key] = _ruled(given, (*self.rules(*own), *rules), other)
        return self._known[key]

    def _entries(self, statement: _Entry) -> Iterator[tuple[dict[Any, set[Any]], object, object]]:
        """Yield the index, key and member of each entry that a statement has."""
        match statement:
            case Association(own, other):
                yield self._others, own, other
            case Rule():
                yield self._rules, (statement.account, statement.target), statement
            case Device():
                yield self._devices, statement.network.account, statement
                yield self._invited, statement.invitation, statement
            case Aliases():
                yield self._aliases, statement.network, statement
                for name in statement.names:
                    yield self._alias_targets, (statement.network, name), statement.target


def _original_of(stand_in: VmRecord, vms: Iterable[VmRecord]) -> VmRecord | None:
    """Return the oldest VM with the name that a stand-in stands in for, or else the oldest replica of that service."""
    name = stand_in.spec.stands_in_for
    own = (vm for vm in vms if vm.owner == stand_in.owner and vm.vm_id != stand_in.vm_id)
    named = (vm for vm in own if name in (vm.spec.name, vm.spec.scaling and vm.spec.scaling.service))
    return min(named, key=lambda vm: (vm.spec.name != name, vm.created_ms, vm.vm_id), default=None)


def drop_from(sets: dict[K, set[V]], key: K, value: V) -> None:
    """Remove a value, and its set if that becomes empty."""
    sets[key].remove(value)
    if not sets[key]:
        del sets[key]


@lru_cache(maxsize=4096)
def _networks_of(account: str, names: tuple[str, ...]) -> frozenset[Network]:
    return frozenset(Network(account, name) for name in names)


def _ruled(access: Access, rules: Iterable[Rule], source: Network) -> Access:
    """Apply the rules for one source network, the most specific last so that it wins."""
    for rule in sorted(rules, key=lambda rule: (is_vm_id(rule.target), rule.source is not None, rule.port is not None)):
        if rule.source in (None, source):
            access = access.changed(rule)
    return access
