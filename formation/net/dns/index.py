"""An index from the cluster's DNS names to VMs and nodes, built from the replicated state. No I/O.

| name, under the suffix | target |
|---|---|
| `VM.OWNER` | a VM |
| `SERVICE.OWNER` | a service's replicas, unless a VM has that name |
| `NODE.node` | a node |
| a claimed name | its holder's VM or service, or fixed addresses (`Alias`) |
| any VM name plus `.mesh` | the same VMs, at their mesh addresses |

OWNER is the account's handle or its `key_label`, and NODE may also be a node id. The index also holds the ingress claims.

1. Updates are incremental. `serial` increases only when a name's target may have changed, not on routine status reports.
2. A top-level label has one owner, and only that owner has names under it. Key labels cannot be claimed. Between a handle and
   a claimed name, the earlier in the final order (by fence) wins.
3. Nodes choose their own names. A duplicated name resolves to the founder of that name, or to no node.
4. Public addresses with published ports (`reach_of`) and mesh addresses (`on_mesh`) have separate names, because a client
   that combined one's address with the other's port would reach the wrong service.
5. While a stand-in is live, every name that leads to the VM or service that it stands in for also leads to it.
6. A VM that stops behind its app's gate keeps its address and ports until the gate opens, so that its clients can wait.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import InitVar, dataclass, field, replace
from enum import IntEnum
from ipaddress import IPv4Address, ip_address
from typing import Any, NamedTuple

from formation.core.clock import NS_PER_S, Clock, SystemClock
from formation.core.errors import UsageError
from formation.core.ids import check_label, is_vm_id
from formation.core.model.dns_alias import MESH_LABEL, NODES_LABEL, RESERVED_LABELS, Address, Alias, alias_in
from formation.core.model.ip_address import unmapped
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.spec import NodeRecord, PortMap, VmPhase, VmRecord, VmSpec
from formation.net.config.acl import drop_from
from formation.net.dns.docker_names import project_app
from formation.state.machine.claims import Lease

KEY_LABEL_LENGTH = 20
# RFC 1035 section 2.3.4, without the first length byte and the root label.
NAME_LENGTH_MAX = 253
# How long the previous target of a hostname or port stays open to the ingress: the length of a drain.
REPLACED_KEEP_S = 30
# Beyond this, the earliest of those targets close at once.
REPLACED_COUNT_MAX = 1024
# The phases in which a VM has an address.
_REACHED = frozenset({VmPhase.RUNNING, VmPhase.PAUSED})


class Presence(IntEnum):
    """A VM's state, as its node announces it directly. Unlike the replicated status, it does not outlive that node."""

    DOWN = 0
    STARTED = 1
    SERVING = 2


@dataclass(frozen=True, slots=True)
class MachineAddress:
    """The address and ports at which a machine is reached."""

    address: Address | None = None
    host: str = ""
    """The node's hostname, if it has one instead of an IP address."""
    ports: tuple[PortMap, ...] = ()
    is_well: bool = False
    """Whether the machine reports itself as healthy."""
    ipv4: IPv4Address | None = None
    """A VM's IPv4 address on the mesh, beside the IPv6 address in `address`."""

    @property
    def addresses(self) -> list[Address]:
        """All of the machine's addresses."""
        return [address for address in (self.address, self.ipv4) if address is not None]


_UNREACHED = MachineAddress()


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A VM or node that a name resolves to."""

    identity: str
    """VmId or NodeId."""
    name: str
    owner: str = ""
    """AccountId; empty for a node."""
    service: str = ""
    """The service that this VM is a replica of; empty if none."""
    stands_in_for: str = ""
    app: str = ""
    generated_name: str = ""
    """For a service of an app, the name that Compose generates for its container, as `_loosely` writes it."""
    node_id: str
    networks: tuple[str, ...] = ()
    created_ms: int = 0
    may_sleep: bool = False
    """Whether the VM sleeps, or is set to when it is idle."""
    is_gated: bool = False
    """Whether its clients are to wait, because it has run since its app's gate closed."""
    reach: MachineAddress
    is_on_mesh: bool = False
    """For a node, whether its VMs are on the mesh. For a VM, whether this entry is its mesh view."""

    @property
    def targets(self) -> tuple[str, ...]:
        """The names of VMs and services whose traffic this VM gets."""
        return tuple(filter(None, (self.name, self.service, self.stands_in_for)))


