"""A malicious runner of a release or a removal can do only what its owner has signed."""

import pytest
from msgspec.structs import replace

from formation.apps.engine.scopes import change_scope
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import Target
from formation.core import event as events
from formation.core.app import Outcome
from formation.core.event import RecordKind, Writer
from formation.core.event.apps import AppConcluded, AppRemoved
from formation.core.event.volumes import RestoredVolume, VolumeAttached, VolumeCreated, VolumeDeleted, VolumesRestored
from formation.core.health import HealthCheck
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.model.guest_exec import BUSYBOX, READ_NOTES, Program
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.listeners import listeners_program
from formation.core.share import ShareSpec
from formation.core.spec import Desired, FailoverPolicy, PortMap, VolumeSpec, WhenCutOff, definition_of
from formation.node.features.guest.probes import is_probe
from formation.state.machine.accounts import Actor
from formation.state.machine.workflows.authority import OUT_OF_SCOPE
from formation.state.machine.workflows.changes import STAND_IN_COUNT_MAX
from tests.unit.state.replicas import node_id
from tests.unit.state.workflows.account import BANK, DB, EVIL, NEW_IMAGE, OWNER, WEB, Account, changed, database
from tests.wire.state_values import EVENTS

NEW_WEB = changed(WEB, image=NEW_IMAGE)
STAND_IN = replace(NEW_WEB.spec, name="shop-web-next", stands_in_for="shop-web", publish=(PortMap(80, "tcp", 0),))
OTHER_DEFINITIONS = [
    {"image": EVIL},
    {"process": ProcessSpec(args=("sh",))},
    {"process": ProcessSpec(entrypoint=())},
    {"health": HealthCheck(command=("sh",))},
    {"env": {"DEBUG": ""}},
    {"secrets": BANK.spec.secrets},
    {"secrets": DB.spec.secrets},
    {"shares": (ShareSpec(name="home", path="/home"),)},
    {"publish": (PortMap(22, "tcp", 0),)},
    {"local_ports": (PortMap(22, "tcp", 0),)},
    {"guest": GuestOptions(shared=(SharedMount(server="bank-db", volume="bank-data", path="/www"),))},
]
OTHER_VMS = [
    {"name": "bank-web"},
    {"name": "bank-db-next", "stands_in_for": "bank-db"},
    {"name": "shop-web", "stands_in_for": ""},
    {"app": None},
    {"app": BANK.spec.app},
    {"networks": ("shop", "bank")},
    {"only_on": (node_id(3),)},
    {"volumes": DB.spec.volumes, "named_volumes": ("shop-data",)},
]


@pytest.fixture
def account():
    account = Account()
    target = Target(services=(NEW_WEB, DB), volumes={"shop-data": 1}, networks=("shop",))
    return account.begin("change/shop", change_scope(account.observed(), target, events=[account.release(NEW_WEB, DB)]))


def test_the_release_and_the_way_back_are_permitted(account):
    assert not account.run(account.release(NEW_WEB, DB))
    assert not account.run(events.PointNamed(number=1, name="before-release-2"), "shop-db")
    assert not account.run(request_for(STAND_IN))
    assert not account.run(events.ClaimMade(ttl_ms=0, note="to=shop-web:80"), "ingress/shop.example.org")
    assert not account.run(events.ValuePut(value=b"web"), f"{OWNER}/net/shop/alias/{account.ids['shop-web']}")
    for each in (NEW_WEB, WEB):
        assert not account.run(events.VmRedefined(definition=definition_of(each.spec)), "shop-web")
    assert not account.run(events.VmDeleted(), "shop-web-next")
    assert not account.run(AppConcluded(name="shop", number=2, outcome=Outcome.REVERTED))


def test_an_applied_release_leaves_only_tidying(account):
    assert not account.run(account.release(NEW_WEB, DB))
    assert not account.run(AppConcluded(name="shop", number=2, outcome=Outcome.APPLIED))
    assert account.refuses(events.VmDeleted(), "shop-web")
    assert not account.permits("vm.attach", "shop-web")
    assert not account.run(events.ValueRemoved(seen=(bytes(32),)), f"{OWNER}/activity/release/shop")


def test_a_restore_counts_once():
    account = Account()
    volume = RestoredVolume(name="shop-data", size_gib=1, node_id=node_id(0), point=PointRef(account.vm_id, 1))
    restore = VolumesRestored(volumes=(volume,))
    account.begin("change/shop", change_scope(account.observed(), Target(services=(WEB, DB)), events=[restore]))
    assert "is attached" in account.run(restore)
    assert not account.run(events.VmDeleted(), "shop-db")
    assert account.refuses(VolumesRestored(volumes=(replace(volume, node_id=node_id(3)),)))
    assert not account.run(restore)
    assert account.refuses(restore)
    assert not account.run(request_for(DB.spec))


def test_stand_ins_are_limited(account):
    for number in range(STAND_IN_COUNT_MAX):
        assert not account.run(request_for(replace(STAND_IN, name=f"shop-web-{number:06}-next")))
    assert account.refuses(request_for(STAND_IN))


