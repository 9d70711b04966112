"""Keeps a deleted VM on the mesh while its node drains it. No I/O.

The replicated state drops a VM's record and address as soon as the deletion is final, but its guest is still answering
requests, and may need other VMs for that. Only a running VM with a published TCP port can have requests from the ingress. A
stand-in is kept too, because other VMs may still hold a DNS answer with its address.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import islice

from formation.core.spec import VmPhase, VmRecord

# The longest drain, and the default stop timeout.
KEEP_S = 40.0
# Beyond this, the earliest deletions leave the mesh at once.
KEPT_COUNT_MAX = 1024


@dataclass(frozen=True, slots=True)
class KeptVm:
    """What the mesh last knew about a VM."""

    record: VmRecord
    ipv4: IPv4Address | None
    ingress_ports: frozenset[int]


class DeletedVms:
    """Notices deletions by comparing each list of VMs with the previous one."""

    def __init__(self) -> None:
        self._running: dict[str, KeptVm] = {}
        self._kept: dict[str, tuple[KeptVm, float]] = {}
        """Maps a VM's id to the deleted VM and the time of its deletion, earliest first."""

    @property
    def has_ingress_ports(self) -> bool:
        """Whether a VM of the last update, or one that is kept, is open to the ingress."""
        return any(vm.ingress_ports for vm in (*self._running.values(), *(vm for vm, _ in self._kept.values())))

    def update(
        self,
        vms: Iterable[VmRecord],
        *,
        node_ids: Iterable[str],
        ipv4_of: Callable[[str], IPv4Address | None],
        published: Mapping[str, frozenset[int]],
        now_s: float,
    ) -> Mapping[str, KeptVm]:
        """Return the deleted VMs that stay on the mesh, by id.

        Args:
          vms: all VMs that exist.
          published: the ports that are open to the ingress, by VM id.
        """
        current = {vm.vm_id: vm for vm in vms}
        kept = self._kept | {vm_id: (vm, now_s) for vm_id, vm in self._running.items() if vm_id not in current}
        # A nearly full range reuses an address at once, and its new owner takes precedence.
        taken = set(map(ipv4_of, (*current, *node_ids))) - {None} if kept else set()
        self._kept = {
            vm_id: (vm, deleted_s)
            for vm_id, (vm, deleted_s) in islice(kept.items(), max(0, len(kept) - KEPT_COUNT_MAX), None)
            if now_s - deleted_s < KEEP_S and vm_id not in current and vm.ipv4 not in taken
        }
        self._running = {
            vm_id: KeptVm(vm, ipv4_of(vm_id), published.get(vm_id, frozenset()))
            for vm_id, vm in current.items()
            if vm.status.phase is VmPhase.RUNNING
            and (vm.spec.stands_in_for or any(port.transport == "tcp" for port in vm.spec.publish))
        }
        return {vm_id: vm for vm_id, (vm, _) in self._kept.items()}
