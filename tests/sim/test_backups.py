"""Every backup that was reported as good restores to a state that the app had, or is reported as damaged. See README.md."""

import pytest

from formation.vmm.disks.mirrors.messages import Kind
from formation.vmm.disks.mirrors.session import MirrorSession
from tests.runner.tiers import sweep
from tests.sim.backups import folders
from tests.sim.backups.folder_owner import FolderOwner
from tests.sim.backups.mutations import FOLDER_MUTATIONS, MUTATIONS
from tests.sim.backups.run import FIRST_FOLDER_SEED, play, run
from tests.sim.nodes.plan import FIRST_APP_VM_SEED

pytestmark = pytest.mark.slow
SCHEDULE_COUNT_MAX = 12
SEEDS = [first + number for first in (0, FIRST_APP_VM_SEED, FIRST_FOLDER_SEED) for number in range(30)]
# The machine is lost while its newest backup is damaged.
SEEDS.append(30_100_112)


@pytest.mark.parametrize("seed", sweep(SEEDS, full=(1, FIRST_APP_VM_SEED, FIRST_FOLDER_SEED)))
def test_the_checks_hold(seed):
    result = run(seed)
    if result.check:
        pytest.fail(result.describe(module="tests.sim.backups"), pytrace=False)


@pytest.mark.deep("seeds")
@pytest.mark.xfail(strict=True, reason="each folder has its own last pass, and programs of the host are not paused")
def test_a_copy_has_two_folders_of_one_moment_while_the_host_edits_both(monkeypatch):
    async def story(owner):
        async def edit_after_first_pass(session, folder, command, *arguments, run=MirrorSession.run):
            outcome = await run(session, folder, command, *arguments)
            if command is Kind.FINISH and folder == next(iter(session.workers)) and owner.history.is_writing:
                for each in session.workers:
                    owner.folders.change(each.offer.path, "owner")
            return outcome

        monkeypatch.setattr(MirrorSession, "run", edit_after_first_pass)
        await owner.play(["await_copy"] * 3)

    monkeypatch.setattr(folders, "LAYOUTS", folders.LAYOUTS[1:2])
    assert play(story, seed=FIRST_FOLDER_SEED, node_count=2, owner_type=FolderOwner).check != "copy"


@pytest.mark.parametrize("name", sweep(MUTATIONS, full=("no_barrier",)))
def test_a_check_notices_the_mutation(name):
    check, actions, apply = MUTATIONS[name]
    assert check in (run(seed, apply, actions).check for seed in range(SCHEDULE_COUNT_MAX))


@pytest.mark.parametrize("name", sweep(FOLDER_MUTATIONS, full=("nothing_kept",)))
def test_a_check_notices_the_mutation_of_mirrors(name):
    check, actions, apply = FOLDER_MUTATIONS[name]
    seeds = range(FIRST_FOLDER_SEED, FIRST_FOLDER_SEED + SCHEDULE_COUNT_MAX)
    assert check in (run(seed, apply, actions).check for seed in seeds)
