"""The planner, as pure logic."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from formation.apps.planning import steps
from formation.apps.planning.capacity import Candidate, amounts_of, estimate
from formation.apps.planning.conflicts import find_conflicts
from formation.apps.planning.lifecycle import plan_start
from formation.apps.planning.observed import ObservedRoute, ObservedVolume
from formation.apps.planning.planner import plan_release, plan_removal
from formation.apps.planning.targets import (
    needs_release,
    rollback_release,
    takeover_questions,
    target_of_release,
)
from formation.core.app import Outcome, Route
from formation.core.errors import ConflictError, NotFoundError
from formation.core.model.copies import CopyPolicy
from formation.core.model.ingress import Publication
from formation.core.model.workload.guest import CopiedMount, GuestOptions, SharedMount
from formation.core.model.workload.job import JobSpec
from formation.core.share import ShareSpec
from formation.core.spec import Desired, PortMap, VmPhase, WhenCutOff, definition_of
from formation.core.spec.definition import replicas_of
from tests.unit.apps.model import World, service, target

DATA = {"data": "/data"}
ROUTE = Route(key="shop.example.org", port=80)
HTTP = (PortMap(80, "tcp", 8080),)


def kinds(plan):
    return [type(step).__name__ for step in plan.steps]


def test_an_update_starts_a_stand_in_without_fixed_ports_first():
    plan = World(service("web", publish=HTTP)).plan(service("web", 2, publish=HTTP))
    assert kinds(plan) == ["CreateVm", "AwaitVm", "RedefineVm", "StartVm", "AwaitVm", "DeleteVm"]
    stand_in = plan.steps[0].spec
    assert (stand_in.name, stand_in.stands_in_for, stand_in.publish) == ("shop-web-next", "shop-web", (PortMap(80, "tcp", 0),))
    assert all(step.must_serve for step in plan.steps if isinstance(step, steps.AwaitVm))
    assert (plan.services[0].strategy, plan.services[0].why) == ("start-first", "port 8080/tcp is closed while it restarts")


def test_a_service_starts_first_even_if_its_port_is_just_being_checked():
    world = World(service("web"))
    world.set("shop-web", is_serving=False)
    assert world.plan(service("web", 2)).services[0].strategy == "start-first"


def test_a_route_changes_its_port_while_both_versions_run():
    plan = World(service("web", routes=[ROUTE])).plan(service("web", 2, routes=[replace(ROUTE, port=8080)]))
    assert kinds(plan)[:5] == ["CreateVm", "AwaitVm", "SetRoute", "AwaitVm", "RedefineVm"]


def test_a_stand_in_avoids_the_name_of_another_service():
    plan = World(service("web"), service("web-next")).plan(service("web", 2), service("web-next"))
    assert plan.steps[0].spec.name not in ("shop-web", "shop-web-next")


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"volumes": DATA}, "its data is in volume data"),
        ({"shares": (ShareSpec(name="media", path="/media", is_read_only=False),)}, "it writes to a shared directory"),
        ({"gpus": {"A100": 1}}, "it has a GPU"),
        ({"may_start_first": False}, "update_config.order is stop-first"),
    ],
)
def test_a_restart_says_why_it_cannot_start_first(fields, why):
    plan = World(service("web", **fields)).plan(service("web", 2, **fields))
    assert (plan.services[0].strategy, plan.services[0].why) == ("restart", why)
    assert "CreateVm" not in kinds(plan)
    assert ("TakePoint" in kinds(plan)) == ("volumes" in fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"copies": CopyPolicy(count=2)},
        {"failover_s": 30},
        {"sleep_after_s": 300},
        {"networks": ("back",)},
        {"routes": [ROUTE]},
        {"disk_gib": 5},
        {"require": {"node": "n1"}},
        {"after": ["cache"]},
    ],
)
def test_some_changes_need_no_restart(fields):
    world, cache = World(service("db", volumes=DATA), service("cache")), service("cache")
    wanted = target(cache, service("db", volumes=DATA, **fields))
    plan = plan_release(wanted, world.observed)
    assert [each.action for each in plan.services] == ["keep", "change"]
    world.record(wanted)
    for step in plan.steps:
        world.apply(step)
        assert world.vms["shop-db"].is_serving


@pytest.mark.parametrize("step", [1, -1], ids=["to sleep", "to share"])
def test_sleep_and_a_shared_directory_replace_each_other_in_a_valid_order(step):
    shares = (ShareSpec(name="media", path="/media", is_read_only=False),)
    before, after = (service("web", shares=shares), service("web", sleep_after_s=300))[::step]
    world = World(before)
    plan = world.plan(after)
    assert ("sleep after 300 s" if step == 1 else "sleep off") in plan.services[0].changes
    world.up(target(after))
    spec = world.vms["shop-web"].spec
    assert (spec.sleep_after_s, spec.shares) == (after.spec.sleep_after_s, after.spec.shares)


def test_a_change_of_volumes_stops_the_vm_and_keeps_the_old_volume():
    plan = World(service("db", volumes=DATA)).plan(service("db", volumes={"other": "/data"}))
    assert kinds(plan) == ["CreateVolume", "StopVm", "TakePoint", "ChangeVm", "AttachVolume", "StartVm", "AwaitVm"]


def test_a_renamed_service_gets_its_volume_after_a_last_point():
    plan = World(service("db", volumes=DATA)).plan(service("postgres", volumes=DATA))
    assert kinds(plan)[:4] == ["StopVm", "TakePoint", "DeleteVm", "CreateVm"]


def test_replicas_roll_one_at_a_time():
    world = World(service("web", replicas=3))
    for step in world.plan(service("web", 2, replicas=3)).steps:
        world.apply(step)
        assert sum(vm.is_serving for vm in world.vms.values()) >= 2


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1), (2, 4), (4, 2)])
def test_a_service_serves_throughout_a_change_of_its_replica_count(before, after):
    world = World(service("web", replicas=before))
    for step in world.plan(service("web", replicas=after)).steps:
        world.apply(step)
        assert any(vm.is_serving for vm in world.vms.values())
    assert len(world.vms) == after


def test_a_job_runs_again_only_if_it_changed_or_has_not_succeeded():
    db, job = service("db", volumes=DATA), service("migrate", job=JobSpec(), after=["db"])
    world = World(db, job)
    assert not world.plan(db, job).steps
    assert kinds(world.plan(db, service("migrate", 2, job=JobSpec(), after=["db"])))[:2] == ["TakePoint", "RedefineVm"]
    world.set("shop-migrate", phase=VmPhase.FAILED, has_completed=False)
    assert "StartVm" in kinds(world.plan(db, job))


def test_a_service_that_its_node_no_longer_suits_moves_only_without_data():
    world, there = World(service("web"), service("db", volumes=DATA)), {"require": {"node": "n2"}}
    plan = world.plan(service("web", **there), service("db", volumes=DATA, **there))
    assert plan.services[0].action == "replace"
    assert [problem.hint for problem in plan.problems] == [
        "move it with its data first: formation vm migrate shop-db --to NODE"
    ]


def test_a_new_hostname_redirects_to_https_unless_a_node_could_not_serve_it_then():
    web = service("web", routes=[ROUTE, Route(key="5432", port=5432)])
    assert {key: route.to.redirects for key, route in World(web).routes.items()} == {ROUTE.key: True, "5432": False}
    world = World()
    world.older_nodes = ("n2",)
    world.up(target(web))
    world.older_nodes = ()
    world.up(target(service("web", 2, routes=[replace(ROUTE, port=8080)])))
    assert world.routes[ROUTE.key].to == Publication(target="shop-web", port=8080)
    for asked in (True, False):
        world.up(target(service("web", 2, routes=[replace(ROUTE, redirects=asked)])))
        assert world.routes[ROUTE.key].to.redirects is asked


def test_a_private_hostname_stays_so_until_the_file_opens_it():
    world = World()
    for asked, is_private in (({}, False), ({"is_private": True}, True), ({}, True), ({"is_private": False}, False)):
        world.up(target(service("web", routes=[replace(ROUTE, **asked)])))
        assert world.routes[ROUTE.key].to.is_private is is_private


def test_a_private_hostname_waits_for_older_nodes():
    world = World()
    wanted = target(service("web", routes=[replace(ROUTE, is_private=True)]))
    (problem,) = find_conflicts(wanted, wanted.services, dataclasses.replace(world.observed, nodes_without_app_vms=("n2",)))
    assert (problem.message, problem.hint) == ("x-formation.private of web needs version 0.4.0 on all nodes", "upgrade n2")


def test_what_belongs_to_something_else_is_a_problem():
    world = World()
    world.add_vm(replace(service("web").spec, app=None))
    world.volumes["data"] = ObservedVolume(size_gib=1)
    world.routes[ROUTE.key] = ObservedRoute(is_own=True, to=Publication(target="blog", port=80))
    world.routes["5432"] = ObservedRoute(is_own=False, to=None)
    db = service("db", volumes=DATA, routes=[Route(key="5432", port=5432)])
    assert [problem.message for problem in world.plan(service("web", routes=[ROUTE]), db).problems] == [
        "service web needs the name of the VM shop-web, which is not part of this app",
        "shop.example.org is routed to blog, which is not part of this app",
        "5432 is published by another account",
        "the volume data exists, and this app did not create it",
    ]
    assert not plan_removal(world.observed).steps


def test_start_and_up_end_a_maintenance_that_a_client_has_left():
    world = World(service("web"))
    spec = world.vms["shop-web"].spec
    world.set("shop-web", replace(spec, maintenance_generation=spec.generation), phase=VmPhase.BOOTING, is_serving=False)
    assert kinds(plan_start(world.observed, {"web"})) == kinds(world.plan(service("web"))) == ["StartVm", "AwaitVm"]


def test_a_volume_that_an_import_has_filled_is_taken():
    world = World()
    world.volumes["data"] = ObservedVolume(size_gib=1, is_imported=True)
    assert not world.plan(service("db", volumes=DATA)).problems


def test_a_shorter_retention_is_a_loss_except_on_the_way_back():
    world = World(service("db", volumes=DATA))
    world.up(target(service("db", volumes=DATA, copies=CopyPolicy(daily=30))))
    assert world.plan(service("db", volumes=DATA)).losses
    assert not plan_release(target_of_release(world.app.releases[0], world.observed), world.observed).losses


def test_a_service_that_is_left_out_is_not_touched():
    world = World(service("web"), service("db", volumes=DATA, routes=[ROUTE]))
    assert not world.plan(service("web"), untouched=frozenset({"db"})).steps


def test_removal_and_revert_go_in_reverse_order():
    world = World(service("db", volumes=DATA), service("web", after=["db"], routes=[ROUTE]))
    plan = plan_removal(world.observed)
    assert [(each.name, set(each.after)) for each in plan.services] == [("web", set()), ("db", {"web"})]
    back = target(service("db", 0, volumes=DATA), service("web", 0, after=["db"]))
    assert [each.name for each in plan_release(back, world.observed, is_revert=True).services] == ["web", "db"]
    world.set("shop-db", phase=VmPhase.FAILED)
    assert [each.name for each in plan_release(back, world.observed, is_revert=True).services] == ["db", "web"]


def test_a_repair_is_no_release():
    wanted = target(service("web", routes=[ROUTE]))
    world = World(*wanted.services)
    world.delete_vm("shop-web")
    world.routes.clear()
    plan = plan_release(wanted, world.observed)
    assert kinds(plan) == ["SetRoute", "CreateVm", "SetAliases", "AwaitVm"]
    assert not needs_release(wanted, plan, world.observed)


def test_another_project_of_the_same_name_must_be_confirmed():
    world = World(service("web"))

    def asked(*services, origin):
        return list(takeover_questions(world.plan(*services), world.observed, origin=origin, may_remove_all=False))

    assert asked(service("web", 2), origin="there")
    assert asked(service("blog"), origin="here")
    assert not asked(service("web"), origin="there") + asked(service("web", 2), origin="here")


def test_a_rollback_skips_releases_that_failed_or_equal_the_current_one():
    world = World(service("web"))
    with pytest.raises(ConflictError):
        rollback_release(world.observed, None)
    world.up(target(service("web", 2)))
    world.up(target(service("web", 2)))
    world.record(target(service("web", 3)))
    assert rollback_release(world.observed, None).number == 3
    world.conclude(Outcome.REVERTED)
    assert rollback_release(world.observed, None).number == 1
    with pytest.raises(NotFoundError):
        rollback_release(world.observed, 9)


def test_vms_that_fit_alone_may_not_fit_together():
    def problems(*specs, free):
        candidates = [Candidate(spec=spec, needs=amounts_of(spec), nodes=tuple(free)) for spec in specs]
        return [problem.message for problem in estimate(candidates, free).problems]

    specs = [service(name).spec for name in "abc"]
    assert problems(*specs, free={"n1": (8000, 1024, 9), "n2": (8000, 512, 9)}) == []
    assert "need 1.5GiB of memory, and 1GiB is free" in problems(*specs, free={"n1": (8000, 1024, 9)})[0]
    replicas = replicas_of(service("web", replicas=2, publish=HTTP).spec)
    assert "because of port 8080/tcp" in problems(*replicas, free={"n1": (8000, 4096, 9)})[0]


def test_stand_ins_take_turns_or_are_left_out_without_capacity():
    specs = [service(name, memory_mib=size, stands_in_for="x").spec for name, size in (("a", 512), ("b", 512), ("c", 1024))]
    found = estimate([Candidate(spec=spec, needs=amounts_of(spec), nodes=("n1",)) for spec in specs], {"n1": (8000, 600, 9)})
    assert (found.is_serial, found.without_stand_in, found.problems) == (True, {"c"}, [])


def random_target(rng):
    services, volumes, keys = [], rng.sample(["v1", "v2", "v3"], 3), rng.sample(["a.example.org", "b.example.org"], 2)
    for name in sorted(rng.sample(["a", "a-1", "a-next", "b", "c"], rng.randint(1, 4))):
        kind = rng.choice(["plain", "plain", "data", "job", "replicas"])
        fields = {
            "after": [other.name for other in services if rng.random() < 0.4],
            "networks": tuple(rng.sample(["shop", "back"], rng.randint(1, 2))),
            "disk_gib": rng.choice([1, 1, 2]),
            "cpu_pin": rng.random() < 0.1,
            "routes": [Route(key=keys.pop(), port=80)] if keys and kind != "job" and rng.random() < 0.4 else [],
        }
        if kind == "data" and volumes:
            fields["volumes"] = {volumes.pop(): rng.choice(["/data", "/srv"])}
        fields |= {"job": {"job": JobSpec()}, "replicas": {"replicas": rng.randint(2, 3)}}.get(kind, {})
        services.append(service(name, rng.randint(1, 2), **fields))
    names = [spec.name for each in services for spec in replicas_of(each.spec)]
    return target(*services) if len(set(names)) == len(names) else random_target(rng)


def drift(world, rng):
    name = rng.choice(sorted(world.vms))
    match rng.randrange(4):
        case 0:
            world.delete_vm(name)
        case 1:
            world.set(name, replace(world.vms[name].spec, desired=Desired.STOPPED), phase=VmPhase.STOPPED, is_serving=False)
        case 2:
            world.set(name, phase=VmPhase.FAILED, is_serving=False, has_completed=False)
        case _:
            world.routes.clear()
            world.networks = {network: {} for network in world.networks}


def interleaved(plan, rng):
    """Yield the steps in a random order that the plan allows."""
    yield from plan.first
    left = {each.name: list(each.steps) for each in plan.services}
    while left:
        name = rng.choice([each.name for each in plan.services if each.name in left and not each.after & left.keys()])
        if left[name]:
            yield left[name].pop(0)
        else:
            del left[name]
    yield from plan.last


@pytest.mark.parametrize("seed", range(4))
def test_interrupted_plans_converge_and_keep_every_volume(seed):
    rng = random.Random(seed)
    for _ in range(20):
        world, sizes = World(), {}
        for _ in range(5):
            wanted = random_target(rng)
            for is_interrupted in (True, True, False)[: rng.choice([1, 3, 3])]:
                if world.vms and rng.random() < 0.3:
                    drift(world, rng)
                plan = plan_release(wanted, world.observed, is_revert=rng.random() < 0.2)
                assert (plan.problems, plan.losses) == ((), ())
                world.record(wanted)
                order = list(interleaved(plan, rng))
                for step in order[: rng.randint(0, len(order))] if is_interrupted else order:
                    world.apply(step)
                assert all(world.volumes[name].size_gib >= size_gib for name, size_gib in sizes.items())
                sizes = {name: volume.size_gib for name, volume in world.volumes.items()}
            if not is_interrupted:
                world.conclude(Outcome.APPLIED)
                assert plan_release(wanted, world.observed).steps == ()
                specs = {spec.name: definition_of(spec) for each in wanted.services for spec in replicas_of(each.spec)}
                assert {name: definition_of(vm.spec) for name, vm in world.vms.items()} == specs
                assert world.routes.keys() == {route.key for each in wanted.services for route in each.routes}
        for step in interleaved(plan_removal(world.observed), rng):
            world.apply(step)
        assert (world.vms, world.networks, world.routes, world.volumes.keys()) == ({}, {}, {}, sizes.keys())


def sharing(name):
    mount = SharedMount(server="shop-files", volume="data", path="/data")
    return service(name, after=["files"], guest=GuestOptions(shared=(mount,)))


def test_a_volume_moves_to_the_file_server_and_back():
    world, shared = World(service("web", volumes=DATA)), (service("files", volumes=DATA), sharing("web"), sharing("cron"))
    world.up(target(*shared))
    assert world.volumes["data"].vm_id == world.vms["shop-files"].record.vm_id
    assert not world.plan(*shared).steps
    stopped = [step.name for step in world.plan(service("web", volumes=DATA)).first if isinstance(step, steps.StopVm)]
    assert stopped.index("shop-files") > max(stopped.index("shop-web"), stopped.index("shop-cron"))
    kept = world.plan(service("web", volumes=DATA), sharing("cron"), untouched=frozenset({"cron"}))
    assert "would lose the shared volume" in kept.problems[0].message
    world.up(target(service("web", volumes=DATA)))
    assert world.volumes["data"].vm_id == world.vms["shop-web"].record.vm_id


def test_clients_restart_when_their_file_server_is_created_again():
    shared = (service("files", volumes=DATA), sharing("web"))
    world = World(*shared)
    world.apply(steps.StopVm("shop-files"))
    world.apply(steps.DeleteVm("shop-files"))
    assert [kind for kind in kinds(world.plan(*shared)) if kind in ("StopVm", "CreateVm", "StartVm")] == [
        "StopVm",
        "CreateVm",
        "StartVm",
    ]


WRITERS = {
    "copied directory": {
        "volumes": DATA,
        "guest": GuestOptions(copied=(CopiedMount(path="/data", is_read_only=False, volume="data"),)),
    },
    "copied file": {"guest": GuestOptions(copied=(CopiedMount(path="/state.json", is_read_only=False),))},
    "share": {"shares": (ShareSpec(name="media", path="/media", is_read_only=False),)},
}


@pytest.mark.parametrize("kind", WRITERS)
def test_a_service_that_can_write_by_either_definition_gets_no_stand_in(kind):
    for old, new in ((WRITERS[kind], WRITERS[kind]), (WRITERS[kind], {}), ({}, WRITERS[kind])):
        assert "CreateVm" not in kinds(World(service("web", **old)).plan(service("web", 2, **new)))


def test_a_writer_of_a_shared_volume_starts_first_only_with_the_same_mounts():
    files, web = service("files", volumes=DATA), sharing("web")
    assert "CreateVm" in kinds(World(files, web).plan(files, service("web", 2, guest=web.spec.guest)))
    assert "CreateVm" not in kinds(World(files, web).plan(files, service("web", 2)))


def test_a_left_over_stand_in_with_other_data_goes_first_and_its_writes_are_a_loss():
    world = World(service("web", **WRITERS["copied directory"]))
    old = service("web", stands_in_for="shop-web", guest=GuestOptions(copied=(CopiedMount(path="/data", is_read_only=False),)))
    world.add_vm(replace(old.spec, name="shop-web-next"))
    world.set("shop-web-next", phase=VmPhase.RUNNING, is_serving=True)
    plan = world.plan(service("web", 2, **WRITERS["copied directory"]))
    assert plan.steps[0] == steps.DeleteVm("shop-web-next")
    assert "shop-web-next has written to /data" in plan.losses[0]


def test_a_job_backs_up_what_it_reaches_through_another_service():
    others = (service("db", volumes=DATA), service("pool", after=["db"]))
    assert World(*others).plan(*others, service("migrate", job=JobSpec(), after=["pool"])).steps[0] == steps.TakePoint(
        "shop-db"
    )


def test_a_resumed_release_waits_for_a_new_service_that_keeps_ending():
    world = World(service("db"))
    world.add_vm(service("web").spec)
    world.set("shop-web", phase=VmPhase.RUNNING, reason="crash loop: the service ended 5 times")
    assert "AwaitVm" in kinds(world.plan(service("db"), service("web")))


@pytest.mark.parametrize("path", ["/data", "/elsewhere"])
def test_a_restored_vm_is_taken_over_only_if_it_has_the_services_volumes(path):
    world = World(service("db", volumes={"data": path}))
    world.set("shop-db", replace(world.vms["shop-db"].spec, app=None, named_volumes=()))
    world.volumes.clear()
    plan = world.plan(service("db", volumes=DATA))
    is_taken = path == "/data"
    assert ("AdoptVolumes" in kinds(plan), "CreateVolume" not in kinds(plan), len(plan.losses), not plan.problems) == 4 * (
        is_taken,
    )


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, WhenCutOff.RUN),
        ({"failover_s": 60}, WhenCutOff.RUN),
        ({"when_cut_off": WhenCutOff.STOP}, WhenCutOff.STOP),
        ({"failover_s": 60, "volumes": DATA}, None),
        ({"copies": CopyPolicy()}, None),
        ({"job": JobSpec()}, None),
    ],
)
def test_a_new_service_without_data_keeps_running_when_cut_off(fields, expected):
    (created,) = (step for step in World().plan(service("web", **fields)).steps if isinstance(step, steps.CreateVm))
    assert created.spec.when_cut_off is expected


def test_an_existing_service_keeps_its_policy_unless_the_file_had_set_it():
    world = World(service("web"))
    assert kinds(world.plan(service("web"))) == []
    world.set("shop-web", replace(world.vms["shop-web"].spec, when_cut_off=None))
    assert kinds(world.plan(service("web"))) == []
    (change,) = World(service("web", when_cut_off=WhenCutOff.STOP)).plan(service("web")).steps
    assert change.event.policy.when_cut_off is WhenCutOff.RUN
