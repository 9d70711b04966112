"""Random changes to VM networks, with a reference model of the documented access rules."""

from __future__ import annotations

import random
from collections.abc import Iterator

from formation.core.model.vm_networks import DEFAULT_NETWORK, Network, Port, Rule
from formation.core.spec import Transport, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.plan import DesiredMesh, derive
from tests.unit.net.mesh_values import ANN, BOB, NETWORK, Member, ipv4_of, joined, member, stored_value, vm, vm_id

NODES = [member(number) for number in (1, 2)]
NAMES = (DEFAULT_NETWORK, "back", "front")
KNOWN = [Network(account, name) for account in (ANN, BOB) for name in NAMES]
PORTS: tuple[tuple[int, Transport], ...] = ((22, "tcp"), (80, "tcp"), (53, "udp"))
LETTERS = "abcdefgh"


class World:
    """Two accounts that change their VMs, networks and rules at random."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.vms = {letter: self._vm(letter) for letter in LETTERS}
        self.said: dict[str, object] = {}
        """The current statements, by value id."""
        self.networks = Networks()

    def change(self) -> None:
        """Make one random change."""
        pick = self.rng.choice
        match self.rng.randrange(6):
            case 0:
                letter = pick(LETTERS)
                self.vms[letter] = self._vm(letter)
            case 1:
                self._put(pick([each for each in KNOWN if each.name != DEFAULT_NETWORK]))
            case 2 | 3:
                one, other = self.rng.sample(KNOWN, 2)
                for side in joined(one, other):
                    self._put(side)
            case _:
                account, port = pick((ANN, BOB)), pick((None, *(Port(*each) for each in PORTS)))
                target = pick((*NAMES, *map(vm_id, LETTERS)))
                self._put(Rule(account, target, port, pick((None, *KNOWN)), pick((True, False))))

    def wanted(self, node: Member) -> DesiredMesh:
        """Return a node's desired mesh state."""
        vms, nodes = self.vms.values(), [each.record() for each in NODES]
        return derive(
            own_id=node.node_id,
            network_id=NETWORK,
            nodes=nodes,
            vms=vms,
            attached=self.here(node),
            networks=self.networks,
            ipv4_of=ipv4_of,
        )

    def here(self, node: Member) -> set[str]:
        """Return the ids of the VMs on a node."""
        return {each.vm_id for each in self.vms.values() if each.placement and each.placement.node_id == node.node_id}

    def _vm(self, letter: str) -> VmRecord:
        networks = tuple(self.rng.sample(NAMES, self.rng.choice((0, 1, 1, 1, 2))))
        expose = tuple(self.rng.sample(PORTS, self.rng.randrange(3)))
        return vm(letter, self.rng.choice((ANN, BOB)), self.rng.choice(NODES).node_id, networks=networks, expose=expose)

    def _put(self, statement: object) -> None:
        """Add a statement, or sometimes remove it if it exists."""
        value_id, value = stored_value(statement)  # type: ignore[arg-type]
        is_gone = value_id in self.said and self.rng.random() < 0.4
        if is_gone:
            del self.said[value_id]
        else:
            self.said[value_id] = statement
        self.networks.put(value_id, None if is_gone else value)

    def is_open(self, source: VmRecord, target: VmRecord, port: Port) -> bool:
        """Decide access as docs/reference/networks.md describes it."""
        return any(self._is_open_by(own, other, target, port) for own, other in self._ways(source, target))

    def _ways(self, source: VmRecord, target: VmRecord) -> Iterator[tuple[Network, Network]]:
        there = {each for each in self.said.values() if isinstance(each, Network)}
        for own in (Network(target.owner, name) for name in target.spec.networks):
            for other in (Network(source.owner, name) for name in source.spec.networks):
                is_joined = own == other or all(side in self.said.values() for side in joined(own, other))
                if is_joined and all(each.name == DEFAULT_NETWORK or each in there for each in (own, other)):
                    yield own, other

    def _is_open_by(self, own: Network, other: Network, target: VmRecord, port: Port) -> bool:
        rules = [
            rule
            for rule in self.said.values()
            if isinstance(rule, Rule)
            and (rule.account, rule.port in (None, port), rule.source in (None, other)) == (target.owner, True, True)
            and rule.target in (own.name, target.vm_id)
        ]
        if rules:
            most = max(rules, key=lambda rule: (rule.target == target.vm_id, rule.source is not None, rule.port is not None))
            return most.is_allowed
        return own == other or port in {Port(*each) for each in target.spec.expose}
