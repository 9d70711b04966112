"""Changes to a VM's spec other than start and stop, applied in the final order."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.event import (
    GrantGiven,
    NetworkAttached,
    NetworkDetached,
    OwnershipTransferred,
    RecordKind,
    VmChange,
    VmRenamed,
    VmResized,
    VmScaled,
    VmUpdated,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
)
from formation.core.grants import Role
from formation.core.health import HealthCheck
from formation.core.scaling import Scaling
from formation.core.spec import Desired, PortMap, SnapshotWish, VmSpec, VolumeSpec
from formation.state.machine.specs.vm_changes import VOLUME_CHARGE_BYTES, changed_spec, read_spec
from tests.unit.state.machine.test_apply import ADA, BOB, CREATE, DELETE, STOP, VM_ID, Chain, block_hash, wish

DATA = VolumeSpec(name="data", size_gib=10, path="/data")
LOGS = VolumeSpec(name="logs", size_gib=1, path="/var/log")
WEB_PORT = PortMap(80, "tcp", 8080)
NEW_IMAGE = "sha256:" + "1" * 64
SPEC = VmSpec(
    name="web", image="sha256:" + "0" * 64, image_name="hello", vcpus=2, memory_mib=256, disk_gib=5, volumes=(DATA,), revision=3
)


def shown(chain: Chain) -> VmSpec:
    cell = chain.state.cell(RecordKind.VM, VM_ID)
    assert cell is not None
    return read_spec(cell.fields[""])


@pytest.mark.parametrize(
    ("event", "changes"),
    [
        (VmResized(vcpus=4), {"vcpus": 4, "revision": 4}),
        (VmResized(memory_mib=128, disk_gib=6), {"memory_mib": 128, "disk_gib": 6, "revision": 4}),
        (VolumeAdded(volume=LOGS), {"volumes": (DATA, LOGS), "revision": 4}),
        (VolumeRemoved(name="data"), {"volumes": (), "revision": 4}),
        (VmRenamed(name="shop"), {"name": "shop"}),
        (NetworkAttached(name="back"), {"networks": ("default", "back")}),
        (NetworkDetached(name="default"), {"networks": ()}),
        (VmUpdated(env={"A": "b"}), {"env": {"A": "b"}, "revision": 4}),
        (VmUpdated(publish=(WEB_PORT,)), {"publish": (WEB_PORT,), "revision": 4}),
        (
            VmUpdated(image=NEW_IMAGE, image_name="hello:2", health=HealthCheck(port=80)),
            {"image": NEW_IMAGE, "image_name": "hello:2", "health": HealthCheck(port=80), "revision": 4},
        ),
    ],
)
def test_change_modifies_only_the_named_fields(event: VmChange, changes: dict[str, Any]) -> None:
    """A change that must be applied to the running machine increments the revision."""
    after = changed_spec(SPEC, event)
    differing = {name for name in VmSpec.__struct_fields__ if getattr(after, name) != getattr(SPEC, name)}
    assert {name: getattr(after, name) for name in differing} == changes


def test_grown_volume_keeps_its_name_and_path() -> None:
    assert changed_spec(SPEC, VolumeGrown(name="data", size_gib=20)).volumes == (
        VolumeSpec(name="data", size_gib=20, path="/data"),
    )


def test_image_cannot_change_while_the_vm_has_snapshots() -> None:
    """Other boot settings can still change."""
    spec = msgspec.structs.replace(SPEC, snapshots=(SnapshotWish(name="before", revision=3),))
    with pytest.raises(ConflictError, match="has snapshots, which depend on that image"):
        changed_spec(spec, VmUpdated(image=NEW_IMAGE))
    assert changed_spec(spec, VmUpdated(image=SPEC.image, env={"A": "b"})).env == {"A": "b"}


def test_scaling_policy_applies_only_to_replicas_of_its_service() -> None:
    """The policy does not affect the running machine, so the revision is unchanged."""
    policy = Scaling(service="web", replicas_min=1, replicas_max=5)
    replica = msgspec.structs.replace(SPEC, replica=1, scaling=policy)
    wider = msgspec.structs.replace(policy, replicas_max=9)
    assert changed_spec(replica, VmScaled(scaling=wider)) == msgspec.structs.replace(replica, scaling=wider)
    for spec, scaling in ((SPEC, policy), (replica, msgspec.structs.replace(policy, service="db"))):
        with pytest.raises(ConflictError, match="is not a replica of"):
            changed_spec(spec, VmScaled(scaling=scaling))
    with pytest.raises(UsageError, match="replicas"):
        changed_spec(replica, VmScaled(scaling=msgspec.structs.replace(policy, replicas_min=6)))


@pytest.mark.parametrize(
    ("event", "kind", "message"),
    [
        (VmResized(disk_gib=4), ConflictError, "^the root disk has 5GiB, and disks do not shrink"),
        (VolumeGrown(name="data", size_gib=9), ConflictError, "^volume data has 10GiB, and disks do not shrink"),
        (VolumeGrown(name="x", size_gib=9), NotFoundError, "^web has no volume 'x'"),
        (VolumeRemoved(name="x"), NotFoundError, "^web has no volume 'x'"),
        (VolumeAdded(volume=DATA), ConflictError, "^web has a volume data already"),
        (VolumeAdded(volume=VolumeSpec(name="b", size_gib=1, path="/data")), UsageError, "^volumes: duplicate path"),
        (VmUpdated(env={"A": "x" * 20_000}), UsageError, "^env: more than"),
        (VmUpdated(image="latest"), UsageError, "latest"),
        (VmResized(memory_mib=1), UsageError, "^memory_mib: 1 is out of range"),
        (NetworkAttached(name="default"), ConflictError, "^web is already attached to network default"),
        (NetworkAttached(name="No"), UsageError, "^network: 'No' is not a valid name"),
        (NetworkDetached(name="back"), NotFoundError, "^web is not attached to network back"),
        (VmRenamed(name="No Name"), UsageError, "^name: 'No Name' is not a valid name"),
    ],
)
def test_invalid_change_is_rejected_with_a_hint(event: VmChange, kind: type[FormationError], message: str) -> None:
    with pytest.raises(kind, match=message) as caught:
        changed_spec(SPEC, event)
    assert caught.value.hint


def test_concurrent_changes_are_both_applied() -> None:
    """Each applies to the result of the previous one. A change that has become invalid is void."""
    chain = Chain()
    chain.height(CREATE)
    first, second = wish(VolumeAdded(volume=DATA), nonce=1), wish(VolumeAdded(volume=LOGS), nonce=2)
    again = wish(VolumeAdded(volume=DATA), nonce=3)
    assert chain.height(first, second, again) == ["", "", "web has a volume data already"]
    assert chain.height(wish(VmResized(vcpus=3), nonce=4), wish(VmResized(memory_mib=512), nonce=5)) == ["", ""]
    spec = shown(chain)
    assert (spec.volumes, spec.vcpus, spec.memory_mib, spec.revision) == ((DATA, LOGS), 3, 512, 4)


def test_change_survives_a_replay_of_the_creation_request() -> None:
    """A request that another node submits again overlays the final state briefly, and must not revert it."""
    chain = Chain()
    chain.height(CREATE)
    chain.height(wish(VmRenamed(name="shop"), nonce=2))
    for op in (CREATE, STOP):
        chain.state.certify(block_hash(op), (op,))
    assert (shown(chain).name, shown(chain).desired) == ("shop", Desired.STOPPED)


def test_transferred_vm_is_detached_from_all_networks() -> None:
    """It must not join a network of the new owner that has the same name."""
    chain = Chain()
    chain.height(CREATE)
    assert shown(chain).networks == ("default",)
    chain.height(wish(OwnershipTransferred(to=BOB), nonce=2))
    assert chain.height(wish(OwnershipTransferred(to=BOB), user=1, nonce=2)) == [""]
    assert shown(chain).networks == ()


def test_manager_can_detach_a_network_but_only_the_owner_can_attach_one() -> None:
    chain = Chain()
    chain.height(CREATE, wish(GrantGiven(account=BOB, level=int(Role.MANAGER)), nonce=2))
    assert chain.height(wish(NetworkDetached(name="default"), user=1, nonce=3)) == [""]
    (void,) = chain.height(wish(NetworkAttached(name="default"), user=1, nonce=4))
    assert void == "needs the role owner on this object"
    assert chain.height(wish(NetworkAttached(name="default"), nonce=5)) == [""]


def test_volumes_and_environment_count_against_the_owners_quota() -> None:
    """Removing them, or deleting the VM, refunds the charge."""
    chain = Chain()
    chain.height(CREATE)
    _, before = chain.state.quotas.used(ADA)
    chain.height(wish(VolumeAdded(volume=DATA), nonce=1), wish(VolumeAdded(volume=LOGS), nonce=3))
    assert chain.state.quotas.used(ADA) == (1, before + 2 * VOLUME_CHARGE_BYTES)
    chain.height(wish(VolumeRemoved(name="data"), nonce=4))
    assert chain.state.quotas.used(ADA) == (1, before + VOLUME_CHARGE_BYTES)
    chain.height(wish(VmUpdated(env={"NAME": "value"}), nonce=6))
    assert chain.state.quotas.used(ADA) == (1, before + VOLUME_CHARGE_BYTES + 9)
    chain.height(DELETE)
    assert chain.state.quotas.used(ADA) == (0, 0)
    assert chain.height(wish(VmResized(vcpus=2), nonce=5)) != [""]


def test_account_without_a_role_cannot_change_a_vm() -> None:
    chain = Chain()
    chain.height(CREATE)
    assert chain.height(wish(VmResized(vcpus=3), user=1, nonce=1)) != [""]
    assert shown(chain).vcpus == 1
