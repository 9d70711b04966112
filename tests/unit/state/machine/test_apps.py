"""The rules of apps in the final order, and the size of a release."""

import random
import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from formation.core.app import RELEASE_COUNT_MAX, SERVICE_COUNT_MAX, Outcome, Route, ServiceRelease
from formation.core.codec import encode
from formation.core.errors import DecodeError, UsageError
from formation.core.event.apps import (
    CONTENT_DEPTH_MAX,
    CONTENT_SIZE_MAX_BYTES,
    PACKED_SIZE_MAX_BYTES,
    RELEASE_VOLUME_COUNT_MAX,
    AppConcluded,
    AppProjectKept,
    AppReleased,
    AppRemoved,
    release_event,
    unpack_content,
)
from formation.core.event.volumes import VolumeCreated
from formation.core.health import HealthCheck
from formation.core.ids import account_id_of, digest_of
from formation.core.model.copies import CopyPolicy
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.spec import PortMap, VolumeSpec
from formation.node.submit import INTENT_SIZE_MAX_BYTES
from formation.state.app_records.cache import AppRecords
from formation.state.checkpoint.tree import ITEM_SIZE_MAX_BYTES
from tests.unit.state.machine.copied_vm import CopiedVm
from tests.unit.state.machine.test_apply import REQUEST, Chain, word
from tests.unit.state.replicas import USERS, make_signed_intent, node_id
from tests.unit.state.workflows.account import ADVERTISEMENT

OWNER, STRANGER = map(account_id_of, USERS[:2])


