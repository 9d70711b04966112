"""A LAN in virtual time, on which real elections compete for a home address. Kernels, packets and reports are models."""

import math
import random
from dataclasses import dataclass, field, replace

from formation.net.home_address import election
from formation.net.home_address.candidate import STALL_S
from formation.net.home_address.election import Action, Election, Heard, Rank, Report, Round

TICK_S = 0.1
FAULTS = ("power cut", "kill", "restart", "freeze", "partition", "router outage", "drain", "blackout")
EPISODE_COUNT = 6
RESTART_S_MAX = 25
TAKEOVER_S_MAX = 20
SETTLE_S, STEADY_S = 150, 90


class ViolationError(AssertionError):
    """The message starts with the name of the check."""


@dataclass
class Machine:
    mac: str
    rank: Rank
    is_on: bool = True
    is_frozen: bool = False
    is_linked: bool = True
    lease_end_s: float = -math.inf
    process: Election | None = None
    action: Action = Action.WATCH
    round_start_s: float = 0.0
    round_end_s: float = 0.0
    report_s: float = 0.0
    heard: Heard = field(default_factory=Heard)
    report: Report | None = None
    received: dict = field(default_factory=dict)


class Lan:
    def __init__(self, seed):
        self.rng, self.now_s, self.has_router = random.Random(seed), 0.0, True
        self.loss, self.allows_two, self.trace = self.rng.choice((0, 0, 0.02)), False, []
        numbers = self.rng.sample(range(256), self.rng.randint(1, 4))
        self.machines = [Machine(f"02:{each:02x}", Rank(local_port_count=self.rng.randrange(2))) for each in numbers]
        for machine in self.machines:
            self.start(machine)

    def holders(self):
        return [each for each in self.machines if each.lease_end_s > self.now_s]

    def require(self, condition, check):
        if not condition:
            raise ViolationError(f"{check}, at {self.now_s:.1f} s of {self.trace}")

    def run(self, duration_s):
        """Return the holders after each tick."""
        history = []
        for _ in range(round(duration_s / TICK_S)):
            self.now_s += TICK_S
            for machine in self.rng.sample(self.machines, len(self.machines)):
                if machine.process is not None and not machine.is_frozen:
                    self._tick(machine)
            history.append(tuple(each.mac for each in self.holders()))
            self.require(self.allows_two or len(history[-1]) <= 1, "one: two machines have the address")
        return history

    def start(self, machine):
        machine.is_on, machine.process, machine.report, machine.received = True, Election(), None, {}
        self._begin_round(machine, Action.WATCH)

    def cut_power(self, machine):
        machine.is_on, machine.process, machine.lease_end_s = False, None, -math.inf

    def _reached(self, sender):
        others = (each for each in self.machines if each is not sender and each.is_on)
        return [each for each in others if sender.is_linked and each.is_linked and self.rng.random() >= self.loss]

    def _tick(self, machine):
        if machine.report is not None and self.now_s >= machine.report_s:
            machine.report_s = self.now_s + election.ROUND_S
            for other in self._reached(machine):
                other.received[machine.mac] = (self.now_s, machine.report)
        if self.now_s < machine.round_end_s and not (machine.heard.leaver and machine.action is Action.WATCH):
            return
        reports = [report for at_s, report in machine.received.values() if at_s > self.now_s - election.REPORT_AGE_S_MAX]
        seen = Round(
            mac=machine.mac,
            rank=machine.rank,
            has_address=machine.lease_end_s > self.now_s,
            heard=machine.heard,
            reports=reports,
            hears_all_nodes=len(reports) == len(self.machines) - 1,
            was_stalled=self.now_s - machine.round_start_s > STALL_S,
        )
        action = machine.process.step(seen)
        if action is Action.ANNOUNCE:
            machine.lease_end_s = self.now_s + election.lease_s(machine.rank, reports)
            for other in self._reached(machine):
                other.heard = replace(other.heard, user=machine.mac)
        elif action in (Action.DROP, Action.HAND_OVER):
            machine.lease_end_s = -math.inf
        for other in self._reached(machine) if action is Action.HAND_OVER else ():
            other.heard = replace(other.heard, user="", probers=other.heard.probers - {machine.mac}, leaver=machine.mac)
        rank = None if machine.process.is_cut_off else machine.rank
        machine.report = Report(mac=machine.mac, rank=rank, is_holding=action in (Action.ANNOUNCE, Action.HOLD))
        self._begin_round(machine, action)

    def _begin_round(self, machine, action):
        duration_s = election.PROBE_S if action is Action.PROBE else election.ROUND_S
        machine.action, machine.round_start_s = action, self.now_s
        machine.round_end_s = self.now_s + duration_s * self.rng.uniform(1, 1.1)
        machine.heard = Heard(has_router=self.has_router and machine.is_linked and self.rng.random() >= self.loss)
        for other in self._reached(machine) if action is not Action.HOLD else ():
            if action in (Action.PROBE, Action.ANNOUNCE):
                other.heard = replace(other.heard, probers=other.heard.probers | {machine.mac})
            if other.lease_end_s > self.now_s:
                machine.heard = replace(machine.heard, user=other.mac)

    def inject(self, fault, machine):
        """Return the function that ends the fault."""
        self.trace.append((round(self.now_s), fault, machine.mac))
        if fault in ("power cut", "blackout"):
            victims = self.machines if fault == "blackout" else [machine]
            for each in victims:
                self.cut_power(each)
            return lambda: list(map(self.start, victims))
        if fault in ("kill", "restart"):
            machine.process = None
            return lambda: self.start(machine)
        target, name, value = {
            "freeze": (machine, "is_frozen", True),
            "partition": (machine, "is_linked", False),
            "router outage": (self, "has_router", False),
            "drain": (machine, "rank", drained(machine.rank)),
        }[fault]
        before = getattr(target, name)
        setattr(target, name, value)
        return lambda: setattr(target, name, before)


