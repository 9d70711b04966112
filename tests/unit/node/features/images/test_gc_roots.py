from __future__ import annotations

import msgspec

from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease
from formation.core.ids import Digest, NodeId, digest_of
from formation.core.model.copies import BackupSet, Point
from formation.core.model.images.tag import ImageTag, parse_tag
from formation.core.model.workload.trial import Trial
from formation.core.spec import ImageRecord, Placement, Resources, ValueRecord, VmRecord, definition_of
from formation.node.features.images.gc_roots import image_needs
from formation.pack.store.gc_policy import Protection
from tests.unit.vmm.fakes import record

HERE = NodeId("here")


class View:
    def __init__(
        self,
        images: tuple[ImageRecord, ...],
        vms: tuple[VmRecord, ...] = (),
        tags: tuple[ImageTag, ...] = (),
        values: tuple[ValueRecord, ...] = (),
    ) -> None:
        self._images, self._vms, self._tags, self._values = images, vms, tags, values
        self.sets: tuple[BackupSet, ...] = ()
        self.app_records: tuple[AppRecord, ...] = ()

    def workflows(self) -> tuple[()]:
        return ()

    def apps(self) -> tuple[AppRecord, ...]:
        return self.app_records

    def values_below(self, prefix: str) -> tuple[ValueRecord, ...]:
        return tuple(value for value in self._values if value.key.startswith(prefix))

    def image_tags(self) -> tuple[ImageTag, ...]:
        return self._tags

    def backup_sets(self) -> tuple[BackupSet, ...]:
        return self.sets

    def images(self) -> tuple[ImageRecord, ...]:
        return self._images

    def vms(self) -> tuple[VmRecord, ...]:
        return self._vms


def image(name: str, built_ms: int, *holders: str) -> ImageRecord:
    return ImageRecord(
        digest=digest_of(f"{name}{built_ms}".encode()),
        name=name,
        size_bytes=1,
        built_by="n",
        built_ms=built_ms,
        resources=Resources(vcpus=1, memory_mib=256, disk_gib=1),
        expose=(),
        holders=holders,
    )


def vm_of(used: ImageRecord, node_id: str) -> VmRecord:
    placement = Placement(node_id=node_id, why="", hlc=1, fence=(1, 0), expires_ms=0)
    return msgspec.structs.replace(record(image=used.digest), placement=placement)


def holds(view: View, *images: ImageRecord) -> list[Protection]:
    needs = image_needs(view, HERE, [Digest(each.digest) for each in images])
    return [max((need.hold for need in needs[Digest(each.digest)]), default=Protection.NONE) for each in images]


def test_a_name_keeps_its_newest_image_only() -> None:
    """The hold is stronger when no other node has a copy."""
    old, new, shared = image("a", 1, HERE), image("a", 2, HERE), image("b", 1, HERE, "other")
    assert holds(View((new, old, shared)), old, new, shared) == [Protection.NONE, Protection.KEPT, Protection.NAMED]


def test_a_vm_keeps_its_previous_image_for_a_revert_or_rollback() -> None:
    old, new = image("a", 1, HERE, "b", "c"), image("a", 2, HERE)
    vm, previous = vm_of(new, HERE), definition_of(vm_of(old, HERE).spec)
    trial = Trial(revision=1, timeout_s=60, previous_boot_revision=0, previous_root_revision=0)
    for each, expected in ((trial, Protection.USED), (None, Protection.KEPT)):
        updated = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, previous=previous, trial=each))
        assert holds(View((old, new), (updated,)), old) == [expected]


def test_a_name_keeps_the_newest_build_of_each_account() -> None:
    """Otherwise another account could have a node delete the only copy, by building a newer image of that name."""
    old, mine, unrecorded, yours = (image("a", built_ms, HERE) for built_ms in (1, 2, 3, 4))
    values = tuple(
        ValueRecord(account=account, key="image-builds/a", value="\n".join(digests).encode(), count=0, seen=())
        for account, digests in (("me", (mine.digest, old.digest)), ("you", (yours.digest,)))
    )
    view = View((old, mine, unrecorded, yours), values=values)
    assert holds(view, old, mine, unrecorded, yours) == [Protection.NONE, *[Protection.KEPT] * 3]


