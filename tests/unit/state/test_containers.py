"""The replicated rules of app VMs and their containers."""

import itertools
import random

import pytest
from msgspec import UNSET
from msgspec.structs import asdict, replace

from formation.core.app import ServiceRelease, to_older_service
from formation.core.errors import UsageError
from formation.core.event import (
    ClaimReleased,
    ClaimRenewed,
    ClaimTransferred,
    GrantGiven,
    OwnershipTransferred,
    VmClaimed,
    VmDeleted,
    VmDesired,
    VmFailoverSet,
    VmReady,
    VmRecovered,
    VmRedefined,
    VmRenamed,
    VmResized,
    VmRestricted,
    VmSleepSet,
    VmSlept,
    VmStopped,
    VmSubmitted,
    VmTrialEnded,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
)
from formation.core.event.apps import release_event
from formation.core.event.jobs import VmExited
from formation.core.event.pins import Pin, VmPinned
from formation.core.event.volumes import VolumeAttached, VolumeCreated, VolumeDetached
from formation.core.grants import Role
from formation.core.ids import vm_id_of
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.spec import Desired, FailoverPolicy, VmPhase, VolumeSpec, WhenCutOff, check_vm_spec, definition_of
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.legacy import OPTIONS_VARIABLE, to_older_form
from formation.state.log.op import event_op, intent_op
from formation.state.log.validate import account_of
from formation.state.view import View
from formation.vmm.devices.boot_request import boot_digest
from tests.unit.state.machine.test_apply import REQUEST, Chain, block_hash, judged
from tests.unit.state.replicas import NOW_MS, USERS, make_signed_intent, node_id

OWNER, FRIEND = account_of(USERS[0]), account_of(USERS[1])
TTL_MS = 15_000
CLAIM = VmClaimed(why="it fits", ttl_ms=TTL_MS)
READY = VmReady(trace_id="", generation=0, address="", ports=(), boot_ms=1)
OPTIONS = GuestOptions(container=ContainerOptions(has_terminal=True))
DATA = VolumeSpec(name="data", size_gib=1, path="/data")


def request(name, **fields):
    return VmSubmitted(**asdict(REQUEST) | {"name": name, "publish": ()} | fields)


def container(name, app_vm_id, **fields):
    return request(name, **{"runs_in": "shop--vm", "runs_in_id": app_vm_id, "guest": OPTIONS, "failover_s": 0} | fields)


class Shop:
    """A placed app VM. One container joined it before its placement, and one after."""

    def __init__(self):
        self.chain, self._numbers = Chain(), itertools.count(2)
        self.state = self.chain.state
        self.state.features.recorded = "0.4.0"
        self.view = View(self.state, None)
        self.vm = self.create(request("shop--vm", is_app_vm=True, failover_s=15))
        self.web = self.create(container("shop-web", self.vm))
        assert not self.write(CLAIM, self.vm)
        self.db = self.create(container("shop-db", self.vm))

    def __getitem__(self, vm_id):
        """Return a record from the cached list, which must equal a direct read."""
        listed = next((each for each in self.view.vms() if each.vm_id == vm_id), None)
        assert listed == View(self.state, None).vm(vm_id)
        return listed

    @property
    def at_ms(self):
        return max(1, self.state.time_ms - NOW_MS)

    def reload(self):
        loaded = Chain()
        items = self.chain.items()
        loaded.tree.update(items)
        loaded.state.load_items((*item, value) for item, value in items.items())
        loaded.state.features.recorded = self.state.features.recorded
        self.chain, self.state, self.view = loaded, loaded.state, View(loaded.state, None)

    def signed(self, event, object_id="", *, user=0):
        intent = make_signed_intent(event, object_id, user=user, at_ms=self.at_ms)
        op = intent_op(intent, object_id or vm_id_of(intent.digest), op_class=event.op_class)
        return judged(event.topic.value, op, at_ms=self.at_ms)

    def submit(self, event, object_id="", *, user=0):
        return self.chain.height(self.signed(event, object_id, user=user))[0]

    def create(self, event):
        op = self.signed(event)
        assert self.chain.height(op) == [""]
        return op.object_id

    def write(self, event, vm_id, *, author=0):
        op = event_op(event, f"placement/{vm_id}" if event.verb.startswith("claim.") else vm_id)
        position = {"at_ms": self.at_ms, "seq": next(self._numbers), "prev": bytes(32)}
        return self.chain.height(judged(event.topic.value, op, author=author, **position))[0]

    def redefine(self, vm_id, *, user=0, trial_timeout_s=0, **changes):
        definition = replace(definition_of(self[vm_id].spec), **changes)
        return self.submit(VmRedefined(definition=definition, trial_timeout_s=trial_timeout_s), vm_id, user=user)


