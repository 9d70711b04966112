"""Decides what a node does when memory runs short. Pure.

VMs draw on *pools*: the host's memory, the node's offer, and the limits of accounts. A VM may borrow what others do not use.

1. In a pool that is nearly used up, the VMs above their reservations drop their caches.
2. A host with little left accepts no new VMs.
3. In a pool that is used up, the VM furthest above its reservation loses its largest process, as in a container. If that
   repeatedly returns no memory, the VM itself is killed. A VM within its reservation is never touched.
4. A kill waits a while for memory that is returning, because the VM that is then furthest did not cause the shortage.
5. Clones come before all of this: one is stopped as soon as a pool is used up or the host has little left.

Only measurements on the host count, so a guest gains nothing by lying or by ignoring a request.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from formation.core.model.sharing import SharingPolicy
from formation.vmm.host.memory import HostMemory

# The hypervisor, its translated code and the guest's page descriptors. They count against no VM of a fixed size either.
OVERHEAD_MIB = 160
# Killing for less would not help.
VICTIM_EXCESS_MIB_MIN = 64
# What the host keeps for the node and its own services: this share of its memory, within these bounds.
_HOST_RESERVE = (1 / 32, 128, 512)
# Likewise, how early VMs drop their caches.
_MARGIN = (1 / 8, 128, 1024)
# A guest reports a freed page after 2 s, and takes about as long for a gigabyte.
SETTLE_S = 6.0
# A guest that frees and allocates in turn delays a kill by at most this.
RETURN_WAIT_S_MAX = 3 * SETTLE_S
# A guest keeps its cache small for twice as long; see `pack/guest/setup/cache.c`.
RECLAIM_REPEAT_S = 30.0
# The first kill may hit a service that restarts and allocates again before the host has seen its memory.
FRUITLESS_KILL_COUNT_MAX = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class VmMemory:
    """What one running VM uses."""

    vm_id: str
    owner: str
    used_mib: int
    reserved_mib: int
    size_mib: int
    """What counts against its owner's limit."""
    may_borrow: bool
    """Whether its guest sees more than it reserves."""
    is_clone: bool = False

    @property
    def borrowed_mib(self) -> int:
        """How far it is above its reservation."""
        return max(0, self.used_mib - self.reserved_mib) if self.may_borrow else 0

    @property
    def excess_mib(self) -> int:
        """The same, without what may be its hypervisor's."""
        return max(0, self.borrowed_mib - OVERHEAD_MIB)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """Memory that some VMs share."""

    name: str
    """Completes `… ran out of memory`."""
    size_mib: int
    left_mib: int
    """Negative if it is overdrawn."""
    members: Sequence[VmMemory]
    is_critical: bool = False
    """The host's kernel is about to choose a victim itself, so no overhead is forgiven."""
    available_mib: float = math.inf
    """What is left until the kernel does so, the reserve included. Only the host's pool has such a limit."""

    def above_mib(self, vm: VmMemory) -> int:
        """Return how far a member counts as above its reservation."""
        return vm.borrowed_mib if self.is_critical else vm.excess_mib

    @property
    def is_tight(self) -> bool:
        """Whether it is nearly used up."""
        return self.left_mib < _part(self.size_mib, _MARGIN)

    @property
    def victim(self) -> VmMemory | None:
        """The member that is furthest above its reservation, if that is far enough to matter."""
        furthest = max(self.members, key=lambda vm: (self.above_mib(vm), vm.vm_id), default=None)
        return furthest if furthest is not None and self.above_mib(furthest) >= VICTIM_EXCESS_MIB_MIN else None


class Remedy(Enum):
    """What a node can do to a VM."""

    RECLAIM = auto()
    KILL_PROCESS = auto()
    KILL_VM = auto()


class Action(NamedTuple):
    """A remedy, and the pool that needs it."""

    remedy: Remedy
    vm: VmMemory
    pool: Pool


def is_low(host: HostMemory | None) -> bool:
    """Whether a host has too little memory left for a new VM."""
    return host is not None and host.available_mib < 2 * _part(host.total_mib, _HOST_RESERVE)


def clone_to_stop(pools: Sequence[Pool], *, is_needed: bool) -> VmMemory | None:
    """Return the largest clone in a pool that is used up, or with `is_needed` in any pool."""
    clones = (vm for pool in pools if is_needed or pool.left_mib < 0 for vm in pool.members if vm.is_clone)
    return max(clones, key=lambda vm: (vm.used_mib, vm.vm_id), default=None)


def pools_of(vms: Sequence[VmMemory], *, host: HostMemory | None, offer_mib: int, policy: SharingPolicy) -> Iterator[Pool]:
    """Yield the pools. Those of accounts come first, so that an account over its limit is the first to pay for a shortage."""
    for owner in sorted({vm.owner for vm in vms}):
        if (limits := policy.limits_of(owner)) is not None and limits.memory_mib is not None:
            yield _share("its account's share of the node", limits.memory_mib, [vm for vm in vms if vm.owner == owner])
    if (total_mib := policy.others_total.memory_mib) is not None:
        yield _share("the share of the unlisted accounts", total_mib, [vm for vm in vms if vm.owner not in policy.accounts])
    if host is not None:
        reserve_mib = _part(host.total_mib, _HOST_RESERVE)
        left_mib, is_critical = host.available_mib - reserve_mib, host.available_mib < reserve_mib // 2
        yield Pool(
            name="its node",
            size_mib=host.total_mib,
            left_mib=left_mib,
            members=vms,
            is_critical=is_critical,
            available_mib=host.available_mib,
        )
    yield _limited("its node", offer_mib, vms)