def test_a_release_keeps_two_copies_of_its_images_and_one_while_the_app_is_down() -> None:
    holders = ((HERE,), (HERE, "b"), (HERE, "b", "c"), (HERE,), (HERE,))
    base, pair, spread, unused, newest = (image("a", built_ms, *each) for built_ms, each in enumerate(holders))
    view = View((base, pair, spread, unused, newest))
    for outcome, of_pair in ((Outcome.APPLIED, Protection.KEPT), (Outcome.REMOVED, Protection.NAMED)):
        services = (ServiceRelease(name="web", spec=vm_of(each, "b").spec, base_image=base.digest) for each in (pair, spread))
        releases = tuple(AppRelease(number=1, created_ms=0, services=(each,), outcome=outcome) for each in services)
        view.app_records = (AppRecord(owner="me", name="shop", releases=releases),)
        assert holds(view, base, pair, spread, unused) == [Protection.KEPT, of_pair, Protection.NAMED, Protection.NONE]


def test_only_the_new_images_of_unattended_releases_count_as_brought_by_updates() -> None:
    built, first, second, manual = images = tuple(image("a", built_ms, HERE) for built_ms in range(4))
    view, releases = View(images), []
    for pulled, is_unattended in ((first, True), (second, True), (manual, msgspec.UNSET)):
        services = tuple(ServiceRelease(name="web", spec=vm_of(each, "b").spec) for each in (built, pulled))
        releases.append(AppRelease(number=1, created_ms=0, services=services, is_unattended=is_unattended))
    view.app_records = (AppRecord(owner="me", name="shop", releases=tuple(releases)),)
    needs = image_needs(view, HERE, [each.digest for each in images])
    assert [digest for digest in needs if any(need.is_unattended for need in needs[digest])] == [second.digest]


def test_a_tag_keeps_its_image_like_a_name() -> None:
    """This includes an image that a newer build has replaced."""
    old, new = image("a", 1, HERE), image("a", 2, HERE)
    tag = ImageTag("me", parse_tag("a:1.0"), old.digest)
    assert holds(View((new, old), tags=(tag,)), old) == [Protection.KEPT]
    shared = msgspec.structs.replace(old, holders=(HERE, "other"))
    assert holds(View((new, shared), tags=(tag,)), shared) == [Protection.NAMED]


def test_a_vm_keeps_its_image_where_it_runs_and_one_copy_elsewhere() -> None:
    """Only a name keeps a third copy. An image that the cluster does not know yet is kept."""
    old, new = image("a", 1, HERE, "other"), image("a", 2)
    many = msgspec.structs.replace(old, holders=(HERE, "other", "third"))
    assert holds(View((old, new), (vm_of(old, HERE),)), old) == [Protection.USED]
    assert holds(View((old, new), (vm_of(old, "other"),)), old) == [Protection.KEPT]
    assert holds(View((many, new), (vm_of(old, "other"),)), many) == [Protection.NONE]
    assert holds(View(()), old) == [Protection.KEPT]


def test_point_pins_its_image_on_its_holders_and_elsewhere_until_one_has_it() -> None:
    def protection(*, point_holder: str, image_holder: str) -> Protection:
        old, new = image("db", 1, HERE, image_holder), image("db", 2, HERE)
        fields = {"number": 1, "fence": (1, 0), "root": bytes(32), "taken_ms": 1, "recorded_ms": 1, "size_bytes": 1}
        point = Point(**fields, image=old.digest, holders=(point_holder,))
        view = View((old, new))
        view.sets = (BackupSet(set_id="vm-a", owner="o", name="db", points=(point,), deleted_ms=5),)
        return holds(view, old)[0]

    assert protection(point_holder=HERE, image_holder="there") is Protection.KEPT
    assert protection(point_holder="there", image_holder="third") is Protection.KEPT
    assert protection(point_holder="there", image_holder="there") is Protection.NONE
