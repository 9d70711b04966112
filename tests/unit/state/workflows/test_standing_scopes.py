"""A malicious runner of an update, a drill or an expiry cannot take over a real app, volume or network."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.clones.target import clone_target
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import Target
from formation.client.images.names import unique_name
from formation.core.app import Outcome, Route
from formation.core.event import NetworkAttached, ValuePut, VmDeleted, VmRedefined
from formation.core.event.apps import AppConcluded, AppRemoved
from formation.core.event.volumes import RestoredVolume, VolumeDeleted, VolumesRestored
from formation.core.model.copies import PointRef
from formation.core.model.workload.clone import clone_network_name, clone_volume_name
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.workflow import Scope
from formation.core.spec import PortMap, VmSpec, definition_of
from formation.core.spec.app_vm import with_containers
from formation.core.spec.facts import IMAGE_FIELDS, to_plain
from formation.core.spec.layout import container_spec
from tests.unit.state.replicas import node_id
from tests.unit.state.workflows.account import DB, EVIL, NEW_IMAGE, OWNER, WEB, Account, changed, service
from tests.unit.state.workflows.test_change_scope import NEW_WEB, OTHER_DEFINITIONS
from tests.wire.state_values import EVENTS

CLONES = {"update/shop": "shop--rehearsal", "drill/node/target": "shop--drill"}
BEYOND_IMAGES = [fields for fields in OTHER_DEFINITIONS if fields.keys().isdisjoint(IMAGE_FIELDS)]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["shared", "path", "service"]), inner),
    max_leaves=5,
)


def updating():
    account = Account().begin("update/shop")
    assert not account.save(is_changing=True)
    return account


def restore(set_id, number=1, *, name="shop-data", node=0, **fields):
    volume = RestoredVolume(name=name, size_gib=1, node_id=node_id(node), point=PointRef(set_id, number), **fields)
    return VolumesRestored(volumes=(volume,))


def cloned(name, *services):
    return clone_target(name, Target(services=services)).services


def test_an_update_changes_only_images_and_only_while_it_is_changing():
    account = Account().begin("update/shop", Scope(excluded=("db",)))
    redefinition = VmRedefined(definition=definition_of(NEW_WEB.spec))
    assert account.refuses(account.release(NEW_WEB, DB))
    assert not account.save(is_changing=True)
    assert account.refuses(redefinition, "shop-web")
    for fields in (*BEYOND_IMAGES, {"image_name": "other:latest"}, {"networks": ("bank",)}, {"publish": ()}):
        assert account.refuses(account.release(changed(NEW_WEB, **fields), DB)), fields
    assert account.refuses(account.release(replace(NEW_WEB, routes=(Route(key="22", port=22),)), DB))
    assert account.refuses(account.release(NEW_WEB, changed(DB, image=NEW_IMAGE)))
    assert account.refuses(account.release(NEW_WEB))
    assert account.refuses(account.release(NEW_WEB, DB, volumes=["bank-data"]))
    assert account.refuses(account.release(NEW_WEB, DB, networks=["bank"]))
    assert not account.run(account.release(NEW_WEB, DB))
    assert not account.run(redefinition, "shop-web")
    assert account.refuses(AppConcluded(name="shop", number=2, outcome=Outcome.REMOVED))
    assert not account.run(AppConcluded(name="shop", number=2, outcome=Outcome.APPLIED))
    assert [each.is_unattended for each in account.observed().releases] == [UNSET, True]


def test_an_update_follows_the_owners_releases_and_pins():
    account, pinned = Account(), changed(DB, image_name=f"postgres@{EVIL}")
    assert not account.start("update/shop")
    assert not account.send(account.release(WEB, pinned))
    assert not account.claim()
    assert not account.save(is_changing=True)
    assert account.refuses(account.release(NEW_WEB, DB))
    assert not account.send(AppConcluded(name="shop", number=2, outcome=Outcome.APPLIED))
    assert account.refuses(account.release(NEW_WEB, DB))
    assert account.refuses(account.release(WEB, changed(pinned, image=NEW_IMAGE)))
    assert not account.run(account.release(NEW_WEB, pinned))


def test_an_update_follows_an_older_clients_release_in_an_app_vm():
    """That release lacks the app VM, so the facts come from the VMs that run."""
    account, web = Account(), service("blog", "web")
    app_vm = replace(service("blog", "vm", is_app_vm=True).spec, secrets="", networks=(), memory_mib=128)
    container = container_spec(web.spec, app_vm, ContainerOptions())
    assert not account.send(request_for(with_containers(app_vm, [container], {})))
    assert not account.send(request_for(replace(container, runs_in_id=account.ids["blog-vm"])))
    blog = {"name": "blog", "volumes": (), "networks": ()}
    assert not account.send(account.release(web, **blog))
    assert not account.send(AppConcluded(name="blog", number=1, outcome=Outcome.APPLIED))
    assert not account.begin("update/blog").save(is_changing=True)
    outer, inner = account.observed("blog").applied.services
    assert account.refuses(account.release(changed(outer, env={"A": "1"}), inner, **blog))
    assert not account.run(replace(account.release(outer, changed(inner, image=NEW_IMAGE), **blog), sets_layout=True))


def test_an_update_leaves_a_built_image_alone():
    account, built = updating(), next(event for event in EVENTS if event.verb == "image.built")
    assert not account.write(replace(built, name=unique_name("shop", "web"), built_by=node_id(0)), object_id=WEB.spec.image)
    assert account.refuses(account.release(NEW_WEB, DB))


def test_an_update_returns_only_to_its_own_data():
    account = Account().begin("update/shop")
    assert not account.record(disks=("shop-data",))
    assert not account.save(is_changing=True)
    assert not account.run(VmDeleted(), "shop-db")
    displaced = account.volume("shop-data").disk_id
    assert account.refuses(restore(account.vm_id, 1))
    assert account.refuses(restore(account.vm_id, 2, node=3))
    assert account.refuses(restore(account.ids["bank-db"]))
    assert account.refuses(restore(account.ids["bank-db"], name="bank-data"))
    assert account.refuses(VolumeDeleted(volume_id=account.volume("shop-data").volume_id))
    assert not account.state.authority.may_remove_disk(account.workflow, displaced, "shop-data")
    assert not account.run(restore(account.vm_id, 2))
    assert account.state.authority.may_remove_disk(account.workflow, displaced, "shop-data")
    assert not account.run(request_for(DB.spec))


@pytest.mark.parametrize("name", CLONES)
def test_a_clone_is_sealed_and_serves_only_what_its_original_does(name):
    account, clone = Account().begin(name, author=2), CLONES[name]
    web, db = cloned(clone, WEB, DB)
    for fields in (
        *BEYOND_IMAGES,
        {"is_sealed": UNSET},
        {"name": "shop-web-2"},
        {"name": f"{clone}-another"},
        {"stands_in_for": "shop-web", "name": "shop-web-next"},
        {"networks": ("shop",)},
        {"local_ports": (PortMap(80, "tcp", 8080),)},
        {"volumes": db.spec.volumes, "named_volumes": db.spec.named_volumes},
    ):
        assert account.refuses(request_for(replace(web.spec, **fields))), fields
        assert account.refuses(account.release(changed(web, **fields), name=clone, volumes=(), networks=())), fields
    assert account.refuses(request_for(replace(db.spec, volumes=DB.spec.volumes, named_volumes=("shop-data",))))
    assert account.refuses(account.release(web, name=clone, networks=()))
    assert account.refuses(ValuePut(value=b""), f"{OWNER}/net/{clone_network_name(clone, 'shop')}/device/laptop")
    assert not account.run(account.release(web, db, name=clone, volumes=db.spec.named_volumes, networks=db.spec.networks))
    assert not account.run(request_for(web.spec))
    assert account.refuses(NetworkAttached(name="shop"), web.spec.name)
    newer = VmRedefined(definition=definition_of(replace(web.spec, image=NEW_IMAGE)))
    assert account.refuses(newer, web.spec.name) is name.startswith("drill")
    assert not account.run(VmDeleted(), web.spec.name)
    assert not account.run(AppRemoved(name=clone, after=1))


@pytest.mark.parametrize("name", CLONES)
def test_a_clone_gets_only_its_originals_data_on_a_trusted_node(name):
    account = Account().begin(name, author=2)
    copy = {"name": clone_volume_name(CLONES[name], "shop-data"), "source_name": "shop-data"}
    assert account.refuses(restore(account.ids["bank-db"], **copy))
    assert account.refuses(restore(account.ids["bank-db"], **copy | {"source_name": "bank-data"}))
    assert account.refuses(restore(account.vm_id, node=1, **copy))
    assert account.refuses(restore(account.vm_id, node=2, **copy)) is name.startswith("drill")
    assert not account.run(restore(account.vm_id, **copy))


def test_an_expiry_only_removes_its_clone_and_not_early():
    account, (web,) = Account(), cloned("old", WEB)
    assert not account.start("expiry/old", due_ms=account.state.time_ms + 600_000)
    assert not account.send(account.release(web, name="old", volumes=(), networks=()))
    assert not account.send(request_for(web.spec))
    assert "not expired" in account.claim()
    account.wait(600)
    assert not account.claim()
    assert not account.permits("vm.exec", "old-web")
    assert not account.run(VmDeleted(), "old-web")
    assert account.refuses(request_for(web.spec))
    assert not account.run(AppRemoved(name="old", after=1))


def test_no_content_of_a_release_makes_the_rules_raise():
    account = updating()

    @given(st.sampled_from([WEB, *cloned("shop--rehearsal", WEB)]), st.sampled_from(VmSpec.__struct_fields__), JSON)
    def check(service, field, value):
        plain = to_plain(service)
        plain["spec"][field] = value
        text = msgspec.json.encode({"services": [plain, to_plain(DB)], "origin": ""})
        event = replace(template, name=service.spec.app.app, packed=zlib.compress(text), size_bytes=len(text))
        account.state.authority.void_reason(account.workflow, event, OWNER)

    template = account.release(volumes=())
    check()