def drained(rank):
    return Rank(is_staying=False, local_port_count=rank.local_port_count)


def single_fault(lan):
    """One fault in a settled home."""
    (holder,), fault, victim = lan.holders(), lan.rng.choice(FAULTS), lan.rng.choice(lan.machines)
    end = lan.inject(fault, victim)
    history = lan.run(lan.rng.uniform(1, RESTART_S_MAX if fault == "restart" else 90))
    if fault != "blackout" and (victim is not holder or fault in ("restart", "router outage") or len(lan.machines) == 1):
        is_kept = set(history) == {(holder.mac,)}
        lan.require(is_kept or (victim is holder and fault == "power cut"), "keeps: the holder has lost the address")
    elif fault != "blackout":
        limit_s = TAKEOVER_S_MAX + (election.LEASE_S if fault in ("kill", "freeze") else 0)
        late = history[round(limit_s / TICK_S) :]
        lan.require(all(each and victim.mac not in each for each in late), "moves: no other machine has taken over")
    end()


def overlapping_faults(lan):
    """A holder that is both cut off and frozen cannot give the address up, so two may have it until all faults end."""
    lan.allows_two, ends = True, []
    for victim in lan.rng.choices(lan.machines, k=3):
        fault = lan.rng.choice(FAULTS)
        if fault not in [name for _, name, _ in lan.trace[len(lan.trace) - len(ends) :]]:
            ends.append(lan.inject(fault, victim))
            lan.run(lan.rng.uniform(0, 30))
    for end in lan.rng.sample(ends, len(ends)):
        end()
        lan.run(lan.rng.uniform(0, 10))
    lan.run(TAKEOVER_S_MAX)
    lan.allows_two = False


def settle(lan):
    lan.run(SETTLE_S)
    history = set(lan.run(STEADY_S))
    lan.require(len(history) == 1 and lan.holders(), "settles: the address has no steady holder")
    lan.require(lan.holders()[0].rank == max(each.rank for each in lan.machines), "settles: a better machine waits")


def run(seed):
    """Raise `ViolationError` if a check fails."""
    lan = Lan(seed)
    settle(lan)
    for _ in range(EPISODE_COUNT):
        (overlapping_faults if lan.rng.random() < 0.25 else single_fault)(lan)
        settle(lan)
