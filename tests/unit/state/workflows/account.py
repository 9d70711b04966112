"""A state machine with an app, whose workflows a test signs as their owner or as a runner."""

from itertools import count

from msgspec.structs import replace

from formation.apps.planning.observed import Observed, ObservedVm
from formation.apps.planning.release import request_for
from formation.core.app import Outcome, Route, ServiceRelease
from formation.core.codec import sha256
from formation.core.event import CopiesPlanned, VmClaimed, VmRequested
from formation.core.event.apps import AppConcluded, release_event
from formation.core.event.volumes import VolumeCreated, VolumeTaken
from formation.core.event.workflows import WorkflowClaimed, WorkflowSaved, WorkflowStarted
from formation.core.ids import account_id_of, digest_of, vm_id_of
from formation.core.intent import sign_intent
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.workflow import Scope
from formation.core.spec import PortMap, VmPhase, VolumeSpec
from formation.state.log.op import intent_op
from formation.state.machine.workflows.authority import OUT_OF_SCOPE
from formation.state.view import View
from tests.unit.state.machine.copied_vm import HOLDER, CopiedVm, box
from tests.unit.state.machine.test_apply import REQUEST, Chain, judged, word
from tests.unit.state.replicas import NETWORK_ID, NOW_MS, USERS, make_signed_intent, node_id, signer, verify
from tests.wire.state_values import EVENTS

OWNER = account_id_of(USERS[0])
NEW_IMAGE, EVIL = digest_of(b"new"), digest_of(b"evil")
ADVERTISEMENT = next(event for event in EVENTS if event.verb == "node.advertised")


def service(app, name, **fields):
    spec = replace(REQUEST.spec, name=f"{app}-{name}", app=AppMember(app=app, service=name), networks=(app,), failover_s=0)
    return ServiceRelease(
        name=name, spec=replace(spec, secrets=digest_of(spec.name.encode()), **fields), aliases={app: (name,)}
    )


def database(app):
    volume = VolumeSpec(name=f"{app}-data", size_gib=1, path="/data")
    return service(app, "db", volumes=(volume,), named_volumes=(volume.name,), copies=CopyPolicy())


def changed(service, **fields):
    return replace(service, spec=replace(service.spec, **fields))


DB, BANK = database("shop"), database("bank")
WEB = replace(service("shop", "web", publish=(PortMap(80, "tcp", 8080),)), routes=(Route(key="shop.example.org", port=80),))


class Account(CopiedVm):
    """It has the apps `bank` and `shop` on node 0. `vm_id` is the shop's database, which has one point."""

    def __init__(self):
        self.chain, self._nonces, self.ids = Chain(verify), count(), {}
        self.state = self.chain.state
        self.view = View(self.state, None)
        for index in range(4):
            self.chain.height(word(replace(ADVERTISEMENT, version="0.4.0", labels={}), node_id(index), author=index))
        self.deploy("bank", BANK)
        self.deploy("shop", WEB, DB)

    def deploy(self, app, *services):
        assert not self.send(release_event(name=app, after=0, services=services, volumes=[f"{app}-data"], networks=[app]))
        assert not self.send(VolumeCreated(name=f"{app}-data", size_gib=1))
        for each in services:
            assert not self.send(request_for(each.spec))
        self.vm_id = self.ids[f"{app}-db"]
        assert not self.write(VmClaimed(why="it fits", ttl_ms=20_000))
        assert not self.write(VolumeTaken(volume_id=self.volume(f"{app}-data").volume_id, disk_id="", taken_ms=1))
        assert not self.write(CopiesPlanned(fence=self.fence, holders=(node_id(HOLDER),), sealed_keys=(box(),)))
        assert not self.record(disks=(f"{app}-data",))
        assert not self.send(AppConcluded(name=app, number=1, outcome=Outcome.APPLIED))

    def op(self, event, target=OWNER, *, key=USERS[0]):
        """`target` is an object id or a VM's name."""
        object_id = "" if isinstance(event, VmRequested) else self.ids.get(target, target)
        at_ms = self.state.time_ms - NOW_MS
        intent = make_signed_intent(event, object_id, at_ms=at_ms, nonce=next(self._nonces)).intent
        signed = sign_intent(signer(key), replace(intent, key=key), network_id=NETWORK_ID)
        object_id = vm_id_of(signed.digest) if isinstance(event, VmRequested) else object_id
        return judged(event.topic.value, intent_op(signed, object_id, op_class=event.op_class), at_ms=at_ms)

    def send(self, event, target=OWNER, *, key=USERS[0]):
        op = self.op(event, target, key=key)
        void = self.chain.height(op)[0]
        if isinstance(event, VmRequested) and not void:
            self.ids[event.name] = op.object_id
        return void

    def start(self, name, scope=None, **fields):
        self.name, app = name, "" if name.startswith("drill") else name.partition("/")[2]
        defaults = {"app": app, "after": self.observed(app).number, "nodes": (node_id(0), node_id(2)), "admits_own_nodes": True}
        return self.send(
            WorkflowStarted(name=name, workflow_id="1", kind="test", request=b"", scope=scope or Scope(), **defaults | fields)
        )

    def claim(self, author=0, **fields):
        fields = {"turn": self.workflow.turn + 1, "key": sha256(b"%d" % next(self._nonces))} | fields
        if not (void := self.write(WorkflowClaimed(name=self.name, workflow_id="1", **fields), author=author, object_id=OWNER)):
            self.key = fields["key"]
        return void

    def begin(self, name, scope=None, *, author=0):
        assert not self.start(name, scope)
        assert not self.claim(author)
        return self

    def run(self, event, target=OWNER):
        """Sign with the key of the last claim."""
        return self.send(event, target, key=self.key)

    def save(self, **fields):
        return self.run(WorkflowSaved(name=self.name, workflow_id="1", **fields))

    def refuses(self, event, target=OWNER):
        return self.run(event, target).startswith(OUT_OF_SCOPE)

    def permits(self, verb, target):
        return not self.state.authority.void_permit(self.workflow, verb, self.ids.get(target, target))

    def release(self, *services, **fields):
        fields = {"name": "shop", "volumes": ["shop-data"], "networks": ["shop"]} | fields
        return release_event(after=self.observed(fields["name"]).number, services=services, **fields)

    def observed(self, app="shop"):
        vms = {vm.spec.name: ObservedVm(record=vm, phase=VmPhase.RUNNING) for vm in self.view.vms()}
        return Observed(name=app, app=self.view.app(OWNER, app), vms=vms, networks={"shop": {}, "bank": {}})

    def volume(self, name):
        return self.view.volume(OWNER, name)

    @property
    def workflow(self):
        return self.view.workflow(OWNER, self.name)
