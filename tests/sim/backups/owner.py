"""An owner who backs up an app of two services, through the real client and on whole nodes, while things go wrong.

| check | what must hold |
|---|---|
| `state` | a restored backup is a state that the app had between the start and the end of `app backup` |
| `restores` | a backup that was reported as good restores, unless it was damaged later and `check` says so |
| `choice` | without a time, a restore takes this machine's last backup with all volumes, or refuses or asks |
| `works` | without a fault, a backup succeeds: also with a nearly full node, and after a target was full or damaged |
| `kept` | a full target keeps its last backup |
"""

import json
import math
import random
import shutil
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace

import trio

from formation.client.copies.lookup import time_text
from formation.core.units import GIB
from tests.sim.backups.disks import Disks, damage, files_in, used_bytes
from tests.sim.backups.guests import SERVICES, CachingProcess, History
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.hypervisor import Hypervisor
from tests.sim.nodes.plan import APP, FIRST_APP_VM_SEED
from tests.sim.nodes.user import TIMEOUT_S
from tests.unit.node.nodes import eventually

IMAGE_TAG = "example.org/service"
ACTIONS = {
    "back_up": 3,
    "back_up_during_kill": 3,
    "back_up_during_edit": 1,
    "back_up_while_down": 1,
    "back_up_on_full_node": 1,
    "back_up_to_full_target": 2,
    "edit": 1,
    "damage_target": 4,
    "let_other_machine_write": 2,
    "restore_last": 1,
    "lose_volume": 1,
}
ACTION_COUNTS = (1, 2, 3, 4)
DOUBTS = ("the backup may", "may not be copied", "could not be copied")
"""A backup with such a warning is not reported as good."""
TOTALS = Counter()
"""What all runs of this process have exercised."""


@dataclass
class Backup:
    """One that was reported as good."""

    target: str
    taken_ms: int
    states: range
    may_be_damaged: bool = False
    may_be_pruned: bool = False