def targets_of(spec: VmSpec) -> tuple[str, ...]:
    """Return `Machine.targets` for a VM that the index may have dropped."""
    return tuple(filter(None, (spec.name, spec.scaling.service if spec.scaling is not None else "", spec.stands_in_for)))


Behind = tuple[Machine, ...] | Alias


class NameEntry(NamedTuple):
    """An entry in the list of names."""

    name: str
    """The name without the suffix."""
    kind: str
    """"vm", "service", "node", or "name" for a claimed name."""
    owner: str
    """AccountId; empty for a node."""
    behind: Behind


@dataclass(slots=True)
class _Owner:
    """One account's VM ids, by VM name, by service name, by the name that they stand in for, and by generated name."""

    vms: dict[str, set[str]] = field(default_factory=dict)
    services: dict[str, set[str]] = field(default_factory=dict)
    stand_ins: dict[str, set[str]] = field(default_factory=dict)
    generated: dict[str, set[str]] = field(default_factory=dict)


def _generated_name(spec: VmSpec) -> str:
    if spec.app is None or spec.stands_in_for:
        return ""
    return _loosely(f"{project_app(spec)}-{spec.app.service}-{spec.replica or 1}")


def _loosely(name: str) -> str:
    """Ignore the differences between a project's name and its app's, and between the separators of Compose 1 and 2."""
    return re.sub("[-_]+", "-", name.lower())


def reach_of(vm: VmRecord) -> MachineAddress:
    """Return a VM's public address and ports."""
    status = vm.status
    # A service whose check has never passed may work all the same, so it remains a last resort.
    is_unproven = status.phase is VmPhase.BOOTING and parse_reason(status.reason) in (Reason.STARTING, Reason.UNHEALTHY)
    if not status.address or not (status.phase in _REACHED or is_unproven):
        return MachineAddress()
    return reach_at(status.address, ports=status.ports, is_well=status.phase is VmPhase.RUNNING)


def reach_at(place: str, *, ports: tuple[PortMap, ...] = (), is_well: bool = True) -> MachineAddress:
    """Parse a configured IP address or hostname. Anything else yields an empty result."""
    try:
        address = ip_address(place)
    except ValueError:
        host = place.lower().rstrip(".")
        return MachineAddress(host=host, ports=ports, is_well=is_well) if is_host_name(host) else MachineAddress()
    return MachineAddress() if address.is_unspecified else MachineAddress(address=address, ports=ports, is_well=is_well)


def is_local(place: Address | str) -> bool:
    """Return whether an address or hostname leads every client to its own machine."""
    if isinstance(place, str):
        return place.rpartition(".")[2] == "localhost"
    address = unmapped(place)
    return address.is_loopback or address.is_unspecified


def is_host_name(text: str) -> bool:
    """Return whether the text is a valid DNS hostname."""
    return len(text) <= NAME_LENGTH_MAX and all(map(_is_label, text.split(".")))


def _is_label(text: str) -> bool:
    try:
        return bool(check_label(text, what="name"))
    except UsageError:
        return False


def key_label(account_id: str) -> str:
    """Return an account's permanent DNS label: 100 bits of a hash of its id."""
    digest = hashlib.sha256(account_id.encode()).digest()
    return base64.b32encode(digest).decode().lower()[:KEY_LABEL_LENGTH]