@pytest.fixture
def shop():
    return Shop()


@pytest.mark.parametrize("seed", range(5))
def test_containers_always_have_the_placement_of_their_app_vm(shop, seed):
    rng, holders = random.Random(seed), set()
    for _ in range(80):
        vm_id, other = rng.choice((shop.vm, shop.vm, shop.web)), node_id(rng.randrange(2))
        if rng.random() < 0.15:
            shop.submit(rng.choice((VmRecovered(), VmRestricted(only_on=(other,)), VmRestricted(only_on=()))), vm_id)
        else:
            events = (CLAIM, CLAIM, ClaimRenewed(), ClaimReleased(), ClaimTransferred(to=other))
            shop.write(rng.choice(events), vm_id, author=rng.randrange(2))
        shop.chain.height(after_ms=rng.choice((10, 10, 10, TTL_MS)))
        outer = shop[shop.vm]
        holders.add(outer.placement and outer.placement.node_id)
        for inner in (shop[shop.web], shop[shop.db]):
            assert (inner.placement, inner.spec.only_on) == (outer.placement, outer.spec.only_on)
    assert len(holders) > 1


def test_only_the_app_vm_is_claimed_and_only_its_holder_reports(shop):
    for event in (CLAIM, VmPinned(pin=Pin.PINNED)):
        assert shop.write(event, shop.web) == "a container has the placement of its app VM"
    assert shop.write(READY, shop.web, author=1) == "not the holder of the placement"
    assert not shop.redefine(shop.web, env={"A": "b"}, trial_timeout_s=60)
    verdict = VmTrialEnded(fence=shop[shop.vm].placement.fence, revision=1)
    assert shop.write(verdict, shop.web, author=1) == "not the holder of the placement"
    assert not shop.write(verdict, shop.web)


def test_a_status_survives_a_move_but_not_a_failover(shop):
    assert not shop.write(READY, shop.web)
    assert not shop.write(ClaimTransferred(to=node_id(1)), shop.vm)
    assert shop[shop.web].status.phase is VmPhase.RUNNING
    shop.chain.height(after_ms=2 * TTL_MS)
    assert not shop.write(CLAIM, shop.vm, author=2)
    assert shop[shop.web].status.phase is VmPhase.PLACING


def test_a_service_that_has_exited_stays_down_after_a_failover(shop):
    assert not shop.write(VmExited(trace_id="", generation=0, exit_status=0, exit_generation=0), shop.web)
    assert not shop.write(VmStopped(trace_id="", generation=0), shop.web)
    shop.chain.height(after_ms=2 * TTL_MS)
    assert not shop.write(CLAIM, shop.vm, author=2)
    assert (shop[shop.web].status.phase, shop[shop.web].status.exit_status) == (VmPhase.STOPPED, 0)


def test_running_containers_sleep_with_their_app_vm(shop):
    assert not shop.write(READY, shop.web) + shop.write(READY, shop.vm)
    for is_asleep in (True, False):
        assert not shop.write(VmSlept(trace_id="", generation=0, is_asleep=is_asleep, reserved_percent=25), shop.vm)
        assert (shop[shop.web].status.is_asleep, shop[shop.db].status.is_asleep) == (is_asleep, False)


def test_the_container_of_another_account_is_never_visible(shop):
    op = shop.signed(container("intruder", shop.vm), user=1)
    shop.state.certify(block_hash(op), (op,))
    assert shop[op.object_id] is None
    assert shop.chain.height(op) == ["the account has no app VM shop--vm"]