def service(number=0, *, text_size_bytes=60):
    """A service that uses most fields, with values that compress badly."""
    rng = random.Random(number)
    name, words = f"service-{number}", [rng.randbytes(text_size_bytes // 2).hex() for _ in range(2)]
    image, secrets, source, base, copied = (digest_of(rng.randbytes(8)) for _ in range(5))
    volumes = tuple(VolumeSpec(name=f"shop-{number}-{each}", size_gib=4, path=f"/var/lib/{name}/{each}") for each in range(3))
    spec = replace(
        REQUEST.spec,
        name=f"shop-{name}",
        image=image,
        image_name=f"ghcr.io/example/{name}:1.{number}",
        secrets=secrets,
        publish=(PortMap(80, "tcp", 8000 + number),),
        volumes=volumes,
        named_volumes=tuple(volume.name for volume in volumes),
        health=HealthCheck(command=("sh", "-c", words[0][:60])),
        process=ProcessSpec(args=("serve", words[1])),
        guest=GuestOptions(hostname=name),
        copies=CopyPolicy(),
        depends_on=tuple(Dependency(name=f"shop-service-{each}") for each in range(min(number, 4))),
        app=AppMember(app="shop", service=name),
    )
    routes = (Route(key=f"{name}.example.org", port=80),)
    return ServiceRelease(
        name=name, spec=spec, aliases={"shop": (name,)}, routes=routes, source=source, base_image=base, copied=copied
    )


class Shop(CopiedVm):
    def send(self, event, user=0):
        return self.submit(event, user=user, object_id=OWNER)

    def release(self, after, **fields):
        return self.send(release_event(name="shop", after=after, **{"services": (service(),)} | fields))

    def conclude(self, number, outcome=Outcome.APPLIED):
        return self.send(AppConcluded(name="shop", number=number, outcome=outcome))

    @property
    def app(self):
        return AppRecords(self.state.apps).get(OWNER, "shop")

    @property
    def outcomes(self):
        return {release.number: release.outcome.value for release in self.app.releases}


@pytest.fixture
def shop():
    return Shop()


def test_a_release_keeps_its_project_and_a_rollback_inherits_it(shop):
    first, second = (f"sha256:{digit * 64}" for digit in "12")
    assert "version 0.5.0" in shop.send(AppProjectKept(name="shop", number=1, project=first))
    for index in range(4):
        shop.chain.height(word(replace(ADVERTISEMENT, version="0.5.0", labels={}), node_id(index), author=index))
    assert "has no release 1" in shop.send(AppProjectKept(name="shop", number=1, project=first))
    for after in (0, 1):
        assert not shop.release(after)
    assert not shop.send(AppProjectKept(name="shop", number=1, project=first))
    assert not shop.send(AppProjectKept(name="shop", number=2, project=second))
    assert shop.send(AppProjectKept(name="shop", number=2, project=first), user=1)
    assert not shop.release(2, rollback_of=1)
    assert not shop.release(3)
    assert [release.project or None for release in shop.app.releases] == [first, second, first, None]


def test_only_an_unfinished_first_release_can_be_amended(shop):
    def amend(after):
        return shop.send(replace(release_event(name="shop", after=after, services=(service(), service(1))), amends=True))

    assert "version 0.4.0" in amend(0)
    for index in range(4):
        shop.chain.height(word(replace(ADVERTISEMENT, version="0.4.0", labels={}), node_id(index), author=index))
    assert "no unfinished first release" in amend(0)
    assert not shop.release(0, pending_services=["service-1"])
    assert shop.app.releases[0].pending_services == ("service-1",)
    assert not amend(1)
    [release] = shop.app.releases
    assert (shop.outcomes, len(release.services), bool(release.pending_services)) == ({1: "applying"}, 2, False)
    assert not shop.conclude(1)
    assert "no unfinished first release" in amend(1)
    assert not shop.release(1)
    assert "no unfinished first release" in amend(2)


def test_only_the_first_of_two_releases_that_were_planned_together_counts(shop):
    assert not shop.release(0, origin="a")
    assert "newest release is now 1" in shop.release(0, origin="b")
    assert "newest release is now 1" in shop.send(AppRemoved(name="shop", after=0))
    assert [(each.origin, each.services) for each in shop.app.releases] == [("a", (service(),))]


def test_a_superseded_client_cannot_conclude(shop):
    assert not shop.release(0)
    assert not shop.release(1)
    assert "newest release is now 2" in shop.conclude(1)
    assert shop.outcomes == {1: "failed", 2: "applying"}
    assert "superseded by release 2" in shop.app.releases[0].reason
    assert not shop.conclude(2, Outcome.REMOVED)
    assert "release 2 is now removed" in shop.conclude(2)
    assert "cannot be concluded" in shop.conclude(2, Outcome.APPLYING)


def test_the_last_applied_release_outlives_any_number_of_failed_ones(shop):
    for number in range(1, 16):
        assert not shop.release(number - 1)
        assert not shop.conclude(number, Outcome.APPLIED if number <= 2 else Outcome.REVERTED)
    assert list(shop.outcomes) == [2, *range(7, 16)]
    assert not shop.release(15, rollback_of=2)
    assert not shop.conclude(16)
    assert not shop.release(16)
    assert list(shop.outcomes) == list(range(8, 18))


def test_an_app_remembers_earlier_volumes_for_as_long_as_they_exist(shop):
    assert not shop.release(0, volumes=("data", "never-created"))
    assert not shop.send(VolumeCreated(name="data", size_gib=1))
    assert not shop.release(1, volumes=("logs",))
    assert shop.app.volumes == ("data", "logs")


def test_another_account_cannot_change_an_app(shop):
    assert not shop.release(0)
    assert shop.send(AppRemoved(name="shop", after=1), user=1)
    assert "no app named" in shop.submit(AppRemoved(name="shop", after=1), user=1, object_id=STRANGER)
    assert shop.outcomes == {1: "applying"}


def test_a_reader_decodes_an_app_once_per_change_and_forgets_a_removed_one(shop):
    records = AppRecords(shop.state.apps)
    assert not shop.release(0)
    (applying,) = records.all()
    assert records.get(OWNER, "shop") is applying
    assert not shop.conclude(1)
    assert records.get(OWNER, "shop").releases[0].outcome is Outcome.APPLIED
    assert not shop.send(AppRemoved(name="shop", after=1))
    assert records.all() == ()
    assert not records._decoded


def test_an_app_survives_a_snapshot_and_leaves_nothing_behind(shop):
    used = shop.state.quotas.used(OWNER)
    assert "app" not in {section for section, _ in shop.chain.items()}
    assert not shop.release(0, volumes=("data",))
    shop.chain.items()
    loaded = Chain()
    loaded.state.load_items((item.section, item.id, item.value) for item in shop.chain.tree.items())
    assert AppRecords(loaded.state.apps).all() == (shop.app,)
    assert not shop.send(AppRemoved(name="shop", after=1))
    shop.chain.items()
    assert (AppRecords(shop.state.apps).all(), shop.state.quotas.used(OWNER)) == ((), used)
    assert "app" not in {item.section for item in shop.chain.tree.items()}


def test_the_largest_releases_fit_an_intent_and_an_item_and_use_up_the_quota(shop):
    volumes = tuple(f"{number:020}" for number in range(RELEASE_VOLUME_COUNT_MAX))
    event = AppReleased(
        name="a" * 63, after=0, packed=bytes(PACKED_SIZE_MAX_BYTES), size_bytes=CONTENT_SIZE_MAX_BYTES, volumes=volumes
    )
    assert len(make_signed_intent(event, OWNER).signed.raw) < INTENT_SIZE_MAX_BYTES - 1024
    for after in range(RELEASE_COUNT_MAX):
        assert not shop.send(replace(event, after=after))
        assert not shop.send(AppConcluded(name=event.name, number=after + 1, outcome=Outcome.FAILED, reason="𝄞" * 1024))
    assert len(encode(shop.state.apps.dump(f"{OWNER}/{event.name}"))) < ITEM_SIZE_MAX_BYTES
    assert "cannot decode" in AppRecords(shop.state.apps).get(OWNER, event.name).releases[0].reason
    voids = [shop.send(replace(event, name=f"app-{number}")) for number in range(20)]
    assert "quota" in voids[-1]
    assert not shop.send(AppConcluded(name="app-0", number=1, outcome=Outcome.FAILED, reason="x" * 1024))


def test_the_most_services_fit_with_room_to_spare():
    services = tuple(map(service, range(SERVICE_COUNT_MAX)))
    event = release_event(name="shop", after=0, services=services)
    assert event.content.services == services
    assert len(event.packed) < PACKED_SIZE_MAX_BYTES * 0.6


@pytest.mark.parametrize(
    ("services", "why"),
    [
        ([service(number, text_size_bytes=12_000) for number in range(10)], "too large to record"),
        ([service()] * (SERVICE_COUNT_MAX + 1), "too many services"),
        ([service(), replace(service(), name="other")], "two services have the VM name"),
        ([replace(service(), routes=(Route(key="no host"),))], "service service-0: cannot publish"),
        ([replace(service(), spec=replace(service().spec, image="latest"))], "service service-0: "),
    ],
)
def test_a_release_that_cannot_be_recorded_is_refused_while_planning(services, why):
    with pytest.raises(UsageError, match=why):
        release_event(name="shop", after=0, services=services)


@given(st.binary(max_size=8), st.integers(0, 4000), st.booleans())
def test_damaged_content_raises_only_decode_errors(noise, at, is_inside):
    text = msgspec.json.encode({"services": [service()]})
    packed = zlib.compress(text := text[:at] + noise + text[at:] if is_inside else text)
    try:
        content = unpack_content(packed if is_inside else packed[: at // 8] + noise + packed[at // 8 :], len(text))
    except DecodeError:
        assert noise
    else:
        assert len(content.services) <= 1


def test_content_is_not_decompressed_beyond_its_declared_size():
    with pytest.raises(DecodeError, match="declared size"):
        unpack_content(zlib.compress(b"{}" + b" " * 1_000_000), 2)


@given(st.text('[]{}"\\x'), st.sampled_from([1, CONTENT_DEPTH_MAX - 1, CONTENT_DEPTH_MAX, 500, 100_000]))
def test_the_state_machine_reads_content_only_up_to_a_fixed_depth(origin, depth):
    services = [{"name": "db", "spec": {"named_volumes": ["data"]}}]
    text = msgspec.json.encode({"origin": origin, "unknown": msgspec.Raw(b"[" * depth + b"]" * depth), "services": services})
    event = AppReleased(name="shop", after=0, packed=zlib.compress(text), size_bytes=len(text))
    assert event.volumes_by_service == ({"db": ("data",)} if depth < CONTENT_DEPTH_MAX else {})
