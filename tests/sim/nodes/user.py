"""The user's actions, through the real client. Any of them may fail with an error message; the checks must hold regardless."""

import copy
import json
import math
import re
from base64 import b64decode
from itertools import count

import trio

from formation.core.errors import FormationError
from formation.core.event import VmRecovered
from tests.sim.generated_names import leaks
from tests.sim.nodes.client import Terminal
from tests.sim.nodes.plan import APP
from tests.unit.apps.interruption import Interrupted

TIMEOUT_S = 40
DRAIN_S = 20


class User:
    def __init__(self, world, patch):
        self._world, self._rng, self._terminal = world, world.rng, Terminal(world, patch)
        self._services = copy.deepcopy(world.plan.services)
        self._versions = count(1)
        self._drained = set()
        self._wants_host = True if world.plan.on_host else None
        self.last_error = ""
        self._directory = world.folder / APP
        (self._directory / "site").mkdir(parents=True)
        (self._directory / "site/index.html").write_text("hello")

    async def _run(self, title, command, *, at=None, **interruption):
        """Run a command, by default on a random machine that is up, and return whether it succeeded."""
        world = self._world
        at = self._rng.choice(sorted(world.running) or [0]) if at is None else at
        world.trace(f"USER on n{at}: {title}")
        try:
            await self._terminal.run(command, at, **interruption)
        except (FormationError, Interrupted) as exc:
            world.trace(f"USER: {title} failed: {exc!r}")
            self.last_error = str(exc)
            return False
        world.trace(f"USER: {title} succeeded")
        return True

    def _show(self, progress):
        assert not leaks(str(progress)), progress
        if progress.kind != "waiting":
            self._world.trace(f"up: {progress}")

    def _name(self, service):
        return min((vm.spec.name for vm in self._world.vms_of(service)), default=f"{APP}-{service}")

    def _machine(self, service):
        return next(
            (self._world.holder(vm.vm_id) for vm in self._world.records.values() if vm.spec.name == self._name(service)), None
        )

    async def up(self, service="", **options):
        compose = {"services": self._services, "volumes": {"data": {}, "files": {}}, "x-formation": {"vm": "own"}}
        (self._directory / "compose.yaml").write_text(json.dumps(compose))

        def command(cloud):
            plan = cloud.apps.plan(self._directory, environ={}, on_host=self._wants_host)
            if self._world.records:
                self._world.quiet.discard(service)
            cloud.apps.apply(plan, timeout_s=TIMEOUT_S, on_progress=self._show)

        return await self._run("up", command, **options)

    async def change_kernel(self, service):
        self._wants_host = not self._wants_host
        await self.update(service)

    async def update(self, service, **options):
        version = str(next(self._versions))
        for name in {service, "migrate"} & self._services.keys():
            self._services[name]["environment"]["VERSION"] = version
        await self.up(service, **options)

    async def break_update(self, service):
        definition = self._services[service]
        definition["environment"]["DEFECT"] = self._rng.choice(("exits", "unhealthy")[: 1 + ("healthcheck" in definition)])
        await self.update(service, intent_count_max=self._rng.choice((math.inf, self._rng.randint(2, 5))))
        del definition["environment"]["DEFECT"]

    async def interrupt_up(self, service):
        await self.update(service, intent_count_max=self._rng.randint(1, 5), kills=self._rng.random() < 0.5)
        if self._rng.random() < 0.5:
            await self.up()

    async def roll_back(self, service):
        await self.update(service)
        await self._run("rollback", lambda cloud: cloud.apps.rollback(APP, timeout_s=TIMEOUT_S, on_progress=self._show))

    async def redeploy(self, _):
        await self._run("down", lambda cloud: cloud.apps.down(APP, timeout_s=TIMEOUT_S, on_progress=self._show))
        await self.up()

    async def sleep(self, service):
        await self._run(f"sleep {service}", lambda cloud: cloud.vms.get(self._name(service)).sleep())

    async def run_job(self, service):
        if job := min({"cron", "migrate"} & self._services.keys(), default=""):
            await self._run(f"run {job}", lambda cloud: cloud.vms.get(self._name(job)).run_now(timeout_s=TIMEOUT_S))
        else:
            await self._stop(service)
            await self._start(service)

    async def _stop(self, service):
        await self._run(f"stop {service}", lambda c: c.vms.get(self._name(service)).stop().wait("stopped", timeout_s=TIMEOUT_S))

    async def _start(self, service):
        await self._run(f"start {service}", lambda cloud: cloud.vms.get(self._name(service)).start())

    async def move(self, service):
        path = f"/v1/vms/{self._name(service)}/migrate"
        await self._run(f"migrate {service}", lambda cloud: cloud.api.post_json(path, {}), at=self._machine(service))

    async def move_stopped(self, service):
        await self._stop(service)
        await self.move(service)
        await self._start(service)

    async def drain(self, service):
        self._drained.add(index := self._machine(service) or 0)
        await self._run("drain", lambda cloud: cloud.api.post_json("/v1/cordon", {"cordon": "draining"}), at=index)
        await trio.sleep(DRAIN_S)

    async def reopen(self):
        for index in sorted(self._drained - self._world.destroyed):
            if await self._run("uncordon", lambda cloud: cloud.api.post_json("/v1/cordon", {"cordon": "open"}), at=index):
                self._drained.remove(index)

    async def restore(self, service):
        service = service if service in self._world.plan.stateful else "db"

        def command(cloud):
            vm = cloud.vms.get(self._name(service))
            point = cloud.backups.create(vm.id)
            self._terminal.sleep(3)
            vm.stop().wait("stopped", timeout_s=TIMEOUT_S)
            self._world.checks.allow_restore(service, vm.id, b64decode(point["root"]))
            vm.recover(point=point["number"])

        await self._run(f"restore {service}", command)

    async def recover(self, service):
        """Recover a VM whose node may have become unreachable. Without a copy or a move's originals, accept empty disks."""

        def command(cloud):
            vm = cloud.vms.get(self._name(service))
            originals = self._originals(self._world.enclosing(vm.id))
            is_empty = not originals and vm.phase in ("unknown", "pending") and not vm.record["copies"]["point"]
            self._world.checks.allow_recovery(service, vm.id, is_empty=is_empty)
            if originals:
                cloud.submit(originals, vm.id)
            else:
                vm.recover(empty=is_empty)

        await trio.sleep(15)
        await self._run(f"recover {service}", command)

    def _originals(self, vm_id):
        """Return the recovery from the disks that a VM left behind when it moved to a destroyed machine, if any."""
        world = self._world
        if any(process.vm_id == vm_id for process in world.processes()):
            return None
        for node_index, node in world.running.items():
            for disk_id, origin in node.vmm.disks.retention.origins.items():
                if origin.vm_id == vm_id and any(f"moved to n{index}" in origin.reason for index in world.destroyed):
                    return VmRecovered(node_id=world.node_ids[node_index], disk_id=disk_id)
        return None

    async def replace_destroyed(self):
        """Give the only command that a fault may require: recover the VMs that cannot fail over from a destroyed machine."""
        world = self._world
        destroyed = {world.node_ids[index] for index in world.destroyed}
        for service in world.plan.stateful:
            for vm in (world.records[world.enclosing(each.vm_id)] for each in world.vms_of(service)):
                shown = world[min(world.running)].vm_views.show(vm)
                node_id = vm.spec.recovery.node_id if vm.spec.recovery and not vm.placement else shown["disks_on"]
                can_fail_over = vm.placement and vm.spec.failover_s and shown["copies"]["point"]
                if (node_id in destroyed and not can_fail_over) or self._originals(vm.vm_id):
                    await self.recover(service)
                elif destroyed and (named := re.search(r"formation volume recover (\S+) --disk (disk-\w+)", vm.status.reason)):
                    await self._undo_restore(*named.groups())

    async def _undo_restore(self, name, disk_id):
        """The only holder of the point was destroyed before the volume had arrived."""
        await self._run("down", lambda cloud: cloud.apps.down(APP, timeout_s=TIMEOUT_S, on_progress=self._show))
        await self._run(f"volume recover {name}", lambda cloud: cloud.volumes.recover_from_disk(name, disk_id))
        await self.up()
