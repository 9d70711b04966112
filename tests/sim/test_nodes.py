"""Whole nodes with an app, its user and faults. See README.md."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.runner.tiers import sweep
from tests.sim.nodes.first_machine import COMMAND
from tests.sim.nodes.hypervisor import ON_HOST
from tests.sim.nodes.mutations import MUTATIONS
from tests.sim.nodes.plan import FIRST_APP_VM_SEED, FIRST_EARLY_START_SEED, FIRST_ON_HOST_SEED, FIRST_RECOVERY_SEED, draw_plan
from tests.sim.nodes.run import run

pytestmark = pytest.mark.slow

REGRESSIONS = {
    "a service crashes for longer than its health check allows": 980,
    "the first write to a copied directory comes during an update": 702,
    "a full disk pauses a guest that has a health check": 1881,
    "the disk is full at the first boot after a restore": 504,
    "a full disk keeps a new status from being certified": 2546,
    "a service hangs during a live migration": 4785,
    "a hung service is idle for long enough to sleep": 1062,
    "a broken update follows a first release that timed out": 21212,
    "the clock is set back just after another machine has died": 23442,
    "a status changes while a clock is wrong": 1133,
    "the clock is set back between the stop and the start of an update": 5710025,
    "the app is taken down after an interrupted restore": 5710548,
    "the only voter's disk is full, and the runner's record has an old version": 5710703,
    "a VM with a runaway tmpfs is slow to end": 5710725,
    "a member that advertises an old version needs to hear of a full disk": 5710973,
    "a starved node times health checks out": 15800056,
    "a job is due while a full disk has paused its app VM": 15800347,
    "a link flaps after each side has reported the loss of the other": 15800793,
    "an error in another task restarts the transfer of an incomplete disk": 20061007,
    "a repeated recovery replaces a volume of its first attempt": 30001041,
    "the outage has ended a VM of the survivor, which is about to restart": 30001075,
    "a service of the survivor is still booting at the end of a recovery": 7200027,
    "a second up follows a release that waits for a lost machine": 8840040,
    "a stopped service fails over with its app VM": 19_000_000,
    "an app VM moves while a full disk holds up the restore of a volume": 19_000_034,
    "a point's only holder is destroyed during the restore of a volume": 29_000_145,
    "a VM without automatic copies fails over to the holder of an older point": 49_000_149,
    "an app fails over after down and up, before its new VM has a point": 29_000_345,
}
# Three nodes, with a failover and an update.
REPLAYED_SEED = 1323
SCHEDULE_COUNT_MAX = 8


def variants(seed):
    """Return a seed's plan with several schedules, because any change of the product may change where VMs are placed."""
    return [replace(draw_plan(seed), seed=seed + offset) for offset in range(SCHEDULE_COUNT_MAX)]


def check_seed(seed):
    result = run(draw_plan(seed))
    if result.check:
        pytest.fail(result.describe(), pytrace=False)
    return result


@pytest.mark.parametrize("seed", sweep(range(100), full=(0, 1, 4, 6, 77)))
def test_the_checks_hold(seed):
    check_seed(seed)


@pytest.mark.parametrize("offset", sweep(range(50), full=(0, 6)))
def test_the_checks_hold_with_an_app_vm(offset):
    check_seed(FIRST_APP_VM_SEED + offset)


@pytest.mark.parametrize("offset", sweep(range(10), full=(2,)))
def test_the_checks_hold_with_an_early_start(offset):
    check_seed(FIRST_EARLY_START_SEED + offset)


@pytest.mark.parametrize("offset", sweep(range(30), full=(11,)))
def test_the_checks_hold_with_a_recovery(offset):
    result = check_seed(FIRST_RECOVERY_SEED + offset)
    assert any(COMMAND in text for _, _, text in result.lines)


@pytest.mark.parametrize("offset", sweep(range(30), full=(1,)))
def test_the_checks_hold_on_the_host(offset):
    result = check_seed(FIRST_ON_HOST_SEED + offset)
    assert offset != 1 or any(ON_HOST in text for _, _, text in result.lines)


@pytest.mark.parametrize("name", sweep(REGRESSIONS))
def test_the_checks_hold_when(name):
    check_seed(REGRESSIONS[name])


@pytest.mark.parametrize("name", sweep(MUTATIONS, full=("no-retention", "no-restore", "leases-never-end")))
@pytest.mark.timeout(600)
def test_a_check_notices_the_mutation(name):
    mutation = MUTATIONS[name]
    plans = variants(mutation.seed)
    assert mutation.check in (run(plan, mutation.apply).check for plan in plans), (
        f"find another seed with --mutation {name} --seeds 500"
    )


@pytest.mark.deep("seeds")
@pytest.mark.timeout(600)
def test_a_job_keeps_its_secrets_if_the_deploying_machine_is_destroyed():
    assert not any("no reachable node has the VM's secrets" in run(plan).describe(has_logs=True) for plan in variants(24707))


@pytest.mark.deep("seeds")
def test_a_sweep_on_two_cores_names_the_seed_that_failed():
    seed = MUTATIONS["no-retention"].seed
    options = (f"--first-seed={seed}", "--seeds=2", "--jobs=2", "--mutation=no-retention", "--keep-going")
    command = (sys.executable, "-m", "tests.sim.nodes", *options)
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.startswith(f"seed {seed}: writes: ")) == (1, True)
    assert "\n2 seeds, " in done.stdout


def test_another_process_repeats_the_trace():
    def replay():
        command = (sys.executable, "-m", "tests.sim.nodes", "--seed", str(REPLAYED_SEED))
        output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False).stdout
        return output.rpartition("\n1 seeds, 0 failed")[0]

    assert replay() == (replay() if sys.flags.hash_randomization else check_seed(REPLAYED_SEED).describe()) != ""
