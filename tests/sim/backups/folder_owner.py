"""An owner whose app also keeps state in host folders. The checks of `owner.py` cover them, and `folders.py` adds its own."""

from contextlib import contextmanager

import trio

from formation.apps.recovery.stranded_apps import AppRecovery
from formation.client.copies.lookup import time_text
from formation.core.model.workload.workflow import change_name
from formation.vmm.copies.runner.cadence import SERVICES_PAUSE_SHARE_MAX
from formation.vmm.disks.mirrors.guest_programs import PAUSE_S_MAX
from tests.sim.backups.folder_hosts import NO_RESTIC, real_path
from tests.sim.backups.folders import FolderHistory, Folders
from tests.sim.backups.guests import SERVICES
from tests.sim.backups.owner import ACTIONS, IMAGE_TAG, TOTALS, Owner
from tests.sim.nodes.plan import APP
from tests.sim.nodes.user import TIMEOUT_S
from tests.sim.updates.registry import POLICY, Registry, history_of
from tests.unit.node.nodes import USER, eventually

FOLDER_ACTIONS = {
    "back_up_during_killed_pause": 4,
    "await_copy": 3,
    "back_up_slow_folder": 2,
    "restore_during_kill": 6,
    "restore_keeping_folders": 2,
    "edit_while_down": 2,
    "restart_machine": 2,
    "fail_update": 2,
    "lose_machine": 6,
}
# A fault that waits for a step comes after this time if there are fewer steps.
STEP_WAIT_S = 12
SETTLE_S_MAX = 300