def _share(name: str, limit_mib: int, members: Sequence[VmMemory]) -> Pool:
    """VMs keep their sizes if the operator lowers a limit."""
    return _limited(name, max(limit_mib, sum(vm.size_mib for vm in members)), members)


def _limited(name: str, size_mib: int, members: Sequence[VmMemory]) -> Pool:
    used_mib = sum(min(vm.used_mib, vm.reserved_mib) + vm.excess_mib for vm in members)
    return Pool(name=name, size_mib=size_mib, left_mib=size_mib - used_mib, members=members)


def _part(size_mib: int, rule: tuple[float, int, int]) -> int:
    share, low_mib, high_mib = rule
    return min(high_mib, max(low_mib, int(size_mib * share)))


class _Kill(NamedTuple):
    at_s: float
    vm_id: str
    used_mib: int
    """The victim's use at that time."""
    fruitless_count: int
    """The kills in a row, this one included, after which the victim's use has not fallen."""


class _Trend(NamedTuple):
    peak_mib: int = 0
    """A VM's highest use since that last fell."""
    fell_at_s: float = -math.inf

    def after(self, used_mib: int, now_s: float) -> _Trend:
        has_fallen = used_mib <= self.peak_mib - VICTIM_EXCESS_MIB_MIN
        return _Trend(used_mib, now_s) if has_fallen else _Trend(max(self.peak_mib, used_mib), self.fell_at_s)


class Relief:
    """Chooses remedies, and gives each the time to take effect."""

    __slots__ = ("_kill", "_overdrawn_since_s", "_reclaims", "_trends")

    def __init__(self) -> None:
        self._reclaims: dict[str, tuple[float, float]] = {}
        """VM in a tight pool -> when it was first and last told to drop its cache."""
        self._kill: _Kill | None = None
        self._trends: dict[str, _Trend] = {}
        self._overdrawn_since_s = math.inf

    def step(self, pools: Sequence[Pool], *, now_s: float) -> list[Action]:
        """Return what to do now."""
        actions, before, self._reclaims = [], self._reclaims, {}
        for pool in pools:
            for vm in (vm for vm in pool.members if pool.is_tight and vm.borrowed_mib and vm.vm_id not in self._reclaims):
                first_s, last_s = before.get(vm.vm_id, (now_s, now_s - RECLAIM_REPEAT_S))
                if now_s - last_s >= RECLAIM_REPEAT_S:
                    last_s = now_s
                    actions.append(Action(Remedy.RECLAIM, vm, pool))
                self._reclaims[vm.vm_id] = first_s, last_s
        uses_mib = {vm.vm_id: vm.used_mib for pool in pools for vm in pool.members}
        self._trends = {vm_id: self._trends.get(vm_id, _Trend()).after(mib, now_s) for vm_id, mib in uses_mib.items()}
        if (kill := self._kill) is not None and uses_mib.get(kill.vm_id, 0) <= kill.used_mib - VICTIM_EXCESS_MIB_MIN:
            self._kill = kill._replace(fruitless_count=0)
        return [*actions, *self._last_resort(pools, now_s)]

    def _awaits_return(self, pool: Pool, now_s: float) -> bool:
        is_returning = any(vm.excess_mib and now_s < self._trends[vm.vm_id].fell_at_s + SETTLE_S for vm in pool.members)
        return is_returning and now_s < self._overdrawn_since_s + RETURN_WAIT_S_MAX

    def _last_resort(self, pools: Sequence[Pool], now_s: float) -> Iterator[Action]:
        pool, victim = next(((pool, pool.victim) for pool in pools if pool.left_mib < 0 and pool.victim), (None, None))
        if pool is None or victim is None:
            self._overdrawn_since_s = math.inf
            return
        self._overdrawn_since_s = min(self._overdrawn_since_s, now_s)
        is_critical, kill = any(each.is_critical for each in pools), self._kill
        if not is_critical and (now_s < self._reclaims[victim.vm_id][0] + SETTLE_S or self._awaits_return(pool, now_s)):
            return
        if kill is not None and now_s < kill.at_s + (SETTLE_S / 2 if is_critical else SETTLE_S):
            return
        is_same = kill is not None and kill.vm_id == victim.vm_id and kill.at_s >= self._reclaims[victim.vm_id][0]
        count = kill.fruitless_count if kill is not None and is_same else 0
        grown_mib = victim.used_mib - kill.used_mib if kill is not None and count else 0
        # If the victim grew as much again, the host would not outlast another fruitless kill.
        is_last_chance = any(grown_mib > each.available_mib for each in pools if each.is_critical)
        self._kill = _Kill(now_s, victim.vm_id, victim.used_mib, count + 1)
        yield Action(
            Remedy.KILL_VM if count >= FRUITLESS_KILL_COUNT_MAX or is_last_chance else Remedy.KILL_PROCESS, victim, pool
        )
