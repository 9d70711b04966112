"""From the start of a member that was killed until its own copy has all that it missed, beside etcd."""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial

from bench.limits import bare_python, keep_s
from bench.macro.state_network import START_TIMEOUT_S, Network, cpu_s, loadgen, make_network, start_load, wait_until
from bench.results import LIMIT, OURS
from bench.sheet import CannotMeasureError, Sheet

CLIENT_COUNT = 256
KEY_COUNT = 16_000
VALUE_SIZE_BYTES = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    rounds: int
    member_count: int
    missed_counts: tuple[int, ...]


def record(plan: Plan, sheet: Sheet) -> None:
    """Run a plan."""
    loadgen()
    for system in sheet.turns(plan.rounds, (OURS, "etcd")):
        with sheet.attempt(system), make_network(system, plan.member_count, key_count=KEY_COUNT) as network:
            for count in plan.missed_counts:
                took_s, used_s = _restart(network, count)
                sheet.add("start until level", took_s, "s", system=system, at=count)
                sheet.add("its CPU until then", used_s, "s", system=system, at=count)
                if system == OURS:
                    least_s = bare_python()[0] + keep_s(count * VALUE_SIZE_BYTES)
                    sheet.add("start until level", least_s, "s", system=f"{LIMIT}bare Python, disk", at=count)


def _restart(network: Network, missed_count: int) -> tuple[float, float]:
    """(seconds, seconds of its CPU)."""
    leader = network.next_victim()
    victim = next(target for target in network.targets() if target != leader)
    network.kill(victim)
    if missed_count:
        _write(network, missed_count)
    # Each voter of ours has a log of its own, so each gets a last word.
    keys = [network.mark(target) for target in network.targets()]
    began_s = time.monotonic()
    network.revive()
    for key in keys:
        wait_until(partial(network.has_mark, victim, key=key), f"a member of {network.name} is level")
    return time.monotonic() - began_s, cpu_s(network.pids()[network.targets().index(victim)])


def _write(network: Network, count: int) -> None:
    flags = [f"-keys={KEY_COUNT}", f"-count={count}", f"-value-size={VALUE_SIZE_BYTES}"]
    load = start_load(
        network, targets=network.targets(), client_count=CLIENT_COUNT, warm_up_s=0, duration_s=START_TIMEOUT_S, further=flags
    ).result()
    if load.count != count or load.wrong_count:
        raise CannotMeasureError(f"{load.count} of {count} were written; {load.complaint()}")
