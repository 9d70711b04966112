"""The faults, and the schedule that a seed generates from them.

A fault is a generator: it injects the fault, yields a description, and repairs the fault when resumed. Faults overlap with each
other and with Byzantine attacks, so often more than f voters are faulty. Requests may then go unanswered, but every response
must still be correct.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import permutations, product
from random import Random
from typing import TypeVar

from formation.core.clock import NS_PER_S
from formation.core.errors import FormationError
from tests.chaos.attacks import ATTACKS, DENIABLE, PROVABLE, Attack
from tests.chaos.lab import DISK_SIZE_BYTES, Lab, Machine
from tests.chaos.link import Harm
from tests.chaos.node import ATTACK, CLOCK_SHIFT_NS
from tests.chaos.witness import hypervisors

# Time between the starts of two faults, if the run is long enough. The longest faults outlast a VM's lease.
INTERVAL_S = 16.0
LENGTH_FACTORS = (0.2, 0.4, 0.7, 1.9)
# Kept small, because the ledger dates points by their runners' clocks.
CLOCK_AHEAD_S = (1, 5, 20)
CLOCK_BACK_S = (2, 60, 600, 86_400)
GUEST_WEIGHT = 4
T = TypeVar("T")


def kill(_lab: Lab, victim: Machine, _: Random) -> Iterator[str]:
    victim.kill()
    yield ""
    victim.start()


def crash(_lab: Lab, victim: Machine, _: Random) -> Iterator[str]:
    victim.kill()
    guests = hypervisors(victim)
    for guest in guests:
        with contextlib.suppress(ProcessLookupError):
            os.kill(guest.pid, signal.SIGKILL)
    yield f"with {len(guests)} guests"
    victim.start()


def pause(_lab: Lab, victim: Machine, _: Random) -> Iterator[str]:
    victim.signal(signal.SIGSTOP)
    yield ""
    victim.signal(signal.SIGCONT)


def partition(lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    """Byzantine nodes may stay connected to both sides, which is their best chance to do harm."""
    others = [machine for machine in rng.choice((lab.machines, lab.correct)) if machine is not victim]
    side = [victim, *rng.sample(others, rng.randrange((len(others) + 1) // 2))]
    rest = [machine for machine in others if machine not in side]
    with lab.link.harmed(Harm(ways=_ways([*product(side, rest), *product(rest, side)]), loss_share=1)):
        yield f"{_names(side)} | {_names(rest)}"


def one_way(lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    others = [machine for machine in lab.machines if machine is not victim]
    sources, targets = rng.sample([[victim], rng.sample(others, rng.randint(1, len(others)))], 2)
    with lab.link.harmed(Harm(ways=_ways(product(sources, targets)), loss_share=1)):
        yield f"nothing from {_names(sources)} to {_names(targets)}"


def loss(lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    share = rng.choice((0.05, 0.2, 0.5))
    with lab.link.harmed(Harm(ways=_ways_of(lab, victim), loss_share=share)):
        yield f"{share:.0%}"


def delay(lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    delay_s = rng.choice((0.05, 0.3, 1.5))
    with lab.link.harmed(Harm(ways=_ways_of(lab, victim), delay_s=delay_s)):
        yield f"{delay_s} s"


def disk_full(_lab: Lab, victim: Machine, _: Random) -> Iterator[str]:
    # Retry, because the node may write between measuring and resizing.
    is_full = any(victim.resize_disk(shutil.disk_usage(victim.node.folder).used) for _ in range(100))
    assert is_full
    # The journal is preallocated, but a checkpoint needs new space.
    with contextlib.suppress(FormationError):
        victim.node.client.post_json("/v1/state/checkpoint", {}, timeout_s=0.5)
    yield ""
    has_room = victim.resize_disk(DISK_SIZE_BYTES)
    assert has_room


def clock_ahead(_lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    return _shift_clock(victim, rng.choice(CLOCK_AHEAD_S))


def clock_back(_lab: Lab, victim: Machine, rng: Random) -> Iterator[str]:
    return _shift_clock(victim, -rng.choice(CLOCK_BACK_S))


def _shift_clock(victim: Machine, shift_s: int) -> Iterator[str]:
    victim.dials[CLOCK_SHIFT_NS] = shift_s * NS_PER_S
    yield f"{shift_s:+} s"
    victim.dials[CLOCK_SHIFT_NS] = 0


def _lie(attack: Attack, _lab: Lab, liar: Machine, _: Random) -> Iterator[str]:
    liar.dials[ATTACK] = ATTACKS.index(attack)
    yield ""
    liar.dials[ATTACK] = 0


_ACCIDENTS = (kill, crash, pause, partition, one_way, loss, delay, disk_full, clock_ahead, clock_back)
FAULTS: dict[str, Callable[[Lab, Machine, Random], Iterator[str]]] = {
    **{fault.__name__: fault for fault in _ACCIDENTS},
    **{attack.__name__: partial(_lie, attack) for attack in (*DENIABLE, *PROVABLE)},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Planned:
    """One entry of the schedule."""

    kind: str
    liar_index: int | None
    """None if the fault hits a correct machine; see `choose_victim`."""
    begin_s: float
    end_s: float


def plan(rng: Random, *, duration_s: float, liar_count: int, kinds: Sequence[str]) -> list[Planned]:
    """Schedule every kind at least once, however short the run, with at most two accidents at a time."""
    accidents, deniable, provable = (
        [each.__name__ for each in group if each.__name__ in kinds] for group in (_ACCIDENTS, DENIABLE, PROVABLE)
    )
    count = int(duration_s / INTERVAL_S)
    calendar: list[Planned] = []
    for kind, begin_s, slot_s in _spread(_deal(rng, accidents, count), duration_s):
        # Two wrong clocks and a Byzantine voter would form a quorum on the time, which leases are not designed to survive.
        factor = rng.choice(LENGTH_FACTORS[:-1] if kind == "clock_ahead" else LENGTH_FACTORS)
        calendar.append(Planned(kind=kind, liar_index=None, begin_s=begin_s, end_s=begin_s + slot_s * factor))
    for index in range(liar_count):
        lies = _deal(rng, deniable, count // 2) + provable + _deal(rng, deniable + provable, count)[: count // 4]
        for kind, begin_s, slot_s in _spread(lies, duration_s):
            calendar.append(Planned(kind=kind, liar_index=index, begin_s=begin_s, end_s=begin_s + slot_s * 0.7))
    return calendar


def choose_victim(unharmed: Sequence[Machine], rng: Random) -> Machine:
    """Prefer machines with guests. VMs move away from faulty machines, so a uniform choice would rarely hit one."""
    return rng.choices(unharmed, [1 + GUEST_WEIGHT * len(hypervisors(machine)) for machine in unharmed])[0]


def _deal(rng: Random, deck: Sequence[T], count: int) -> list[T]:
    """Draw `count` items from repeatedly shuffled decks, but at least one whole deck."""
    return [card for _ in range(count + 1) for card in rng.sample(deck, len(deck))][: max(count, len(deck))]


def _spread(kinds: Sequence[str], duration_s: float) -> Iterator[tuple[str, float, float]]:
    return ((kind, index * duration_s / len(kinds), duration_s / len(kinds)) for index, kind in enumerate(kinds))


def _ways(pairs: Iterable[tuple[Machine, Machine]]) -> frozenset[tuple[str, str]]:
    return frozenset((source.host.address, target.host.address) for source, target in pairs)


def _ways_of(lab: Lab, victim: Machine) -> frozenset[tuple[str, str]]:
    return _ways(pair for pair in permutations(lab.machines, 2) if victim in pair)


def _names(machines: Iterable[Machine]) -> str:
    return ",".join(machine.name for machine in machines)