class FolderOwner(Owner):
    actions = ACTIONS | FOLDER_ACTIONS

    def __init__(self, world, user, patch):
        super().__init__(world, user, patch)
        self.history = FolderHistory(world, self.rng)
        self.folders = Folders(world, patch, self.history)
        self.copy_count = self.rng.choice((0, 1, 1, 1))
        self._is_down, self._registry = False, None
        for path in self.history.paths.values():
            real_path(world, self.history.home, path).mkdir(parents=True, exist_ok=True)
            self.folders.change(path, "owner")

    async def set_up(self, target_names):
        await super().set_up(target_names)
        self.world._nursery.start_soon(self.folders.write)

    async def play(self, actions=()):
        await super().play(actions)
        TOTALS["copies compared"] += self.folders.copy_count

    # --- the app ---

    async def up(self):
        await super().up(at=self.history.home)
        self._is_down = False

    async def down(self):
        await super().down()
        self._is_down = True

    def _volumes_of(self, service):
        folders = [f"{self.history.paths[service]}:/config"] if service in self.history.paths else []
        return [*super()._volumes_of(service), *folders]

    def _options(self, number):
        """The app runs where its folders are."""
        mounts = {"/config": "host"} if SERVICES[number] in self.history.paths else {}
        return {"vm": "shared", "mounts": mounts} | ({"copy_every": "15s"} if self.copy_count else {})

    async def edit_while_down(self):
        """The folders are then newer than the mirror, and must stay so."""
        await self.down()
        for path in self.history.paths.values():
            self.folders.change(path, "owner")
        await self.up()

    async def restart_machine(self):
        await trio.sleep(self.rng.random() * 3)
        await self._interrupt(self.history.home)
        await eventually(self._is_settled, SETTLE_S_MAX)

    async def _interrupt(self, index):
        fault = self.rng.choice((self.world.kill, self.world.cut_power))
        self.world.trace(f"FAULT {fault.__name__} n{index}")
        await fault(index)
        await self.world.boot_machines(index)

    # --- backups ---

    async def _send_backup(self):
        """The backup of an app that is down fails without restic. Its mirror must still be of the volumes' moment."""
        rows = await super()._send_backup()
        for row in rows:
            if self._is_down and NO_RESTIC in row.get("failure", {}).get("message", ""):
                del row["failure"]
                row["taken_ms"] = max(self.record_times_ms(row["target"]))
        return rows

    async def back_up_during_killed_pause(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: self.back_up(must_work=False))
            with trio.move_on_after(STEP_WAIT_S):
                await self.folders.await_step("pause", 0)
                await self.folders.await_step("update", self.rng.randrange(8))
            await self._interrupt(self.history.home)
        await eventually(self._is_settled, SETTLE_S_MAX)
        await self.back_up()

    async def await_copy(self):
        """The owner does nothing until the next copy. A machine that is alone takes only one point an hour."""
        before_count = self.folders.copy_count
        if self.copy_count and len(self.world.running) > 1:
            stretch_s = max(0, self.folders.expired_count - 1) * PAUSE_S_MAX / SERVICES_PAUSE_SHARE_MAX
            await eventually(lambda: self.folders.copy_count > before_count, SETTLE_S_MAX + stretch_s)

    async def back_up_slow_folder(self):
        """The guest ends a pause before the worker has finished."""
        self.folders.delay_s = PAUSE_S_MAX + 1
        await self.back_up(must_work=False)
        await self.back_up()

    async def back_up_on_full_node(self):
        """The mirror cannot grow, which the backup must report."""
        with self._full_nodes():
            await self.back_up(must_work=False)
        await self.back_up()

    # --- restores ---

    @contextmanager
    def _going_back(self):
        self.folders.may_go_back = True
        yield
        self.folders.may_go_back = False

    async def restore(self, plan):
        with self._going_back():
            rows = await super().restore(plan)
        self._is_down = self._is_down and rows is None
        return rows

    async def _plan_new_backup(self, **options):
        """Make a backup, let the app move on, and plan its restore."""
        await self.back_up()
        await trio.sleep(2)
        backup, at = self.backups[-1], time_text(self.backups[-1].taken_ms)
        plan = await self.run(f"plan {at}", lambda cloud: cloud.apps.plan_restore(APP, source=backup.target, at=at, **options))
        await self.require(plan, "restores", f"{backup} cannot be planned")
        return plan

    async def _apply(self, plan):
        await self.run("app restore", lambda cloud: cloud.apps.apply_restore(plan, yes=True, timeout_s=TIMEOUT_S))

    async def _apply_during_kill(self, plan):
        """The nodes must finish the restore without a further command, or not have begun it."""
        index, awaits_write_back = self.rng.choice((0, self.history.home, self.history.home)), self.rng.random() < 0.7
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._apply, plan)
            with trio.move_on_after(STEP_WAIT_S if awaits_write_back else self.rng.random() * 6):
                await self.folders.await_step("write-back", self.rng.randrange(16))
                TOTALS["write-backs interrupted"] += 1
            await self._interrupt(index)
        await eventually(lambda: self._is_settled() and self._has_change_ended(), SETTLE_S_MAX)

    async def restore_during_kill(self):
        plan = await self._plan_new_backup()
        self.history.is_writing = False
        with self._going_back():
            await self._apply_during_kill(plan)
        data, states = self.history.mounted(), self.backups[-1].states
        await self.require(self.history.has(data, states.start), "state", f"the app never had {data} since its backup")
        self._continue_with(data)

    async def restore_keeping_folders(self):
        plan = await self._plan_new_backup(folders="keep")
        self.history.is_writing, self.folders.may_mix = False, True
        await self.rng.choice((self._apply, self._apply_during_kill))(plan)
        self.folders.may_mix = False
        self._continue_with(self.history.mounted())

    async def fail_update(self):
        """An unattended update passes its rehearsal, damages a folder, and is undone. A fault may interrupt the undo."""
        world, first_states = self.world, []
        before = self._registry and history_of(world).last
        self._registry = self._registry or Registry(world, self.patch)
        note_boot = world.checks.note_boot

        def boot(process, **options):
            note_boot(process, **options)
            if process.model.service == "db" and self._registry.boots[-1][1] == digest:
                first_states.append(len(self.history.states))
                self.folders.change(self.history.paths["db"], "new version")
                self.folders.may_go_back, process.model.env["DEFECT"] = True, "exits"

        (digest,) = await self._registry.move({IMAGE_TAG: "good"})
        with self.patch.context() as patch:
            patch.setattr(world.checks, "note_boot", boot)
            await self.run("updates on", lambda cloud: cloud.apps.set_updates(APP, POLICY))
            if self.rng.random() < 0.5:
                await eventually(lambda: first_states, SETTLE_S_MAX)
                with trio.move_on_after(SETTLE_S_MAX):
                    await self.folders.await_step("write-back", self.rng.randrange(4))
                await self._interrupt(self.history.home)
            await eventually(lambda: world.running and history_of(world).last not in (None, before), SETTLE_S_MAX)
        self.folders.may_go_back, result = False, history_of(world).last
        await self.require(result.ending == "undone", "works", f"the update ended as {result}")
        data = self.folders.started["db"]
        await self.require(self.history.has(data, 0, first_states[0]), "state", f"the undone update has left {data}")
        await eventually(self._is_settled, SETTLE_S_MAX)

    async def lose_machine(self):
        """The app's machine is destroyed with its folders, and the other one takes its place."""
        if not (lost := self.history.home):
            return
        await trio.sleep(self.rng.random() * 30)
        self.world.trace(f"FAULT destroy n{lost}")
        self.world.destroyed.add(lost)
        await self.world.cut_power(lost)
        self.history.home, self.history.is_writing = 0, False
        self.folders.contents = self.history.read_folders()
        await eventually(lambda: self.world[0].status.summary()["stranded_vms"], SETTLE_S_MAX)

        def recover_all(cloud):
            recovery = AppRecovery(cloud.api, cloud._find_signer())
            return recovery.apply(recovery.plan())

        with self._going_back():
            items = await self.run("vm recover --all", recover_all)
        is_refused = items and all("damaged; nothing was changed" in item.problem for item in items)
        if is_refused and not self.copy_count and self.backups[-1].may_be_damaged:
            await trio.sleep(STEP_WAIT_S)
            await self.require(not any(map(self.world.processes, SERVICES)), "state", "a service has started without its data")
            self.has_lost_app = True
            return
        await self.require(items and not any(item.problem for item in items), "restores", f"the recovery fails: {items}")
        data = self.history.mounted()
        await self.require("db" in data and self.history.could_have(data), "state", f"the app never had {data}")
        self._continue_with(data)
        TOTALS["machines replaced"] += 1
        await self.back_up()

    def _continue_with(self, data):
        self.history.note(data)
        self.history.is_writing = True

    def _has_change_ended(self):
        return all(node.state.view.workflow(USER.account_id, change_name(APP)).is_ended for node in self.world.running.values())
