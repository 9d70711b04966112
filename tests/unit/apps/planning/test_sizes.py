"""Which services get the sizing of their files, and what that lets fit."""

import dataclasses

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.capacity import Candidate, amounts_of, estimate
from formation.apps.planning.sizes import with_usable_sizes
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.sizing import Sizing
from tests.unit.apps.model import World, service

UNLIMITED = Sizing(reserved_cpu_millis=20, reserved_memory_mib=128, is_cpu_unlimited=True, is_memory_unlimited=True)


def planned(world, wanted, *, recreated=(), older=()):
    observed = dataclasses.replace(world.observed, nodes_without_sizing=older)
    (usable,), notes = with_usable_sizes([wanted], observed, recreated=recreated)
    return usable, " ".join(notes)


@pytest.mark.parametrize("memory_mib", [512, 2048])
def test_an_upgrade_restarts_no_service(memory_mib):
    world = World(service("web", memory_mib=memory_mib))
    usable, note = planned(world, service("web", sizing=UNLIMITED))
    assert world.plan(usable).steps == ()
    assert "up --force-recreate" in note
    assert planned(world, service("web", 2, sizing=UNLIMITED))[0].spec.memory_mib == memory_mib


def test_a_recreated_or_resized_service_follows_its_file():
    wanted = service("web", sizing=UNLIMITED)
    assert planned(World(service("web")), wanted, recreated=("web",)) == (wanted, "")
    assert planned(World(service("web", memory_mib=640)), wanted) == (wanted, "")
    assert planned(World(service("web", sizing=Sizing())), wanted) == (wanted, "")
    assert "size 1 vCPU, 512MiB -> CPU and memory as needed" in World(service("web")).plan(wanted).services[0].changes[0]


def test_ulimits_wait_while_a_member_is_older():
    wanted = service("web", guest=GuestOptions(ulimits=(("memlock", -1, -1),)))
    assert planned(World(), wanted) == (wanted, "")
    assert planned(World(), wanted, older=("attic",)) == (
        service("web"),
        "the ulimits of web do not apply until all nodes run version 0.3.0",
    )


def test_sizes_are_fixed_while_a_member_is_older():
    usable, note = planned(World(), service("web", sizing=UNLIMITED), recreated=("web",), older=("attic",))
    assert (usable.spec.sizing, usable.spec.memory_mib) == (UNSET, 512)
    assert "until attic runs version 0.3.0" in note
    usable, _ = planned(World(service("web", memory_mib=2048)), service("web", vcpus=2, sizing=UNLIMITED), older=("attic",))
    assert (usable.spec.vcpus, usable.spec.memory_mib) == (2, 2048)


def test_an_upgrade_keeps_existing_disks_fixed():
    world, wanted = (
        World(service("db", volumes={"data": "/data"})),
        service("db", volumes={"data": "/data"}, is_root_growing=True),
    )
    wanted = replace(wanted, spec=replace(wanted.spec, volumes=(replace(wanted.spec.volumes[0], is_growing=True),)))
    usable, _ = planned(world, wanted)
    assert (usable.spec.growing_disks, world.plan(usable).steps) == ((), ())
    assert planned(World(), wanted)[0].spec.growing_disks == ("root", "data")


@pytest.mark.parametrize(("count", "sleep_after_s", "fits"), [(56, 0, True), (57, 0, False), (100, 60, True)])
def test_how_many_services_fit_on_two_cores_and_8_gib(count, sleep_after_s, fits):
    specs = [service(f"s{n}", sizing=UNLIMITED, sleep_after_s=sleep_after_s).spec for n in range(count)]
    found = estimate([Candidate(spec=spec, needs=amounts_of(spec), nodes=("n1",)) for spec in specs], {"n1": (4000, 7168, 999)})
    assert (not found.problems) == fits
