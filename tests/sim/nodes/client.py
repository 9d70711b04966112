"""Runs the real, synchronous client in virtual time: in a greenlet whose requests and sleeps its trio task carries out."""

import math
import time
from contextvars import copy_context
from functools import partial
from types import SimpleNamespace

import httpx
import trio

from formation.apps.clones import ports as served_ports
from formation.apps.deploy import sources
from formation.apps.deploy.data import full_roots, renaming
from formation.apps.engine import guest_trees, kept_edits
from formation.apps.engine import http_status as http
from formation.apps.recovery import visits
from formation.apps.status import logs
from formation.apps.updates import callers, data_use
from formation.client import node
from formation.client.cloud import Cloud
from formation.client.facts import Finished
from formation.client.images import background
from formation.client.keystore import Signer
from formation.client.trees.guest import Merge
from formation.client.vms import ports
from formation.client.vms.updates import spec_of
from formation.core.errors import UnavailableError
from tests.sim.nodes.system import RUNNING_AS
from tests.sim.nodes.world import IMAGES
from tests.unit.apps.bridge import modules_with_time
from tests.unit.apps.interruption import Interruption
from tests.unit.node.nodes import USER

WAKE_TIMEOUT_S = 20

# Polling is most of what a long wait costs, so the client oversleeps by a share of the time since its last write.
OVERSLEEP_SHARE, OVERSLEEP_S_MAX = 0.4, 5.0


class Tree:
    """A bind mount's data in a guest, of which only the digest of the last send is simulated."""

    def __init__(self, world, digests, api, _signer, vm_id, *place):
        self._world = world
        self._digests, self._api, self._vm_id, self._place = digests, api, vm_id, place

    def compare(self, local, **_):
        sent = self._digests.get(self._place)
        return Merge(source=local.source, is_first=sent is None, has_changes=sent != local.digest)

    def send(self, local, on_edit=lambda: None, **_):
        assert not self._has_writer(), "the service could write meanwhile"
        merge = self.compare(local)
        if merge.has_changes and not merge.is_first:
            on_edit()
        self._digests[self._place] = local.digest
        return merge

    def _has_writer(self):
        if not (spec := spec_of(self._api.get(f"/v1/vms/{self._vm_id}"))).is_app_vm:
            return not spec.is_in_maintenance
        vm, volume = self._world.process(self._world.holder(self._vm_id), self._vm_id), self._place[0].rpartition("/")[2]
        return vm is not None and any(volume in each.volumes for each in vm.containers.running.values())

    def undo(self, _digest, **_):
        self._digests[self._place] = b""


def _describe(digest):
    return {"digest": digest, "architecture": "arm64" if digest == IMAGES["arm64"] else "amd64"}


def _inline_thread(target, args, **_):
    """Only the client's own greenlet can make requests, so a log is read before `start` returns."""
    return SimpleNamespace(start=partial(copy_context().run, target, *args), join=lambda: None, is_alive=lambda: False)


class Terminal:
    """Runs one command at a time on a machine. It serves as the client's transport and as its `time` module."""

    gmtime, localtime, strftime, monotonic = time.gmtime, time.localtime, time.strftime, staticmethod(trio.current_time)
    link = None

    def __init__(self, world, patch):
        self._world, self._index, self.interruption = world, 0, Interruption(patch)
        self._apis = {}
        for module in modules_with_time():
            patch.setattr(module, "time", self)
        patch.setattr(node, "NodeTransport", lambda _, **__: self)
        for name in ("pull_image", "build_image"):
            patch.setattr(sources, name, lambda session, *_, **__: _describe(IMAGES[session.choice().architectures[0]]))
        patch.setattr(sources, "describe_image", lambda _, digest: _describe(digest))
        patch.setattr(renaming, "origin_of", lambda _: "0" * 32)
        patch.setattr(logs, "threading", SimpleNamespace(Thread=_inline_thread))
        patch.setattr(background, "PULL_COUNT_MAX", 0)
        patch.setattr(kept_edits, "run_program", self._run_program)
        patch.setattr(guest_trees, "run_program", self._run_program)
        for module in (http, served_ports, data_use, callers, full_roots):
            patch.setattr(module, "run_program", self._ask_guest)
        # Simulated guests have no sockets.
        patch.setattr(visits.Visitor, "visit", lambda *_: visits.Finding(visits.Result.RESPONDS))
        patch.setattr(ports, "run_program", self._run_program)
        patch.setattr(guest_trees, "GuestTree", partial(Tree, world, {}))

    async def run(self, command, index, *, intent_count_max=math.inf, kills=False):
        """Call `command` with a `Cloud`. The options are those of `Interruption.plan`."""
        self._index, self.interruption.stepped_s = index, trio.current_time()
        self.interruption.plan(intent_count_max, kills=kills)
        try:
            return await trio.to_thread.run_sync(command, Cloud(node.Client("/unused"), lambda: Signer(USER.account_id, USER)))
        finally:
            self.interruption.plan(math.inf)

    def time_ns(self):
        """A workflow's runner has the clock of its own machine."""
        return (RUNNING_AS.get() or self._world.hypervisors[self._index]).clock.now_ns()

    def time(self):
        return self.time_ns() / 1e9

    def sleep(self, duration_s):
        late_s = min(OVERSLEEP_SHARE * (trio.current_time() - self.interruption.stepped_s), OVERSLEEP_S_MAX)
        trio.from_thread.run(trio.sleep, duration_s + late_s)

    def handle_request(self, request):
        self.interruption.check()
        if self._index not in self._world.running:
            raise ConnectionRefusedError
        response = trio.from_thread.run(self._send, request)
        return httpx.Response(response.status, headers=response.headers, stream=httpx.ByteStream(response.body))

    async def _send(self, request):
        hypervisor, url = self._world.hypervisors[self._index], request.url
        if hypervisor not in self._apis:
            self._apis[hypervisor] = self._world.client(self._index)
        token = RUNNING_AS.set(hypervisor)
        try:
            with (
                trio.move_on_after(request.extensions["timeout"]["read"] or math.inf) as hypervisor.request_scope,
                self._world.running[self._index].faults.collecting(),
            ):
                response = await self._apis[hypervisor].request(
                    request.method, url.path, query=url.query.decode(), body=request.read(), headers=dict(request.headers)
                )
        except trio.TooSlowError:
            raise TimeoutError from None
        finally:
            RUNNING_AS.reset(token)
        if hypervisor.is_killed:
            raise ConnectionResetError
        if hypervisor.request_scope.cancelled_caught:
            raise TimeoutError
        if response.raised is not None:
            raise response.raised
        return response

    def _ask_guest(self, _api, vm_id, program, **_):
        world, index, deadline_s = self._world, self._world.holder(vm_id), trio.current_time() + WAKE_TIMEOUT_S
        # As on a node, a command wakes a sleeping guest.
        if index in world.running and (traffic := world.hypervisors[index].traffic.get(world.enclosing(vm_id))):
            traffic.arrive()
            while not ((process := world.process(index, vm_id)) and process.is_active) and trio.current_time() < deadline_s:
                self.sleep(0.1)
        process = world.process(index, vm_id)
        if process is None or not process.is_active:
            raise UnavailableError("the guest is not running")
        status, output = process.model.run(program.arguments)
        return Finished(status=status, output=output, errors=b"")

    def _run_program(self, _api, vm_id, program, **_):
        has_written = "written" in program.arguments and any(vm.rows for vm in self._world.processes() if vm.vm_id == vm_id)
        return Finished(status=int(has_written), output=b"", errors=b"")
