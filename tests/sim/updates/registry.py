"""A registry whose tags move, and what its images do when they boot.

| kind | behaviour |
|---|---|
| `good` | works |
| `bad` | exits if it finds data |
| `bad-live` | works in a clone; in the live app it damages the data, and exits |
| `sly` | like `bad-live`, but stays healthy, so that only the owner's check notices |
| `mute` | stays healthy, but responds with status 500 |
| `stumbles`, `stumbles-live` | crashes once; the second does so only in the live app, after it has damaged the data |
| `other-port`, `loopback`, `other-data` | stays healthy, but listens elsewhere, or starts empty |
| `bad-check` | fails only the owner's check, also in a clone |
| `slow` | takes 30 s to start |
"""

import trio

from formation.apps.clones import watch
from formation.apps.engine import http_status as http
from formation.apps.updates import callers, checks, tags
from formation.client.facts import Finished
from formation.core.app import is_auxiliary
from formation.core.event import ImageBuilt, ImageHeld
from formation.core.model.workload import update_policy
from formation.core.model.workload.update_policy import ALWAYS, UpdatePolicy
from formation.core.model.workload.workflow import update_name
from formation.core.spec import Resources
from formation.core.workflows.update_history import read_history
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.unit.node.nodes import USER

POLICY = UpdatePolicy(window=ALWAYS, time_zone="UTC", every_s=15, check_service="db", check=("verify",))


class Registry:
    def __init__(self, world, patch):
        self._world, self._tags, self._kinds = world, {}, {}
        self.damage = set()
        """The rows that stand for damaged data."""
        self.boots = []
        """(service, image, machine). A clone's service is `CLONE/SERVICE`."""
        self.needs_internet = False
        self.clone_defect = ""
        """What every version does in a clone."""
        self.broken = set()
        """The good images that exit all the same."""
        self.calling, self._callers = set(), None
        """The services that try to reach the outside as they start."""
        self.connected = {}
        """Service -> the one to which it connects only as it starts. It responds with status 500 after that has restarted."""
        self.proxied = {}
        """Service -> the one whose responses it passes on."""
        self.gates = {}
        """The gate at each service's last start."""
        self._images, self._note_boot, self._probe = {}, world.checks.note_boot, http.run_program
        patch.setattr(update_policy, "EVERY_S_MIN", POLICY.every_s)
        patch.setattr(watch, "WATCH_S_MIN", 0)
        patch.setattr(tags, "tagged_services", _tagged_services)
        patch.setattr(tags, "compare_tag", self._compare)
        patch.setattr(tags, "pull_exactly", lambda _turn, _tag, *, digest, **_: {"digest": digest})
        patch.setattr(tags, "describe_image", lambda _, digest: {"digest": digest})
        patch.setattr(checks, "run_check", self._run_check)
        patch.setattr(callers, "run_program", self._watch)
        patch.setattr(http, "run_program", self._respond)
        patch.setattr(world.checks, "note_boot", self._boot)

    async def build(self, kind):
        """Return the digest of a new image."""
        world, digest = self._world, f"sha256:{len(self._kinds) + 1:064x}"
        self._kinds[digest], world.images = kind, (*world.images, digest)
        resources, node = Resources(vcpus=1, memory_mib=256, disk_gib=1), world[min(world.running)]
        built = ImageBuilt(name=f"v{len(self._kinds)}", size_bytes=1, built_by=node.key.node_id, resources=resources, expose=())
        await node.state.append_event(built, digest)
        await trio.sleep(1)
        for each in list(world.running.values()):
            await each.state.append_event(ImageHeld(), digest)
        return digest

    async def move(self, kinds):
        """Point tags at new images of these kinds, all at once. Return their digests."""
        moved = {tag: await self.build(kind) for tag, kind in kinds.items()}
        self._tags |= moved
        return list(moved.values())

    def image_of(self, service):
        (process,) = self._world.processes(service)
        return self._images.get(process.vm_id, IMAGE)

    def _compare(self, _turn, tag, *, image, **_):
        digest = self._tags.get(tag, IMAGE)
        return {"has_moved": digest != image, "is_known": True, "digest": digest, "manifest": digest}

    def _boot(self, process, **options):
        self._note_boot(process, **options)
        world, model = self._world, process.model
        record = world.hypervisors[process.index].node.state.view.vm(process.vm_id)
        if record is None or record.spec.is_app_vm:
            return
        self._images[process.vm_id], kind = record.spec.image, self._kinds.get(record.spec.image, "good")
        self.boots.append((model.service, record.spec.image, process.index))
        if kind == "good" and self.damage.intersection(process.rows):
            world.checks.fail("writes", f"{process} runs an old image on damaged data")
        if kind in ("bad-live", "sly", "stumbles-live") and not model.clone:
            process.write(row := next(world._numbers))
            self.damage.add(row)
        if (kind == "bad" and process.rows) or (self.needs_internet if model.clone else kind == "bad-live"):
            model.env["DEFECT"] = "exits"
        elif kind == "stumbles" or (kind == "stumbles-live" and not model.clone):
            model.env["DEFECT"] = "exits-once"
        elif kind in ("other-port", "loopback", "other-data"):
            model.env["DEFECT"] = kind
        elif kind == "slow":
            model.env["START_S"] = "30"
        elif model.clone and self.clone_defect:
            model.env["DEFECT"] = self.clone_defect
        if kind == "good" and record.spec.image in self.broken:
            model.env["DEFECT"] = "exits"
        if not model.clone:
            self.gates[model.service] = process.vm.gate
            if model.service in self.calling:
                self.note_call(model)

    def note_call(self, model):
        """A guest tries to reach the outside."""
        if self._callers is not None:
            self._callers.add(model.address)

    def _watch(self, _api, _vm_id, program, **_):
        """An app VM notes who tries to reach the outside."""
        noted, self._callers = self._callers, set() if program.arguments == callers.WATCH_PROGRAM else None
        has_failed = noted is None and program.arguments == callers.CALLERS_PROGRAM
        return Finished(status=int(has_failed), output=" ".join(noted or ()).encode(), errors=b"")

    def _respond(self, api, vm_id, program, **options):
        is_cut_off = any(self._is_cut_off(each.model.service) for each in self._world.processes() if each.vm_id == vm_id)
        if is_cut_off or self._kinds.get(self._images.get(vm_id)) == "mute":
            return Finished(status=1, output=b"port 80: HTTP/1.1 500 Oops\n", errors=b"")
        return self._probe(api, vm_id, program, **options)

    def _is_cut_off(self, service):
        service = self.proxied.get(service, service)
        order = {name: number for number, (name, *_) in enumerate(self.boots)}
        return order.get(self.connected.get(service), -1) > order.get(service, -1)

    def _run_check(self, _session, vm, _arguments):
        rows = {row for each in self._world.processes() if each.vm_id == vm.record.vm_id for row in each.rows}
        return int(bool(rows & self.damage) or self._kinds.get(vm.spec.image) == "bad-check"), b"secret output"


def workflow_of(world):
    return world[min(world.running)].state.view.workflow(USER.account_id, update_name(APP))


def history_of(world):
    return read_history(workflow_of(world))


def _tagged_services(_api, release):
    return [(each, None) for each in release.services if not is_auxiliary(each.spec)]
