"""Fifty random legal operations on eight VMs converge, while three nodes are killed, partitioned and restarted.

A seed decides everything. `what_is_wrong` is the checker, and the last test shows that it detects a faulty hypervisor.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import FormationError
from formation.core.event import VmChange, VmResized, VolumeAdded, VolumeGrown, VolumeRemoved
from formation.core.ids import NodeId
from formation.core.spec import Desired, Resources, VmPhase, VmRecord, VolumeSpec
from formation.state.machine.specs.vm_changes import changed_spec
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.hardware import ROOT_DISK, Size
from formation.vmm.machine.verbs import LEGAL, Verb
from tests.runner.tiers import sweep
from tests.unit.vmm.cluster import NODES, Cluster, Wire, open_cluster
from tests.unit.vmm.fakes import FakeClock, FakeView, Rig, make_rig, record

VM_COUNT = 8
VERB_COUNT = 50
AFTER_S = 20
# Longer than any step, including a lost lease and retry backoff.
QUIET_S = 180.0
# Time for a killed node's tasks to end. A real process would be gone at once.
AWAY_S = 3.0
CAPACITY = Resources(vcpus=256, memory_mib=1 << 20, disk_gib=1 << 20)


class Owner:
    """Makes random legal requests and logs them."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.count = 0
        self.said: list[str] = []

    def act(self, view: FakeView) -> str:
        """Apply one operation to one VM, and return its id."""
        if len(view.vm_records) < VM_COUNT:
            self.count += 1
            vm_id = "vm-" + "abcdefghijklmnopqrstuvwxyz234567"[self.count % 32] * 15 + "ab"[self.count // 32 % 2]
            view.vm_records[vm_id] = record(vm_id, name=f"v{self.count}", failover_s=AFTER_S)
            return self._say("create", vm_id)
        vm = self.rng.choice(sorted(view.vm_records.values(), key=lambda each: each.vm_id))
        if self.rng.random() < 0.4:
            return self._change(view, vm)
        verbs = [verb for verb in (*_DESIRED_BY_VERB, Verb.DELETE) if vm.status.phase in LEGAL[verb]]
        if vm.status.generation < vm.spec.generation and Verb.PAUSE in verbs:
            verbs.remove(Verb.PAUSE)
        # Delete less often, so that VMs live long enough for the other operations.
        verb = self.rng.choices(verbs, [1 if verb is Verb.DELETE else 3 for verb in verbs])[0]
        if verb is Verb.DELETE:
            del view.vm_records[vm.vm_id]
            view.deleted.add(vm.vm_id)
            return self._say("delete", vm.vm_id)
        generation = vm.spec.generation + 1
        boot_generation = generation if verb is Verb.RESTART else vm.spec.boot_generation
        changes = {"desired": _DESIRED_BY_VERB[verb], "generation": generation, "boot_generation": boot_generation}
        view.vm_records[vm.vm_id] = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, **changes))
        return self._say(verb, vm.vm_id)

    def _change(self, view: FakeView, vm: VmRecord) -> str:
        name = self.rng.choice(("a", "b"))
        size_gib = self.rng.randrange(1, 9)
        if any(volume.name == name for volume in vm.spec.volumes):
            kinds: tuple[VmChange, ...] = (VolumeGrown(name=name, size_gib=size_gib), VolumeRemoved(name=name))
        else:
            kinds = (VolumeAdded(volume=VolumeSpec(name=name, size_gib=size_gib, path=f"/{name}")),)
        resized = VmResized(vcpus=self.rng.randrange(1, 5), memory_mib=self.rng.randrange(128, 1024), disk_gib=size_gib)
        event = self.rng.choice((*kinds, resized))
        try:
            spec = changed_spec(vm.spec, event)
        except FormationError:
            # The change is illegal now, so the final order would void it.
            return vm.vm_id
        view.vm_records[vm.vm_id] = msgspec.structs.replace(vm, spec=spec)
        return self._say(event.verb, vm.vm_id)

    async def upset(self, on: LargeCluster) -> None:
        """Migrate a VM or disrupt a node. If a node is already lost, bring it back instead."""
        if on.lost:
            self._say("everybody is back", ", ".join(on.lost))
            await trio.sleep(AWAY_S)
            await on.heal()
            return
        name = self.rng.choice(NODES)
        match self.rng.choice(("move", "kill", "cut", "power")):
            case "move":
                to = self.rng.choice([node for node in NODES if node != name])
                for vm_id in sorted(on.worlds[name].processes)[:1]:
                    on.start_migration(name, to, self._say(f"move to {to}", vm_id))
            case "cut":
                self._say("cut off", name)
                on.cut(name)
            case how:
                self._say(how, name)
                on.kill(name)
                await trio.sleep(AWAY_S)
                for process in list(on.worlds[name].processes.values()) if how == "power" else ():
                    process.crash("the machine lost its power")

    def _say(self, verb: str, vm_id: str) -> str:
        self.said.append(f"{trio.current_time():.2f} {verb} {vm_id}")
        return vm_id


_DESIRED_BY_VERB = {
    Verb.START: Desired.RUNNING,
    Verb.RESTART: Desired.RUNNING,
    Verb.STOP: Desired.STOPPED,
    Verb.PAUSE: Desired.PAUSED,
}


