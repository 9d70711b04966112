"""What the guest of a VM without limits sees."""

import pytest
from msgspec.structs import replace

from formation.core.model.sharing import OPEN_POLICY, Limits, SharingPolicy
from formation.core.model.workload.sizing import Sizing
from formation.core.share import ShareSpec
from formation.core.spec import Resources, VmSpec
from formation.vmm.devices.ceiling import ceiling_of

SIZING = Sizing(reserved_cpu_millis=20, reserved_memory_mib=128, is_cpu_unlimited=True, is_memory_unlimited=True)
SPEC = VmSpec(name="web", image="", image_name="", vcpus=1, memory_mib=512, disk_gib=1, sizing=SIZING)


def ceiling(spec=SPEC, policy=OPEN_POLICY, *, cores=2, memory_mib=7168):
    offer = Resources(vcpus=2 * cores, memory_mib=memory_mib, disk_gib=1, pinned_cpus=cores) if cores else None
    size = ceiling_of(spec, "friend", policy, offer=offer)
    return size.vcpus, size.memory_mib


def test_it_follows_the_size_of_the_host():
    hosts = [(1, 600), (4, 1536), (2, 7168), (16, 64_000), (64, 500_000), (0, 0)]
    found = [ceiling(cores=cores, memory_mib=memory_mib) for cores, memory_mib in hosts]
    assert found == [(1, 512), (4, 1024), (2, 4096), (4, 7936), (4, 16_384), (4, 16_384)]


def test_that_of_an_app_vm_grows_with_its_use():
    spec, offer = replace(SPEC, is_app_vm=True), Resources(vcpus=16, memory_mib=16_384, disk_gib=1)
    sizes = [ceiling_of(spec, "me", SharingPolicy(), offer=offer, peak_mib=mib) for mib in (0, 2000, 2100, 9000)]
    assert [(size.vcpus, size.memory_mib) for size in sizes] == [(8, 4096), (8, 4096), (8, 8192), (8, 12_288)]
    assert ceiling(replace(spec, shares=(ShareSpec(name="media", path="/m"),)), memory_mib=16_384)[1] == 8192


def test_it_is_never_below_the_size_and_a_stated_size_is_exact():
    assert ceiling(replace(SPEC, vcpus=3, memory_mib=6000)) == (3, 6000)
    assert ceiling(replace(SPEC, sizing=SIZING.resized(cpu=True, memory=False))) == (1, 4096)
    assert ceiling(replace(SPEC, sizing=SIZING.resized(cpu=False, memory=True))) == (2, 512)
    assert ceiling(replace(SPEC, gpus={"A100": 1}, cpu_pin=True)) == (1, 512)


@pytest.mark.parametrize(
    ("policy", "size"),
    [
        (SharingPolicy(accounts={"friend": Limits(vcpus=2)}), (1, 4096)),
        (SharingPolicy(others=Limits(memory_mib=1024)), (2, 1024)),
        (SharingPolicy(others_total=Limits(vcpus=8, memory_mib=2048)), (1, 2048)),
        (SharingPolicy(accounts={"friend": Limits()}, others=None, others_total=Limits(memory_mib=600)), (2, 4096)),
        (SharingPolicy(accounts={"friend": None}), (1, 512)),
    ],
)
def test_it_stays_within_the_operators_limits(policy, size):
    assert ceiling(policy=policy) == size