class Owner:
    actions = ACTIONS

    def __init__(self, world, user, patch, *, first_row=1):
        self.world, self.rng = world, random.Random(f"owner {world.plan.seed}")
        self.history, self.disks = History(world, self.rng, first_row), Disks(patch)
        self.targets, self.backups, self.other_backups = {}, [], []
        self.user, self.patch, self.version, self._mounts = user, patch, 0, set(SERVICES)
        self.pinned_versions = {}
        self.has_lost_app = False
        """The faults have left neither its machine, a copy nor an intact backup, which ends the story."""
        self.copy_count = self.rng.choice((0, 1))
        patch.setattr(Hypervisor, "make_vm", lambda hypervisor, request: CachingProcess(hypervisor, request, self.history))

    async def run(self, title, command, *, at=0):
        """Return a command's result, or None if it fails."""
        results = []
        await self.user._run(title, lambda cloud: results.append(command(cloud)), at=at)
        return results[0] if results else None

    async def require(self, is_true, check, text):
        if not is_true:
            self.world.checks.fail(check, f"{text} (last error: {self.user.last_error})")
            await trio.sleep_forever()

    async def set_up(self, target_names):
        await self.world.found()
        await self.up()
        self.world._nursery.start_soon(self.history.write)
        for name in target_names:
            self.targets[name] = self.world.folder / name
            await self.run(f"add {name}", lambda cloud, name=name: cloud.backups.targets.add(name, str(self.targets[name])))

    async def play(self, actions=()):
        await self.set_up(("usb", "nas")[: self.rng.choice((1, 1, 1, 2))])
        await self.back_up()
        names, weights = zip(*self.actions.items(), strict=True)
        for action in actions or self.rng.choices(names, weights, k=self.rng.choice(ACTION_COUNTS)):
            self.world.trace(f"OWNER: {action}")
            TOTALS[action] += 1
            await getattr(self, action)()
            if self.has_lost_app:
                return
        await self.restore_each()

    # --- the app ---

    async def up(self, *, at=0):
        await self.require(await self.try_up(at=at), "works", "up fails")

    async def try_up(self, *, at=0):
        services = {
            name: {
                "image": IMAGE_TAG,
                "environment": {"SERVICE": name, "VERSION": str(self.pinned_versions.get(name, self.version)), "START_S": "0"},
                "expose": [PORT],
                "volumes": self._volumes_of(name),
                "x-formation": {"copies": self.copy_count, **self._options(number)},
            }
            for number, name in enumerate(SERVICES)
        }
        directory = self.world.folder / APP
        (directory / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {name: {} for name in SERVICES}}))

        def command(cloud):
            return cloud.apps.apply(cloud.apps.plan(directory, environ={}), yes=True, timeout_s=TIMEOUT_S)

        return await self.run("up", command, at=at)

    def _volumes_of(self, service):
        return [f"{service}:/data"] if service in self._mounts else []

    def _options(self, number):
        """With two machines, an app VM runs on the one without the targets."""
        vm, number = ("shared", 1) if self.world.plan.seed >= FIRST_APP_VM_SEED else ("own", number)
        return {"vm": vm, "require": {"node": f"n{number % len(self.world.node_ids)}"}}

    async def edit(self):
        self.version += 1
        if self.rng.random() < 0.5:
            self._mounts ^= {"web"}
        await self.up()

    async def down(self):
        await self.run("down", lambda cloud: cloud.apps.down(APP, timeout_s=TIMEOUT_S))

    # --- backups ---

    async def back_up(self, *, must_work=True):
        # A time selects a whole second.
        await trio.sleep(1)
        self.history.sync_s, start = self.rng.choice((0, 0, 0.3, 1.5)), len(self.history.states) - 1
        rows = await self._send_backup()
        self.history.sync_s = 0
        self.world.trace(f"OWNER: {rows}")
        has_doubts = any(doubt in warning for row in rows for warning in row.get("warnings", ()) for doubt in DOUBTS)
        good = [row for row in rows if "failure" not in row and not has_doubts]
        self.backups += [Backup(row["target"], row["taken_ms"], range(start, len(self.history.states))) for row in good]
        await self.require(len(good) == len(self.targets) or not must_work, "works", f"the backup failed: {rows}")

    async def _send_backup(self):
        return await self.run("app backup", lambda cloud: cloud.backups.targets.back_up(APP)) or ()

    async def back_up_during_kill(self):
        world, index = self.world, self.rng.choice(sorted(self.world.running))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: self.back_up(must_work=False))
            self.disks.changes_left, self.disks.is_due = self.rng.randrange(3), trio.Event()
            with trio.move_on_after(1 + self.rng.random() * self.rng.choice((0.5, 5))):
                await self.disks.is_due.wait()
            await self.rng.choice((world.kill, world.cut_power))(index)
            self.disks.changes_left = math.inf
            await world.boot_machines(index)
        await eventually(self._is_settled)
        await self.back_up()

    def _is_settled(self):
        world = self.world
        is_ready = all(any(each.model.is_ready for each in world.processes(name)) for name in SERVICES)
        if len(world.running) + len(world.destroyed) < len(world.node_ids) or not is_ready:
            return False
        is_connected = all(world[0].vmm.copies.context.is_live(world.node_ids[index]) for index in world.running if index)
        return is_connected and all(node.state.status().has_quorum for node in world.running.values())

    async def back_up_during_edit(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: self.back_up(must_work=False))
            await trio.sleep(self.rng.random() * 1.5)
            await self.edit()

    async def back_up_while_down(self):
        await self.down()
        await self.back_up()
        await self.up()

    async def back_up_on_full_node(self):
        with self._full_nodes():
            await self.back_up()

    @contextmanager
    def _full_nodes(self):
        """The nodes have less space than their reserves for copies."""
        with self.patch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=200 * GIB, used=193 * GIB, free=7 * GIB))
            yield

    async def back_up_to_full_target(self):
        name = self.rng.choice(sorted(self.targets))
        self.disks.capacity_bytes[str(self.targets[name])] = used_bytes(self.targets[name]) + self.rng.randrange(8000)
        # The new backup may fit after the last one was deleted, which would hide the time without any.
        counts, before_count = [], len(self.record_times_ms(name))
        self.disks.after_deletion = lambda: counts.append(len(self.record_times_ms(name)))
        await self.back_up(must_work=False)
        self.disks.after_deletion = lambda: None
        self.disks.capacity_bytes.clear()
        own = [backup for backup in self.backups if backup.target == name]
        for backup in own:
            backup.may_be_pruned = True
        newest_ms = max(self.record_times_ms(name), default=0)
        is_intact = before_count and not any(backup.may_be_damaged for backup in own)
        await self.require(all(counts) or not is_intact, "kept", f"{name} had no backup for a while")
        await self.require(own[-1].may_be_damaged or newest_ms >= own[-1].taken_ms, "kept", f"{name} lost its last backup")

    # --- what happens to targets ---

    def _own_files(self, target, kind):
        others = {path for _, files in self.other_backups for path in files}
        folder = self.targets[target]
        return [path for path in files_in(folder / kind) if path.relative_to(folder) not in others]

    def record_times_ms(self, target):
        return [int(path.name.split(".")[3]) for path in self._own_files(target, "backups")]

    async def damage_target(self):
        name = self.rng.choice(sorted(self.targets))
        if paths := self._own_files(name, self.rng.choice(("packs", "packs", "backups"))):
            path = self.rng.choice(paths)
            self.world.trace(f"OWNER: {path} is {damage(path, self.rng)}")
        for backup in self.backups:
            backup.may_be_damaged |= backup.target == name
        if self.rng.random() < 0.5:
            await self.back_up()

    async def let_other_machine_write(self):
        """A machine with the same key writes the next of its backups of the same app, which is then the newest."""
        later = (each for each in self.other_backups if each[0] > self.world[0].local.now_ms() + 1000)
        taken_ms, files = next(later, self.other_backups[-1])
        await trio.sleep(max(0, taken_ms - self.world[0].local.now_ms()) / 1000)
        for path, data in files.items():
            (self.targets["usb"] / path).parent.mkdir(parents=True, exist_ok=True)
            (self.targets["usb"] / path).write_bytes(data)
        if self.rng.random() < 0.5:
            await self.restore_last()

    # --- restores ---

    async def restore(self, plan):
        """Return the rows with which the app has started, or None if the restore has failed."""
        self.history.is_writing = False
        done = await self.run("app restore", lambda cloud: cloud.apps.apply_restore(plan, yes=True, timeout_s=TIMEOUT_S))
        rows, is_real = self.history.mounted(), self.history.has(self.history.mounted())
        self.history.note(rows)
        self.history.is_writing = True
        if done is None:
            return None
        TOTALS["restored"] += 1
        await self.require(is_real and "db" in rows, "state", f"the app never had the restored rows {rows}")
        return rows

    async def restore_last(self):
        plan = await self.run("plan the restore", lambda cloud: cloud.apps.plan_restore(APP))
        if plan is None or any("would be replaced" not in question for question in plan.questions):
            return
        is_own = all(plan.taken_ms != taken_ms for taken_ms, _ in self.other_backups)
        await self.require(is_own, "choice", "the restore takes another machine's backup without asking")
        if (rows := await self.restore(plan)) is not None:
            is_last = self.history.has(rows, self.backups[-1].states.start, -1)
            await self.require(is_last, "choice", "the restore takes an earlier backup without asking")

    async def lose_volume(self):
        """The database's volume is removed by mistake, and one more backup is made."""
        await self.back_up()
        await self.down()
        await self.run("volume remove", lambda cloud: cloud.volumes.remove(f"{APP}-db"))
        await trio.sleep(1)
        await self.run("app backup", lambda cloud: cloud.apps.backup(APP))
        plan = await self.run("plan the restore", lambda cloud: cloud.apps.plan_restore(APP))
        is_honest = plan is None or f"{APP}-db" in plan.homes or any(f"{APP}-db" in each for each in plan.questions)
        await self.require(is_honest, "choice", "the restore starts the database empty without asking")
        await self.require(await self.restore_exactly(self.backups[-1]), "restores", "the lost volume does not return")
        await self.back_up()

    async def restore_exactly(self, backup):
        at = time_text(backup.taken_ms)
        plan = await self.run(f"plan {at}", lambda cloud: cloud.apps.plan_restore(APP, source=backup.target, at=at))
        if plan is None or time_text(plan.taken_ms) != at or (rows := await self.restore(plan)) is None:
            return False
        if plan.taken_ms == backup.taken_ms:
            is_in_time = self.history.has(rows, backup.states.start, backup.states.stop)
            await self.require(is_in_time, "state", f"the backup of {at} has {rows}, which the app did not have during it")
        return True

    async def restore_each(self):
        damaged = set()
        for name in self.targets:
            rows = await self.run(f"check {name}", lambda cloud, name=name: cloud.backups.targets.check(name))
            await self.require(rows is not None, "works", "the check fails")
            damaged |= {(name, taken_ms) for row in rows for taken_ms in row["damaged_ms"]}
        for backup in self.backups:
            if (backup.target, backup.taken_ms) in damaged:
                TOTALS["reported as damaged"] += 1
                await self.require(backup.may_be_damaged, "restores", f"{backup} was damaged when it was reported as good")
            elif backup.may_be_pruned and not await self._is_listed(backup):
                TOTALS["pruned for space"] += 1
            else:
                await self.require(await self.restore_exactly(backup), "restores", f"{backup} passes the check, but is lost")

    async def _is_listed(self, backup):
        rows = await self.run("list", lambda cloud: cloud.apps.list_backups(APP, source=backup.target))
        return any(row["taken_ms"] == backup.taken_ms for row in rows)