def test_a_container_needs_an_app_vm_of_its_architecture(shop):
    assert shop.submit(container("nested", shop.web, runs_in="shop-web")) == "shop-web is not the app VM shop-web"
    assert shop.submit(container("loose", UNSET)) == "the account has no app VM shop--vm"
    assert "is for arm64" in shop.submit(container("foreign", shop.vm, architecture="arm64"))


@pytest.mark.parametrize("fields", [{"volumes": (DATA,)}, {"failover_s": 60}, {"guest": None}, {"runs_in": UNSET}])
def test_invalid_containers(fields):
    with pytest.raises(UsageError, match="container"):
        check_vm_spec(container("web", "vm-id", **fields).spec)


def test_requests_for_the_whole_vm_need_a_role_on_it(shop):
    assert not shop.submit(GrantGiven(account=FRIEND, level=Role.MANAGER), shop.web)
    for event in (
        VmFailoverSet(policy=FailoverPolicy(failover_s=77, when_cut_off=WhenCutOff.STOP)),
        VmSleepSet(sleep_after_s=60),
    ):
        before = shop[shop.vm].spec
        assert shop.submit(event, shop.web, user=1).startswith("this changes all of shop--vm")
        assert shop[shop.vm].spec == before
        assert not shop.submit(event, shop.web)
        assert shop[shop.vm].spec != before


def test_a_manager_cannot_reach_the_other_containers(shop):
    assert not shop.submit(GrantGiven(account=FRIEND, level=Role.MANAGER), shop.web)
    mount = SharedMount(server="shop--vm", volume="data", path="/loot")
    for changes in ({"shared": (mount,)}, {"container": ContainerOptions(pid_of="shop-db")}):
        assert "only a container's owner" in shop.redefine(shop.web, user=1, guest=replace(OPTIONS, **changes))
    assert not shop.redefine(shop.web, user=1, env={"A": "b"})


def test_a_volume_stays_attached_while_any_container_mounts_it(shop):
    assert not shop.submit(VolumeCreated(name="data", size_gib=1), OWNER)
    assert not shop.submit(VolumeAttached(volume=DATA), shop.web) + shop.submit(VolumeAttached(volume=DATA), shop.db)
    assert shop.submit(VolumeRemoved(name="data"), shop.web) == "shop-db also uses volume data"
    assert not shop.submit(VolumeDetached(name="data"), shop.web)
    assert (mounted_volumes(shop[shop.web].spec), shop.view.volume(OWNER, "data").vm_id) == (set(), shop.vm)
    assert not shop.submit(VolumeDetached(name="data"), shop.db)
    assert (shop[shop.vm].spec.volumes, shop.view.volume(OWNER, "data").vm_id) == ((), "")


def test_a_request_with_a_void_part_changes_nothing(shop):
    assert not shop.submit(VolumeAdded(volume=DATA), shop.db)
    before = shop.view.vms(), shop.state.quotas.used(OWNER)
    assert "no volume named" in shop.submit(VolumeAttached(volume=replace(DATA, name="absent")), shop.web)
    assert "already has" in shop.submit(VolumeAdded(volume=replace(DATA, name="other")), shop.db)
    assert (shop.view.vms(), shop.state.quotas.used(OWNER)) == before


def test_a_start_reaches_the_app_vm(shop):
    assert not shop.submit(VmDesired(desired=Desired.STOPPED, generation=1), shop.vm)
    assert not shop.submit(VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1), shop.web)
    assert (shop[shop.vm].spec.desired, shop[shop.vm].spec.boot_generation) == (Desired.RUNNING, 0)


def test_a_new_size_restarts_a_container_but_not_an_app_vm(shop):
    outer, inner = boot_digest(shop[shop.vm].spec), boot_digest(shop[shop.web].spec)
    assert not shop.redefine(shop.vm, memory_mib=4096) + shop.submit(VmResized(vcpus=2, memory_mib=300), shop.web)
    spec = shop[shop.web].spec
    assert (spec.sizing.cpu_limit_millis, spec.guest.container.memory_limit_mib) == (2000, 300)
    assert (boot_digest(shop[shop.vm].spec) == outer, boot_digest(spec) == inner) == (True, False)


def test_an_older_client_s_update_keeps_the_options(shop):
    assert not shop.redefine(shop.web, guest=None, env={"A": "b"})
    assert shop[shop.web].spec.guest == OPTIONS


