"""Lists the guest ports that the mesh firewall opens to the ingress. No I/O.

The result does not depend on a VM's status. A port is therefore open before the proxy first uses it, and stays open while the
VM's last requests finish. It also stays open for a while after its hostname has been pointed at another target.

The port of a public claim is open to all nodes, and that of a private claim only to the nodes of its account.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from formation.net.config.firewall import Grant
from formation.net.dns.index import Machine, Names
from formation.net.ingress.routing_table import open_claims


class OpenPorts:
    """The TCP ports that owners have published for everyone.

    Args:
      suffix: the cluster's DNS suffix.
      is_ingress: whether this node runs the proxy, which needs the ports of all VMs.
    """

    def __init__(self, names: Names, *, suffix: str, is_ingress: bool) -> None:
        self._names = names
        self._suffix = suffix
        self.is_ingress = is_ingress
        self._cached: tuple[object, Mapping[str, frozenset[int]]] = (None, {})

    def __call__(self, local_vm_ids: Collection[str]) -> Mapping[str, frozenset[int]]:
        """Return the ports by VM id: those of the local VMs, and on an ingress node those of all VMs."""
        inputs = self._names.serial, frozenset(local_vm_ids), self._names.replaced_claims(), self.is_ingress
        if self._cached[0] != inputs:
            self._cached = inputs, self._find(inputs[1])
        return self._cached[1]

    def _find(self, local_vm_ids: frozenset[str]) -> Mapping[str, frozenset[int]]:
        names = self._names
        keys = names.published if self.is_ingress else frozenset().union(*set(map(names.published_for, local_vm_ids)))
        found: dict[str, frozenset[int]] = {}
        for machine, ports in _claimed_ports(names, keys, suffix=self._suffix, is_private=False):
            if self.is_ingress or machine.identity in local_vm_ids:
                found[machine.identity] = found.get(machine.identity, frozenset()) | ports
        return found


def private_grants(names: Names, *, suffix: str, own_id: str, nodes_of: Mapping[str, Collection[str]]) -> frozenset[Grant]:
    """Return what a node opens for its owners' private claims: its own VMs to their owner's nodes, and the others to itself.

    Args:
      nodes_of: the nodes of each of this node's owners.
    """
    keys = {key for key, lease in names.published.items() if lease.owner in nodes_of}
    return frozenset(
        Grant(node_id, machine.identity, "tcp", port)
        for machine, ports in _claimed_ports(names, keys, suffix=suffix, is_private=True)
        for node_id in (nodes_of.get(machine.owner, ()) if machine.node_id == own_id else (own_id,))
        for port in ports
    )


def _claimed_ports(names: Names, keys: Collection[str], *, suffix: str, is_private: bool) -> Iterator[tuple[Machine, set[int]]]:
    targets: dict[tuple[str, str], set[int]] = {}
    for claim in open_claims(names, keys, suffix=suffix):
        if claim.to is not None and claim.is_rightful and claim.to.is_private == is_private:
            targets.setdefault((claim.owner, claim.to.target), set()).update({claim.to.port, claim.to.tls_port} - {0})
    for (owner, target), ports in targets.items():
        for machine in names.of_account(owner, target, with_idle_stand_ins=True) or ():
            yield machine, ports