@dataclass(eq=False)
class LargeCluster(Cluster):
    """Nodes with enough capacity for all VMs."""

    kind: type[FakeHypervisor] = field(default=FakeHypervisor)

    def make_rig(self, name: str, sees: Callable[[NodeId], bool], wire: Wire) -> Rig:
        hypervisor = self.kind(clock=FakeClock(), world=self.worlds[name])
        return make_rig(
            self.folder / name, hypervisor, node_id=name, view=self.view, live=sees, streams=wire, capacity=CAPACITY
        )


async def play(folder: Path, seed: int, kind: type[FakeHypervisor] = FakeHypervisor) -> tuple[list[str], list[str]]:
    """Run all operations and let the cluster settle. Return the differences and the log."""
    owner, on = Owner(seed), LargeCluster(folder, kind=kind)
    async with open_cluster(on):
        for _ in range(VERB_COUNT + VM_COUNT):
            on.look(owner.act(on.view))
            await trio.sleep(owner.rng.choice((0, 0, 0.01, 1, 10)))
            if owner.rng.random() < 0.2:
                await owner.upset(on)
        await trio.sleep(AWAY_S)
        await on.heal()
        await trio.sleep(QUIET_S)
        return what_is_wrong(on), owner.said


def what_is_wrong(on: LargeCluster) -> list[str]:
    """Return each difference between the desired and the actual state."""
    wrong = []
    for name, rig in on.rigs.items():
        here = {*rig.hypervisor.inventory(), *(lease.vm_id for lease in rig.net.leases()), *rig.service.context.ledger.vm_ids()}
        for vm_id in sorted(here):
            vm = on.view.vm_records.get(vm_id)
            if vm is None or vm.placement is None or vm.placement.node_id != name:
                wrong.append(f"{vm_id}: {name} has its {', '.join(on.left_on(name, vm_id))}")
    for vm_id, vm in on.view.vm_records.items():
        wrong += [f"{vm.spec.desired} {vm_id}: {text}" for text in _differences(on, vm)]
    return wrong


def _differences(on: LargeCluster, vm: VmRecord) -> list[str]:
    spec, status = vm.spec, vm.status
    phase = {Desired.RUNNING: VmPhase.RUNNING, Desired.PAUSED: VmPhase.PAUSED, Desired.STOPPED: VmPhase.STOPPED}[spec.desired]
    if vm.placement is None:
        return [] if spec.desired is Desired.STOPPED else ["it has no placement"]
    if (
        spec.desired is Desired.PAUSED
        and status.reason.startswith("the paused VM lost its memory: ")
        and "lost its memory" in status.reason
    ):
        # Only the lost process could have stayed paused.
        phase = VmPhase.STOPPED
    world = on.worlds[vm.placement.node_id]
    process = world.processes.get(vm.vm_id)
    found = [] if status.phase is phase else [f"its phase is {status.phase} ({status.reason})"]
    if status.generation != spec.generation:
        found.append(f"generation {status.generation} was reported, not {spec.generation}")
    if not status.since_ms:
        found.append("its status has no timestamp")
    if (process is not None) != (phase in (VmPhase.RUNNING, VmPhase.PAUSED)):
        found.append("it runs" if process else "it does not run")
    if process is not None and process.generation < spec.boot_generation:
        found.append("it was not restarted")
    if process is not None and process.is_paused != (phase is VmPhase.PAUSED):
        found.append("it is paused" if process.is_paused else "it is not paused")
    if process is None or process.is_paused:
        return found
    disks = {ROOT_DISK: spec.disk_gib, **{volume.name: volume.size_gib for volume in spec.volumes}}
    if world.disks[vm.vm_id] != disks or set(process.plugged) != set(disks) - {ROOT_DISK}:
        found.append(f"it has disks {world.disks[vm.vm_id]}, not {disks}; {process.plugged} plugged in")
    if process.size != Size(vcpus=spec.vcpus, memory_mib=spec.memory_mib):
        found.append(f"it has {process.size}")
    if status.revision != spec.revision:
        found.append(f"revision {status.revision} was reported, not {spec.revision}")
    return found


@pytest.mark.parametrize("seed", sweep(range(20), full=range(2)))
@pytest.mark.slow
async def test_random_operations_converge_and_leak_nothing(
    seed: int, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    wrong, said = await play(tmp_path, seed)
    assert not wrong, "\n".join((*wrong, *said))


class _Forgetful(FakeHypervisor):
    """Leaves volumes behind."""

    async def drop_volume(self, vm_id: str, name: str) -> None:
        await trio.lowlevel.checkpoint()


class _Untidy(FakeHypervisor):
    """Leaves logs behind."""

    async def remove_vm(self, vm_id: str) -> None:
        log = self.world.logs.get(vm_id)
        await super().remove_vm(vm_id)
        if log is not None:
            self.world.logs[vm_id] = log


@pytest.mark.parametrize("broken", sweep([_Untidy, _Forgetful]))
@pytest.mark.slow
async def test_checker_detects_leftovers_of_a_faulty_hypervisor(
    broken: type[FakeHypervisor], tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    for seed in range(1, 8):
        wrong, _ = await play(tmp_path / str(seed), seed, broken)
        if wrong:
            break
    assert wrong