def older(event, **changes):
    spec = replace(to_older_form(event.spec), **changes)
    return VmSubmitted(**{name: getattr(spec, name) for name in VmSubmitted.__struct_fields__})


def test_an_older_client_creates_and_redefines_both_kinds(shop):
    outer = request("blog--vm", is_app_vm=True)
    outer_id = shop.create(older(outer))
    inner = container("blog-web", outer_id, runs_in="blog--vm")
    op = shop.signed(older(inner, failover_s=60))
    shop.state.certify(block_hash(op), (op,))
    assert shop[op.object_id].spec == inner.spec, "a node could claim it as a VM"
    assert shop.chain.height(op) == [""]
    for vm_id, event, guest in ((outer_id, outer, None), (op.object_id, inner, GuestOptions(container=ContainerOptions()))):
        assert shop[vm_id].spec == event.spec
        wanted = replace(event.spec, env={"A": "b"}, guest=guest)
        assert not shop.submit(VmRedefined(definition=definition_of(to_older_form(wanted))), vm_id)
        assert definition_of(shop[vm_id].spec) == definition_of(wanted)


def test_the_older_form_gives_no_further_rights(shop):
    event = container("shop-new", shop.vm)
    assert shop.submit(older(event), user=1) == "the account has no app VM shop--vm"
    assert "cannot have this" in shop.submit(older(event, volumes=(DATA,)))
    for text in ("", "[" * 9000, '{"pid_of": 1}', '{"unknown": 1}'):
        assert "is invalid" in shop.submit(older(event, env={OPTIONS_VARIABLE: text}))
    assert not shop.submit(GrantGiven(account=FRIEND, level=Role.MANAGER), shop.web)
    privileged = older(event, env={OPTIONS_VARIABLE: '{"is_privileged": true}'}).spec
    assert "only a container's owner" in shop.submit(VmRedefined(definition=definition_of(privileged)), shop.web, user=1)


def test_the_older_form_is_a_plain_vm_while_a_member_may_be_older(shop):
    shop.state.features.recorded = "0.3.0"
    event = older(request("blog--vm", is_app_vm=True))
    assert shop[shop.create(event)].spec == event.spec


def test_a_repeated_release_has_its_containers_and_no_stand_in_for_a_writer():
    guest = replace(OPTIONS, shared=(SharedMount(server="shop--vm", volume="data", path="/data"),))
    service = ServiceRelease(name="db", spec=container("shop-db", UNSET, guest=guest).spec, may_start_first=True)
    event = release_event(name="shop", after=0, services=[to_older_service(service)])
    assert event.content.services == (replace(service, may_start_first=False),)


def test_an_older_clients_release_stays_in_the_app_vm(shop):
    def member(service):
        return AppMember(app="blog", service=service)

    outer = shop.create(request("blog--vm", is_app_vm=True, app=member("app-vm")))
    inner = {"runs_in": "blog--vm", "depends_on": (Dependency(name="blog--vm"),)}
    first = shop.create(container("blog-db-next", outer, app=member("db"), **inner))
    db = request("blog-db", app=member("db"), volumes=(DATA,), named_volumes=("data",))
    event = release_event(name="blog", after=0, services=[ServiceRelease(name="db", spec=db.spec)])
    assert not shop.submit(event, OWNER) + shop.submit(VolumeCreated(name="data", size_gib=1), OWNER)
    assert not shop.submit(VmDeleted(), first)
    shop.reload()
    app_vm, service = shop.view.app(OWNER, "blog").releases[-1].services
    vm_id = shop.create(db)
    assert shop[outer].spec.volumes == app_vm.spec.volumes != ()
    assert shop[vm_id].spec == replace(service.spec, runs_in_id=outer)
    assert not shop.submit(VmRedefined(definition=replace(definition_of(db.spec), env={"A": "b"})), vm_id)
    assert (mounted_volumes(shop[vm_id].spec), shop[vm_id].spec.guest.container) == ({"data"}, OPTIONS.container)
    assert not shop.submit(replace(event, after=1, sets_layout=True), OWNER)
    assert shop.view.app(OWNER, "blog").releases[-1].services == event.content.services


