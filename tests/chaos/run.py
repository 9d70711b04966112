"""One chaos run: create a cluster, start VMs, inject the scheduled faults under load, and check that it recovers.

Nothing is timed before or after the faults: the run waits for conditions, with timeouts that suit a busy machine.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from formation.cli.demo.local_network import local_network
from formation.core.errors import FormationError
from formation.core.event import ClaimMade
from formation.core.manifest import Draft
from formation.core.spec import FAILOVER_S_MIN
from tests.chaos.check import equal_at_rest
from tests.chaos.faults import FAULTS, Planned, choose_victim, crash, plan
from tests.chaos.history import Disks, Failure, Fault, Record, Recorder
from tests.chaos.lab import Lab, Machine
from tests.chaos.node import LIE_COUNT
from tests.chaos.users import Desk, LeaseUser, NameUser, PointWatcher, VmUser
from tests.chaos.witness import Witness, synced_boots
from tests.e2e.conftest import Commands

HISTORY_FILE = "history.jsonl"
GUEST = Path(__file__).with_name("guest")
# A lease, a restart backoff and an emulated boot take a minute on a busy machine.
PATIENCE_S = 240.0
_POLL_S = 0.5


class Run:
    """One chaos run. `folder` holds the nodes' data, and `out` receives the history and logs."""

    def __init__(self, *, seed: int, voter_count: int, folder: Path, out: Path) -> None:
        self._seed = seed
        self._recorder = Recorder(out / HISTORY_FILE)
        self._lab = Lab(folder, voter_count=voter_count, logs=out, rng=self._rng("link"))
        self._desk = Desk(self._lab, self._recorder)
        self._witness = Witness(self._lab, self._recorder)
        self._points = PointWatcher(self._desk, self._rng("points"))
        self._has_failed = False
        self._rests: list[Record] = []

    def play(self, *, duration_s: float, vm_count: int, failover_s: int, kinds: Sequence[str], outage_s: float = 0.0) -> None:
        lab = self._lab
        calendar = plan(self._rng("plan"), duration_s=duration_s, liar_count=len(lab.liars), kinds=kinds)
        with repeating([lab.link.step, self._witness.step, self._points.step, self._supervise]):
            image = self._found()
            self._fail_over(VmUser(self._desk, self._witness, image, self._rng("first"), failover_s=FAILOVER_S_MIN))
            owners = [
                VmUser(self._desk, self._witness, image, self._rng(f"vm {index}"), failover_s=each_s)
                for index, each_s in enumerate([*[failover_s] * vm_count, 0])
            ]
            others = [
                kind(self._desk, at, self._rng(f"{kind.__name__} {at.name}")).step
                for kind in (NameUser, LeaseUser)
                for at in lab.correct
            ]
            for owner in owners:
                self._expect("a VM runs", owner.have_running)
            if outage_s:
                self._outage(owners[0], failover_s * 2 + 30)
                self._outage(owners[-1], outage_s)
            with repeating([*others, *(owner.step for owner in owners)]):
                self._harm(calendar)
            self._recover(owners)
        lab.network.stop()
        self._say(f"packets: {dict(lab.link.counts)}; lies: {sum(liar.dials[LIE_COUNT] for liar in lab.liars)}")

    def _found(self) -> dict[str, Any]:
        """Start all nodes, and build and return the guests' image."""
        # The lab cannot reach Debian's mirrors, so a node outside it fills the build cache first.
        settings = ('hypervisor = "none"', 'mesh = "off"', 'dns_host = "off"')
        with local_network(Draft("cache", (("cache", ("/ip4/127.0.0.1/tcp/0",)),)), node_settings=settings) as outside:
            Commands(outside)("image", "build", str(GUEST))
        for machine in self._lab.machines:
            machine.start()
        self._lab.network.wait_until_meshed(timeout_s=PATIENCE_S)
        Commands(self._lab.network)("image", "build", str(GUEST))
        return dict(self._lab.correct[0].node.client.get("/v1/images/beat"))

    def _fail_over(self, owner: VmUser) -> None:
        """Crash the machine of a VM that has a copy, so that even the shortest run has a failover to check."""
        self._expect("a VM runs", owner.have_running)
        # By then the guest has written to its ledger.
        vm_id, written_s = owner.vm_id(), self._recorder.now_s() + 2
        points = self._points.newest
        self._expect("its ledger is copied", lambda: vm_id in points and points[vm_id].taken_s > written_s)
        machine, begin_s = owner.holder(), self._recorder.now_s()
        fault = crash(self._lab, machine, self._rng("crash"))
        how = next(fault)
        self._expect("it fails over", lambda: owner.have_running() and owner.holder() is not machine)
        next(fault, None)
        self._recorder.note(Fault(begin_s=begin_s, end_s=self._recorder.now_s(), kind="crash", node=machine.name, how=how))
        self._expect("it is deleted", owner.have_none)

    def _outage(self, owner: VmUser, duration_s: float) -> None:
        """Keep a VM's node down for longer than any scheduled fault lasts."""
        machine, begin_s = owner.holder(), self._recorder.now_s()
        self._say(f"{machine.name}: kill for {duration_s:.0f} s")
        machine.kill()
        time.sleep(duration_s)
        machine.start()
        self._recorder.note(Fault(begin_s=begin_s, end_s=self._recorder.now_s(), kind="kill", node=machine.name))
        self._expect("a VM runs", owner.have_running)

    def _harm(self, calendar: Sequence[Planned]) -> None:
        moments = [(at_s, each) for each in calendar for at_s in (each.begin_s, each.end_s)]
        going: dict[Planned, tuple[Machine, Iterator[str], float, str]] = {}
        zero_s = self._recorder.now_s()
        for at_s, each in sorted(moments, key=lambda moment: moment[0]):
            time.sleep(max(0.0, zero_s + at_s - self._recorder.now_s()))
            if each in going:
                machine, fault, begin_s, how = going.pop(each)
                next(fault, None)
                end_s = self._recorder.now_s()
                self._recorder.note(Fault(begin_s=begin_s, end_s=end_s, kind=each.kind, node=machine.name, how=how))
            else:
                rng, harmed = self._rng(str(each)), [machine for machine, *_ in going.values()]
                unharmed = [machine for machine in self._lab.correct if machine not in harmed]
                machine = choose_victim(unharmed, rng) if each.liar_index is None else self._lab.liars[each.liar_index]
                fault = FAULTS[each.kind](self._lab, machine, rng)
                going[each] = machine, fault, self._recorder.now_s(), (how := next(fault))
                self._say(f"{machine.name}: {each.kind} for {each.end_s - each.begin_s:.0f} s {how}")

    def _recover(self, owners: Sequence[VmUser]) -> None:
        # The correct nodes form a quorum, and must recover without data that only the Byzantine nodes have.
        for liar in self._lab.liars:
            liar.kill()
        for machine in self._lab.correct:
            self._expect(f"{machine.name} has a claim ordered", partial(self._claim, machine))
        for owner in owners:
            self._expect("a VM runs", owner.have_running)
        self._expect("a VM moves", owners[0].have_moved)
        self._expect("its guest keeps running", owners[0].have_running)
        self._recorder.note(Disks(at_s=self._recorder.now_s(), boots=synced_boots(self._lab)))
        self._expect("it is deleted", owners[0].have_none)
        self._expect("all agree", self._agree)
        for rest in self._rests:
            self._recorder.note(rest)

    def _claim(self, at: Machine) -> bool:
        """Claim a new name. A lane is ordered in sequence, so afterwards none of the node's earlier writes is pending."""
        key = f"name/end-{at.name}-{len(self._desk.accounts)}"
        return self._desk.send(at, "claim", self._desk.sign(self._desk.new_account(), ClaimMade(ttl_ms=0), key))

    def _agree(self) -> bool:
        self._rests = [self._desk.rest_of(machine) for machine in self._lab.correct]
        return not any(equal_at_rest(self._rests))

    def _expect(self, what: str, attempt: Callable[[], bool]) -> None:
        # After a failure, each later step is tried only once, to complete the history.
        deadline_s = self._recorder.now_s() + (0 if self._has_failed else PATIENCE_S)
        while True:
            with contextlib.suppress(FormationError):
                if attempt():
                    self._say(what)
                    return
            if self._recorder.now_s() > deadline_s:
                break
            time.sleep(_POLL_S)
        self._has_failed = True
        self._recorder.note(Failure(at_s=self._recorder.now_s(), what=f"timed out waiting until {what}"))

    def _supervise(self) -> None:
        time.sleep(_POLL_S)
        for machine in self._lab.machines:
            machine.supervise(self._recorder)

    def _rng(self, purpose: str) -> Random:
        return Random(f"{self._seed} {purpose}")

    def _say(self, text: str) -> None:
        """Print with the time of day, as in the node logs, and with the history's time."""
        print(f"{time.strftime('%T', time.gmtime())} {self._recorder.now_s():7.1f}  {text}", flush=True)


@contextlib.contextmanager
def repeating(steps: Sequence[Callable[[], None]]) -> Iterator[None]:
    """Repeat each step in its own thread during the block. A step's exception is raised on exit."""
    is_over = threading.Event()

    def repeat(step: Callable[[], None]) -> None:
        while not is_over.is_set():
            step()

    with ThreadPoolExecutor(len(steps)) as threads:
        futures = [threads.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            is_over.set()
    for future in futures:
        future.result()