@dataclass(eq=False, repr=False, kw_only=True)
class Names:
    """The name index."""

    founders: Mapping[str, str]
    """Maps each founding node's name to its NodeId."""
    mesh_address: Callable[[str], Address] | None = None
    """Returns a VM's IPv6 mesh address by id."""
    mesh_ipv4: Callable[[str], IPv4Address | None] = lambda _: None
    """Returns a VM's IPv4 mesh address by id, or None while its guest has none. It may change without `serial`."""
    serial: int = 1
    """The initial serial, which must exceed any used before a restart."""
    clock: InitVar[Clock | None] = None

    def __post_init__(self, clock: Clock | None) -> None:
        self._clock = clock or SystemClock()
        self._machines: dict[str, Machine] = {}
        self._owners: dict[str, _Owner] = {}
        self._accounts: dict[str, str] = {}
        """Maps key labels to the accounts that have VMs."""
        self._nodes: dict[str, set[str]] = {}
        self._nodes_by_id: dict[str, str] = {}
        """Keyed by lower-case id, because DNS ignores case. No two ids differ only in case."""
        self._nodes_by_address: dict[Address, set[str]] = {}
        self._handles: dict[str, Lease] = {}
        self._handle_of: dict[str, str] = {}
        self.published: dict[str, Lease] = {}
        """Ingress claims by hostname or port."""
        self._published_by: dict[str, set[str]] = {}
        self._replaced: deque[tuple[str, Lease, int]] = deque(maxlen=REPLACED_COUNT_MAX)
        """(hostname or port, its previous claim, the time of the change in nanoseconds), earliest first."""
        self._claimed: dict[str, tuple[Lease, Alias]] = {}
        self._claimed_by: dict[str, set[str]] = {}
        self._above: Counter[str] = Counter()
        """The ancestors of claimed names, which must exist in DNS too."""
        self._live: set[str] = set()
        self._rotations: dict[str, tuple[frozenset[str], frozenset[str]]] = {}
        """NodeId -> the ids of its serving VMs and of its draining VMs, as that node reports them directly."""
        self._started: dict[str, frozenset[str]] = {}
        """NodeId -> the ids of its other running VMs, likewise. No name depends on them."""

    # --- updates ---

    def put_vm(self, vm_id: str, vm: VmRecord | None, *, is_gated: bool = False) -> None:
        """Update a VM; None removes it."""
        if vm is None or not _is_label(vm.spec.name):
            self._put(vm_id, None)
            return
        reach, before = reach_of(vm), self._machines.get(vm_id)
        if is_gated and reach == _UNREACHED and before is not None:
            reach = replace(before.reach, is_well=False)
        machine = Machine(
            identity=vm_id,
            name=vm.spec.name,
            owner=vm.owner,
            service=vm.spec.scaling.service if vm.spec.scaling is not None else "",
            stands_in_for=vm.spec.stands_in_for,
            app=vm.spec.app.app if vm.spec.app is not None else "",
            generated_name=_generated_name(vm.spec),
            node_id=vm.placement.node_id if vm.placement is not None else "",
            networks=vm.spec.networks,
            created_ms=vm.created_ms,
            may_sleep=vm.spec.sleep_after_s > 0 or vm.status.is_asleep,
            is_gated=is_gated and reach != _UNREACHED,
            reach=reach,
        )
        self._put(vm_id, machine)

    def put_node(self, node_id: str, node: NodeRecord | None) -> None:
        """Update a node; None removes it."""
        machine = None
        if node is not None and _is_label(node.name):
            reach, is_on_mesh = reach_at(node.public_address), node.has_vm_mesh
            machine = Machine(identity=node_id, name=node.name, node_id=node_id, reach=reach, is_on_mesh=is_on_mesh)
        self._put(node_id, machine)

    def put_claim(self, space: str, key: str, lease: Lease | None) -> None:
        """Update a claim in the `handle`, `name` or `ingress` space; None removes it."""
        if space == "ingress":
            before = self.published.pop(key, None)
            if before is not None:
                drop_from(self._published_by, before.owner, key)
                if lease is None or lease.owner != before.owner:
                    self._replaced = deque((each for each in self._replaced if each[0] != key), REPLACED_COUNT_MAX)
                elif lease.note != before.note:
                    self._replaced.append((key, before, self._clock.now_ns()))
            if lease is not None:
                self.published[key] = lease
                self._published_by.setdefault(lease.owner, set()).add(key)
        elif space == "handle":
            before = self._handles.pop(key, None)
            if before is not None and self._handle_of.get(before.owner) == key:
                del self._handle_of[before.owner]
            if lease is not None:
                self._handles[key] = lease
                self._handle_of[lease.owner] = key
        else:
            before, _ = self._claimed.pop(key, (None, None))
            if before is not None:
                self._above.subtract(_names_above(key))
                drop_from(self._claimed_by, before.owner, key)
            if lease is not None:
                self._claimed[key] = (lease, alias_in(lease.note))
                self._above.update(_names_above(key))
                self._claimed_by.setdefault(lease.owner, set()).add(key)
        if before != lease:
            self.serial += 1

    def set_live(self, node_id: str, is_live: bool) -> None:
        """Record whether a node is connected."""
        if is_live != (node_id in self._live):
            self._live ^= {node_id}
            self.serial += 1

    def set_rotation(
        self,
        node_id: str,
        serving: frozenset[str] | None,
        draining: frozenset[str] = frozenset(),
        started: frozenset[str] = frozenset(),
    ) -> None:
        """Record which of a node's VMs serve, are draining, or merely run. With None, only their replicated status counts."""
        before = self._rotations.pop(node_id, None)
        self._started.pop(node_id, None)
        if serving is not None:
            self._started[node_id] = started
            self._rotations[node_id] = (serving, draining)
        if before != self._rotations.get(node_id):
            self.serial += 1

    def known(self) -> frozenset[str]:
        """Return the ids of all indexed VMs and nodes, and `SPACE/KEY` for each claim."""
        return frozenset(
            (
                *self._machines,
                *(f"handle/{key}" for key in self._handles),
                *(f"name/{key}" for key in self._claimed),
                *(f"ingress/{key}" for key in self.published),
            )
        )

    def _put(self, identity: str, machine: Machine | None) -> None:
        before = self._machines.pop(identity, None)
        if before is not None and before != machine:
            self._unlist(before)
        if machine is not None:
            self._machines[identity] = machine
            if before != machine:
                self._list(machine)
        if before != machine:
            self.serial += 1

    def _list(self, machine: Machine) -> None:
        if machine.owner:
            self._owners.setdefault(machine.owner, _Owner())
            self._accounts[key_label(machine.owner)] = machine.owner
        else:
            self._nodes_by_id[machine.identity.lower()] = machine.identity
        for index, key in self._entries(machine):
            index.setdefault(key, set()).add(machine.identity)

    def _unlist(self, machine: Machine) -> None:
        for index, key in self._entries(machine):
            drop_from(index, key, machine.identity)
        if not machine.owner:
            del self._nodes_by_id[machine.identity.lower()]
        elif not self._owners[machine.owner].vms:
            del self._owners[machine.owner], self._accounts[key_label(machine.owner)]

    def _entries(self, machine: Machine) -> list[tuple[dict[Any, set[str]], object]]:
        """Return each index that lists a machine, with its key there."""
        if not machine.owner:
            address = machine.reach.address
            return [(self._nodes, machine.name), *([] if address is None else [(self._nodes_by_address, address)])]
        owner = self._owners[machine.owner]
        found = (
            (owner.vms, machine.name),
            (owner.services, machine.service),
            (owner.stand_ins, machine.stands_in_for),
            (owner.generated, machine.generated_name),
        )
        return [(index, name) for index, name in found if name]

    # --- lookups ---

    def behind(self, below: tuple[str, ...]) -> Behind | None:
        """Resolve the labels under the suffix. Return () if the name exists without a target, and None if it does not exist."""
        top = below[-1]
        if top == MESH_LABEL:
            if len(below) == 1:
                return ()
            found = None if below[-2] in RESERVED_LABELS else self.behind(below[:-1])
            return tuple(map(self.on_mesh, found)) if isinstance(found, tuple) else None
        if top == NODES_LABEL:
            return self._of_nodes(below[0]) if len(below) == 2 else () if len(below) == 1 else None
        name = ".".join(below)
        if name in self._claimed:
            lease, alias = self._claimed[name]
            if self.account_at(top) == lease.owner:
                return (self.of_account(lease.owner, alias.target) or ()) if alias.target else alias
        account = self.account_at(top)
        if account is None:
            return None
        found = () if len(below) == 1 else self.of_account(account, below[0]) if len(below) == 2 else None
        return () if found is None and self._above[name] > 0 else found

    def published_for(self, vm_id: str) -> frozenset[str]:
        """Return all hostnames and ports that a VM's owner has published, for any VM."""
        machine = self._machines.get(vm_id)
        return frozenset(self._published_by.get(machine.owner, ()) if machine is not None else ())

    def replaced_claims(self) -> tuple[tuple[str, Lease], ...]:
        """Return the ingress claims that their owners have just pointed elsewhere, each with its hostname or port.

        Their targets still have requests in flight, and get new ones until every ingress node has applied the change.
        """
        now_ns = self._clock.now_ns()
        # The clock may have been set back.
        while self._replaced and abs(now_ns - self._replaced[0][2]) >= REPLACED_KEEP_S * NS_PER_S:
            self._replaced.popleft()
        return tuple((key, lease) for key, lease, _ in self._replaced)

    def nodes_at(self, address: Address) -> tuple[Machine, ...]:
        """Return the nodes at an address."""
        return tuple(self._machines[node_id] for node_id in sorted(self._nodes_by_address.get(address, ())))

    def is_live(self, machine: Machine) -> bool:
        """Return whether a machine should get traffic: it runs, and its node is connected and reports that it serves."""
        rotation = self._rotations.get(machine.node_id) if machine.owner else None
        return machine.reach.is_well and machine.node_id in self._live and (rotation is None or machine.identity in rotation[0])

    def live_siblings(self, account: str, targets: Collection[str], vm_id: str) -> list[Machine]:
        """Return the other VMs that get the traffic for any of a VM's `targets`."""
        found = (each for target in targets for each in self.of_account(account, target) or ())
        return [each for each in found if each.identity != vm_id and self.is_live(each)]

    def presence(self, node_id: str, vm_id: str) -> Presence | None:
        """Return what a node announces about one of its VMs; None if no announcement arrives from it."""
        if (rotation := self._rotations.get(node_id)) is None:
            return None
        if vm_id in rotation[0]:
            return Presence.SERVING
        return Presence.STARTED if vm_id in self._started[node_id] else Presence.DOWN

    def is_draining(self, machine: Machine) -> bool:
        """Return whether a VM's node has taken it out of rotation. Other VMs that are not live remain a last resort."""
        rotation = self._rotations.get(machine.node_id)
        return rotation is not None and machine.identity in rotation[1]

    def machine(self, identity: str) -> Machine | None:
        """Return a VM or node by its id."""
        return self._machines.get(identity)

    def vm_ids_of(self, account: str) -> list[str]:
        """Return the ids of an account's VMs."""
        owner = self._owners.get(account)
        return [] if owner is None else sorted(vm_id for vm_ids in owner.vms.values() for vm_id in vm_ids)

    def name_of(self, machine: Machine) -> str:
        """Return a machine's unique name, without the suffix."""
        if machine.owner:
            end = f".{MESH_LABEL}" if machine.is_on_mesh else ""
            return f"{machine.name}.{self.owner_label(machine.owner)}{end}"
        is_its_own = self._of_nodes(machine.name) == (machine,)
        return f"{machine.name if is_its_own else machine.identity.lower()}.{NODES_LABEL}"

    def owner_label(self, account_id: str) -> str:
        """Return an account's top-level label: its handle if it owns that label, otherwise its key label."""
        handle = self._handle_of.get(account_id, "")
        return handle if handle and self.account_at(handle) == account_id else key_label(account_id)

    def listing(self) -> list[NameEntry]:
        """Return all names, sorted."""
        found: dict[str, tuple[str, str]] = {}
        for account, owner in self._owners.items():
            label = self.owner_label(account)
            found |= {f"{name}.{label}": ("service", account) for name in owner.services}
            found |= {f"{name}.{label}": ("vm", account) for name in owner.vms}
        found |= {f"{name}.{NODES_LABEL}": ("node", "") for name in self._nodes}
        for name, (lease, _) in self._claimed.items():
            if self.account_at(name.rpartition(".")[2]) == lease.owner:
                found[name] = ("name", lease.owner)
        return [NameEntry(name, *found[name], self.behind(tuple(name.split("."))) or ()) for name in sorted(found)]

    def account_at(self, top: str) -> str | None:
        """Return the account that owns a top-level label."""
        if top in RESERVED_LABELS:
            return None
        if top in self._accounts:
            return self._accounts[top]
        handle, claimed = self._handles.get(top), self._claimed.get(top)
        leases = [lease for lease in (handle, claimed and claimed[0]) if lease is not None]
        return min(leases, key=lambda lease: lease.fence).owner if leases else None

    def of_account(self, account: str, name: str, *, with_idle_stand_ins: bool = False) -> tuple[Machine, ...] | None:
        """Return an account's VM with this name, or the replicas of its service, followed by their live stand-ins; or None."""
        owner = self._owners.get(account)
        if owner is None:
            return None
        if name in owner.vms:
            # A partition can produce two VMs with the same name. The older one wins.
            found = [self._machines[vm_id] for vm_id in owner.vms[name]]
            found = [min(found, key=lambda machine: (machine.created_ms, machine.identity))]
            # While an app's service changes between one VM and replicas, both have its name.
            replicas = (self._machines[vm_id] for vm_id in sorted(owner.services.get(name, ())))
            found += [each for each in replicas if each.app and each.app == found[0].app and each is not found[0]]
        elif name in owner.services:
            found = [self._machines[vm_id] for vm_id in sorted(owner.services[name])]
        else:
            return None
        return self._with_stand_ins(found, owner, name, with_idle=with_idle_stand_ins)

    def _with_stand_ins(self, found: list[Machine], owner: _Owner, name: str, *, with_idle: bool) -> tuple[Machine, ...]:
        if name not in owner.stand_ins:
            return tuple(found)
        stand_ins = (self._machines[vm_id] for vm_id in sorted(owner.stand_ins[name]))
        return (*found, *(each for each in stand_ins if each not in found and (with_idle or self.is_live(each))))

    def of_target(self, account: str, target: str) -> tuple[Machine, ...]:
        """Return an account's VM with this id, or the replicas of its service with this name, and their live stand-ins."""
        owner = self._owners.get(account)
        vm_ids = (target,) if is_vm_id(target) else sorted(owner.services.get(target, ())) if owner is not None else ()
        found = [vm for vm_id in vm_ids if (vm := self._machines.get(vm_id)) is not None and vm.owner == account]
        if owner is None or not found:
            return ()
        return self._with_stand_ins(found, owner, found[0].name if is_vm_id(target) else target, with_idle=False)

    def of_generated_name(self, account: str, name: str) -> list[Machine]:
        """Return the VMs that Compose would call `PROJECT-SERVICE-N` or `PROJECT_SERVICE_N`, and their live stand-ins."""
        owner = self._owners.get(account)
        vm_ids = sorted(owner.generated.get(_loosely(name), ())) if owner is not None else ()
        return [each for vm_id in vm_ids for each in self.of_target(account, vm_id)]

    def custom_short_name(self, account: str, name: str) -> Alias | None:
        """Return the target of the account's claim on `NAME.OWNER`, or else on `NAME`."""
        for key in (f"{name}.{self.owner_label(account)}", name):
            if key in self._claimed_by.get(account, ()) and self.account_at(key.rpartition(".")[2]) == account:
                return self._claimed[key][1]
        return None

    def custom_labels(self, account: str, targets: Collection[str]) -> list[str]:
        """Return the first labels of an account's claimed names that point at one of these VM or service names."""
        keys = self._claimed_by.get(account, ())
        return sorted({key.partition(".")[0] for key in keys if self._claimed[key][1].target in targets})

    def vm_at(self, account: str, address: Address) -> Machine | None:
        """Return the account's VM that has this mesh address."""
        owner, address_of = self._owners.get(account), self.mesh_ipv4 if address.version == 4 else self.mesh_address
        if owner is None or address_of is None:
            return None
        return next(
            (self._machines[vm_id] for ids in owner.vms.values() for vm_id in ids if address_of(vm_id) == address), None
        )

    def on_mesh(self, machine: Machine) -> Machine:
        """Return a VM's mesh view, with unmapped guest ports. It has addresses unless its node is off the mesh."""
        node = self._machines.get(machine.node_id)
        reach = MachineAddress()
        if self.mesh_address is not None and machine.owner and (node is None or node.is_on_mesh):
            ports = tuple(PortMap(port.guest_port, port.transport, port.guest_port) for port in machine.reach.ports)
            address, ipv4 = self.mesh_address(machine.identity), self.mesh_ipv4(machine.identity)
            reach = MachineAddress(address=address, ipv4=ipv4, ports=ports, is_well=machine.reach.is_well)
        return replace(machine, reach=reach, is_on_mesh=True)

    def _of_nodes(self, name: str) -> tuple[Machine, ...] | None:
        if name in self._nodes_by_id:
            return (self._machines[self._nodes_by_id[name]],)
        named = self._nodes.get(name)
        if named is None:
            return None
        if len(named) > 1:
            named = named & {self.founders.get(name, "")}
        return tuple(self._machines[node_id] for node_id in named)


def _names_above(name: str) -> Iterator[str]:
    while "." in name:
        name = name.partition(".")[2]
        yield name
