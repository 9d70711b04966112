"""Deploys an app, begins one change, and checks what the nodes make of it without a further command. See README.md."""

from collections import Counter

import trio

from formation.apps.backups import replacement
from formation.apps.engine import rollout
from formation.apps.updates import stages
from formation.client.copies.lookup import time_text
from formation.core.app import Outcome
from formation.core.model.workload.workflow import change_name
from formation.core.spec import definition_of
from tests.sim.nodes import run as nodes
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.nodes.user import TIMEOUT_S
from tests.sim.releases.case import DB_TAG
from tests.sim.releases.steps import Steps
from tests.sim.updates.registry import POLICY, Registry, history_of, workflow_of
from tests.unit.node.nodes import USER

# Shorter than the product's wait for a machine with data, but longer than any outage here.
RETURN_WAIT_S = 120
END_S_MAX = 1000
WHOLE_S_MAX = 120
TOTALS = Counter()


class Story:
    def __init__(self, world, user, patch, case):
        self._world, self._user, self._patch, self._case = world, user, patch, case
        self._steps = Steps(world, case, patch, lambda: user._terminal.interruption.plan(0, kills=True))
        self._at, self._versions = world.rng.randrange(case.node_count), {1: "1"}
        self._registry, self._saved_rows, self._later_rows = None, set(), set()

    async def play(self):
        world, case = self._world, self._case
        world.trace(str(case))
        await world.found()
        for node in list(world.running.values()):
            await claim(node)
        assert await self._user.up(), self._user.last_error
        await self._more_rows()
        await self._await("whole", self._why_not_copied, END_S_MAX)
        expected = await getattr(self, f"_{case.action}")()
        await self._await("whole", self._why_unfinished, END_S_MAX)
        self._steps.is_counting = False
        await self._await("whole", self._why_mixed, WHOLE_S_MAX)
        self._check_outcome(expected)
        if self._releases()[-1].outcome is not Outcome.REMOVED:
            await self._more_rows()
        self._check_data(expected)
        TOTALS["hit" if self._steps.count >= case.step else "missed"] += 1
        world.trace(f"END after {self._steps.count} steps")
        world.checks.ended.set()

    # --- changes: each returns the number and the outcome of the newest release that it should leave ---

    async def _release(self):
        self._edit()
        self._steps.is_counting = True
        await self._user.up(at=self._at)
        return 2, Outcome.APPLIED

    async def _bad_release(self):
        self._user._services[self._world.rng.choice(("db", "web", "web"))]["environment"]["DEFECT"] = "exits"
        await self._release()
        return 2, Outcome.REVERTED

    async def _rollback(self):
        await self._deploy_second()
        await self._command(lambda cloud: cloud.apps.rollback(APP, timeout_s=TIMEOUT_S, on_progress=self._user._show))
        return 3, Outcome.APPLIED

    async def _down(self):
        await self._command(lambda cloud: cloud.apps.down(APP, timeout_s=TIMEOUT_S, on_progress=self._user._show))
        return 1, Outcome.REMOVED

    async def _restore(self):
        world, user = self._world, self._user
        if world.rng.random() < 0.5:
            assert await user._run("target", lambda c: c.backups.targets.add("usb", str(world.folder / "usb")), at=self._at)
        self._saved_rows = rows_of(world)
        assert await user._run("backup", lambda cloud: cloud.apps.backup(APP), at=self._at), user.last_error
        at = time_text(world[self._at].local.now_ms())
        await trio.sleep(1)
        self._later_rows, self._versions[2] = await self._more_rows(), "1"
        await self._command(lambda cloud: restore(world, cloud, user._show, at=at))
        return 2, Outcome.APPLIED

    async def _update(self, kind="good"):
        self._registry, self._versions[2] = Registry(self._world, self._patch), "1"
        for name in ("WATCH_MS", "WATCH_EVERY_MS"):
            self._patch.setattr(stages, name, 5_000)
        await self._registry.move({DB_TAG: kind})
        assert await self._user._run("updates", lambda cloud: cloud.apps.set_updates(APP, POLICY), at=self._at)
        self._steps.is_counting = True
        return 2, Outcome.APPLIED

    async def _bad_update(self):
        await self._update(self._world.rng.choice(("sly", "sly", "bad-live")))
        return 2, Outcome.REVERTED

    def _edit(self):
        self._versions[2] = "2"
        (self._user._directory / "site/index.html").write_text("edited")
        for service in self._user._services.values():
            service["environment"]["VERSION"] = "2"

    async def _deploy_second(self):
        self._edit()
        self._versions[3] = "1"
        assert await self._user.up(), self._user.last_error

    async def _command(self, command):
        self._steps.is_counting = True
        await self._user._run(self._case.action, command, at=self._at)

    # --- checks ---

    async def _await(self, check, find_fault, timeout_s):
        deadline_s = trio.current_time() + timeout_s
        while fault := find_fault():
            if trio.current_time() > deadline_s:
                self._world.checks.fail(check, f"after {timeout_s} s, {fault}")
            await trio.sleep(0.5)

    async def _more_rows(self):
        before = rows_of(self._world)
        await self._await("whole", lambda: "" if rows_of(self._world) - before else "the database gets no write", WHOLE_S_MAX)
        return rows_of(self._world) - before

    def _node(self):
        return max(self._world.running.values(), key=lambda node: node.state.replica.state.height)

    def _releases(self):
        return self._node().state.view.app(USER.account_id, APP).releases

    def _why_not_copied(self):
        vms = (vm for vm in self._node().state.view.vms() if vm.spec.named_volumes and self._case.has_failover)
        return next((f"{vm.spec.name} has no copy" for vm in vms if self._node().vm_views.copies(vm).state != "current"), "")

    def _why_unfinished(self):
        world = self._world
        if self._steps.fault_count or len(world.running) + len(world.destroyed) < self._case.node_count:
            return "a node is down"
        lanes = (node.state.replica.lanes.table for node in world.running.values())
        if not self._steps.is_started and any(each.uncovered or each.uncertified for each in lanes):
            return "a write is not final"
        if self._registry and (history_of(world).last is None or history_of(world).attempt or workflow_of(world).key):
            return f"the update is unfinished: {history_of(world)}"
        return (
            "" if self._node().state.view.workflow(USER.account_id, change_name(APP)).is_ended else "the change is unfinished"
        )

    def _why_mixed(self):
        """Return how the VMs and their guests differ from the release that the app's record says it runs."""
        if not self._world.running:
            return "a node is down"
        releases, vms = self._releases(), {vm.spec.name: vm for vm in self._node().state.view.vms()}
        release = next(each for each in reversed(releases) if each.outcome is not Outcome.REVERTED)
        if release.outcome is Outcome.REMOVED:
            return f"the app is down, but has {[*vms, *self._world.processes()]}" if vms or self._world.processes() else ""
        if release.outcome is not Outcome.APPLIED:
            return f"release {release.number} is {release.outcome}: {release.reason}"
        if vms.keys() != {each.spec.name for each in release.services}:
            return f"the app has the VMs {sorted(vms)}"
        # A migration that has succeeded is not undone.
        for service in (each for each in release.services if not each.spec.job):
            vm, guests = vms[service.spec.name], self._world.processes(service.name)
            if definition_of(vm.spec) != definition_of(service.spec) or vm.spec.trial:
                return f"{vm.spec.name} is not defined as in release {release.number}"
            versions = [each.model.env["VERSION"] for each in guests if each.is_active and each.model.is_healthy]
            if not vm.spec.is_app_vm and versions != [self._versions[release.number]]:
                return f"{vm.spec.name} runs the versions {versions} in release {release.number}"
        return ""

    def _check_outcome(self, expected):
        """Only a signature that never arrived, a lost machine or the files of a dead client excuse another outcome."""
        case, newest = self._case, self._releases()[-1]
        is_expected = (newest.number, newest.outcome) == expected
        TOTALS[f"{case.action} {'as planned' if is_expected else 'not made'}"] += 1
        if is_expected or not self._steps.is_started:
            return
        is_excused = case.fault in ("power", "partition", "loss") or (
            case.web_mount.startswith(".") and case.action == "release"
        )
        is_unchanged = newest.outcome is Outcome.REVERTED or (newest.number < expected[0] and newest.outcome is Outcome.APPLIED)
        if not (is_excused and is_unchanged):
            self._world.checks.fail("outcome", f"release {newest.number} is {newest.outcome}: {newest.reason}")

    def _check_data(self, expected):
        world, rows = self._world, rows_of(self._world)
        world.checks.check_disks()
        if self._registry and rows & self._registry.damage:
            world.checks.fail("writes", "the app runs on the data that an update has damaged")
        is_restored = self._saved_rows and self._releases()[-1].number == expected[0]
        if is_restored and (rows & self._later_rows or not self._saved_rows <= rows):
            world.checks.fail("writes", f"the app has the rows {sorted(rows)}, and its backup had {sorted(self._saved_rows)}")


def run(case, mutation=None):
    """Return the `Result`. `mutation` is called with a `MonkeyPatch`."""
    patches = []

    async def play(world, user):
        # Waiting is most of what a run costs.
        patches[0].setattr("formation.core.spec.progress.APP_STABLE_S", 3.0)
        for module in (rollout, replacement):
            patches[0].setattr(module, "RETURN_WAIT_S", RETURN_WAIT_S)
        if mutation is not None:
            mutation(patches[0])
        await Story(world, user, patches[0], case).play()

    return nodes.run(case.plan, patches.append, play=play)