@pytest.mark.parametrize("keeps_volumes", [UNSET, True])
def test_a_named_volume_is_detached_with_its_last_container(shop, keeps_volumes):
    assert not shop.submit(VolumeCreated(name="data", size_gib=1), OWNER)
    assert not shop.submit(VolumeAttached(volume=DATA), shop.web) + shop.submit(VolumeAttached(volume=DATA), shop.db)
    assert not shop.submit(VmDeleted(), shop.web)
    assert shop.view.volume(OWNER, "data").vm_id == shop.vm
    assert not shop.submit(VmDeleted(keeps_volumes=keeps_volumes), shop.db)
    assert shop.view.volume(OWNER, "data").vm_id == (shop.vm if keeps_volumes else "")


def test_a_manager_changes_the_disks_of_its_service_only(shop):
    assert not shop.submit(GrantGiven(account=FRIEND, level=Role.MANAGER), shop.web)
    events = (VolumeAdded(volume=DATA), VolumeGrown(name="data", size_gib=2), VolumeRemoved(name="data"))
    for event in (*events, VmResized(disk_gib=99)):
        assert not shop.submit(event, shop.web, user=1)
    for holder in (shop.db, shop.vm):
        assert not shop.submit(events[0], holder)
        before = shop.view.vms()
        assert all(shop.submit(event, shop.web, user=1) for event in (*events, VolumeDetached(name="data")))
        assert shop.view.vms() == before
        assert not shop.submit(events[-1], holder)


def test_an_app_vm_keeps_its_name_and_owner(shop):
    assert "cannot rename" in shop.submit(VmRenamed(name="other"), shop.vm)
    assert "share this vm" in shop.submit(OwnershipTransferred(to=FRIEND), shop.vm)


def test_a_transferred_container_leaves_its_app_vm_and_takes_no_volume(shop):
    offer = OwnershipTransferred(to=FRIEND)
    assert not shop.submit(VolumeAdded(volume=DATA), shop.db)
    assert "stays with its owner" in shop.submit(offer, shop.db)
    assert not shop.submit(offer, shop.web)
    assert shop[shop.web].spec.runs_in
    assert not shop.submit(offer, shop.web, user=1)
    assert (shop[shop.web].owner, check_vm_spec(shop[shop.web].spec).runs_in, shop[shop.web].placement) == (FRIEND, UNSET, None)


def test_a_container_that_loses_its_vpn_does_not_start_by_itself(shop):
    guest = GuestOptions(container=ContainerOptions(network_of="shop-web"))
    client = shop.create(replace(container("shop-client", shop.vm), guest=guest))
    assert not shop.submit(VmDeleted(), shop.vm)
    assert (shop[client].spec.desired, shop[shop.web].spec.desired) == (Desired.STOPPED, Desired.RUNNING)


def test_roles_on_all_services_reach_the_whole_vm_until_another_one_joins(shop):
    event = VmSleepSet(sleep_after_s=60)
    assert not shop.submit(GrantGiven(account=FRIEND, level=Role.MANAGER), shop.web)
    for role in (Role.OPERATOR, Role.MANAGER):
        assert shop.submit(event, shop.web, user=1)
        assert not shop.submit(GrantGiven(account=FRIEND, level=role), shop.db)
    assert not shop.submit(event, shop.web, user=1)
    assert shop.submit(VmDeleted(), shop.vm, user=1)
    shop.create(container("shop-new", shop.vm))
    assert shop.submit(event, shop.web, user=1)


def test_a_recovery_by_one_name_never_empties_another_services_volume(shop):
    assert not shop.submit(VolumeAdded(volume=DATA), shop.db)
    assert "would also empty volume data" in shop.submit(VmRecovered(), shop.web)
    assert not shop.submit(VmRecovered(), shop.db)


def test_deletions_after_a_checkpoint(shop):
    shop.reload()
    assert not shop.submit(VmDeleted(), shop.db)
    assert (shop.view.deleted_at(node_id(0)), shop[shop.web].placement.expires_ms > 0) == ((shop.db,), True)
    assert not shop.submit(VmDeleted(), shop.vm)
    assert (check_vm_spec(shop[shop.web].spec).runs_in, shop[shop.web].placement) == (UNSET, None)
    assert not shop.write(CLAIM, shop.web, author=1)