def test_no_other_vm_can_be_made(account):
    for fields in OTHER_DEFINITIONS:
        assert account.refuses(events.VmRedefined(definition=definition_of(replace(NEW_WEB.spec, **fields))), "shop-web"), (
            fields
        )
        assert account.refuses(account.release(changed(NEW_WEB, **fields), DB)), fields
    for fields in (*OTHER_DEFINITIONS, *OTHER_VMS, {"from_point": PointRef(account.ids["bank-db"], 1)}):
        assert account.refuses(request_for(replace(STAND_IN, **fields))), fields


def test_nothing_else_can_be_reached_or_deleted(account):
    assert not account.send(events.PointNamed(number=1, name="precious"), "shop-db")
    assert not account.send(events.VolumeAdded(volume=VolumeSpec(name="added", size_gib=1, path="/added")), "shop-db")
    for event, target in [
        (events.VmDeleted(), "shop-db"),
        (events.PointNamed(number=1, name=""), "shop-db"),
        (events.PointNamed(number=1, name="before-release-2"), "bank-db"),
        (events.PointRemoved(number=1), "shop-db"),
        (events.BackupSetRemoved(), "shop-db"),
        (events.VmCopiesSet(policy=CopyPolicy(hourly=0, daily=0)), "shop-db"),
        (events.VmFailoverSet(policy=FailoverPolicy(failover_s=30, when_cut_off=WhenCutOff.RUN)), "shop-db"),
        (events.VmRestricted(only_on=(node_id(0), node_id(3))), "shop-db"),
        (events.VmRecovered(), "shop-db"),
        (events.VmUpdated(image=EVIL), "shop-db"),
        (events.GrantGiven(account=OWNER, level=1), "shop-db"),
        (events.VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1, restore="old"), "shop-db"),
        (events.NetworkAttached(name="bank"), "shop-web"),
        (VolumeAttached(volume=BANK.spec.volumes[0]), "shop-web"),
        (VolumeCreated(name="other", size_gib=1), OWNER),
        (VolumeDeleted(volume_id=account.volume("shop-data").volume_id), OWNER),
        (AppConcluded(name="shop", number=1, outcome=Outcome.REMOVED), OWNER),
        (AppRemoved(name="shop", after=1), OWNER),
        (events.ClaimMade(ttl_ms=0, note="to=shop-web:80"), "ingress/bank.example.org"),
        (events.ClaimMade(ttl_ms=0, note="to=shop-db:5432"), "ingress/shop.example.org"),
        (events.ValuePut(value=b"allow"), f"{OWNER}/net/shop/in/any/any"),
        (events.ValueRemoved(seen=(bytes(32),)), f"{OWNER}/net/shop/in/any/any"),
        (events.ValuePut(value=b"db"), f"{OWNER}/net/bank/alias/{account.vm_id}"),
    ]:
        assert account.refuses(event, target), event


@pytest.mark.parametrize("name", ["change/blog", "update/blog", "expiry/shop", "drill/node/target"])
def test_no_kind_of_event_reaches_another_app_or_the_account(name):
    account = Account()
    account.deploy("blog", database("blog"))
    account.begin(name, change_scope(account.observed("blog"), None)).save(is_changing=True)
    targets = {RecordKind.VM: account.ids["shop-db"], RecordKind.VALUE: f"{OWNER}/net/shop", RecordKind.CLAIM: "ingress/80"}
    actor = Actor(node_id=node_id(0), account_id=OWNER, key=account.key)
    for event in (each for each in EVENTS if each.writer in (Writer.ACCOUNT, Writer.ANY)):
        assert account.state.authorise(actor, event, targets.get(event.record, OWNER)).startswith(OUT_OF_SCOPE), event
    assert not any(account.permits(verb, "shop-db") for verb in ("vm.exec", "vm.attach", "backup.read", "disk.export"))


@pytest.mark.parametrize("deleted", [(), ("shop-data",)])
def test_a_removal_creates_nothing_and_deletes_only_confirmed_volumes(deleted):
    account = Account()
    account.begin("change/shop", change_scope(account.observed(), None, deleted_volumes=deleted))
    assert not account.run(AppConcluded(name="shop", number=1, outcome=Outcome.REMOVED))
    assert not account.run(events.VmDeleted(), "shop-db")
    assert account.refuses(request_for(DB.spec))
    assert account.refuses(VolumeDeleted(volume_id=account.volume("bank-data").volume_id))
    account.run(VolumeDeleted(volume_id=account.volume("shop-data").volume_id))
    assert (account.volume("shop-data") is None) is bool(deleted)


def test_permits_export_no_data(account):
    assert all(account.permits(verb, "shop-db") for verb in ("vm.attach", "backup.create", "vm.exec"))
    assert account.permits("backup.app", "shop")
    assert not account.permits("backup.app", "bank")
    for verb in ("backup.read", "backup.import", "disk.export", "vm.migrate", "secrets.change", "backup.targets", "image.work"):
        assert not account.permits(verb, "shop-db")
    assert not account.state.authority.may_run_commands(account.workflow)
    assert not account.state.authority.may_remove_disk(account.workflow, "disk-a", "shop-data")


def test_a_probe_takes_no_further_argument_or_variable():
    listeners = listeners_program(BUSYBOX, 80, 443)
    assert is_probe(READ_NOTES)
    assert is_probe(Program(arguments=listeners))
    assert not is_probe(Program(arguments=(*listeners, "-e", ".", "/data/db")))
    assert not is_probe(Program(arguments=listeners, variables=("LD_PRELOAD=/tmp/a",)))
