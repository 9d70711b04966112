"""Plans for apps with an app VM, from their Compose files to the model of an account."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from formation.apps.planning import steps
from formation.apps.planning.lifecycle import plan_service_removal
from formation.apps.planning.obstacles import why_cannot_join
from formation.apps.planning.planner import plan_release
from formation.apps.planning.regrouping import Regrouping
from formation.apps.planning.release import Resolved, release_service
from formation.apps.planning.targets import needs_release, target_of_release
from formation.compose.mapping import file_server
from formation.compose.mapping.grouping.app_vm import app_vm_service
from formation.core.app import Outcome
from formation.core.model.workload.guest import SharedMount
from formation.core.share import ShareSpec
from formation.core.spec import PortMap, VolumeSpec
from tests.runner.tiers import sweep
from tests.unit.apps.deploy.data.project import Project
from tests.unit.apps.model import image, service
from tests.unit.apps.planning.test_planner import interleaved

VM = "shop--vm"


def deployed(directory, *, vm="shared", settings=None, **services):
    project = Project(directory, **services)
    project.extension, project.settings = {"vm": vm}, settings or {}
    project.up()
    return project


def plan_of(project, *selected):
    return plan_release(project.target(*selected), project.world.observed)


def interrupted(plan):
    """Return the VMs that a plan stops, restarts or deletes."""
    names = {step.name for step in plan.steps if isinstance(step, steps.StopVm | steps.DeleteVm)}
    return names | {step.spec.name for step in plan.steps if isinstance(step, steps.RedefineVm) and step.has_fresh_root}


def containers(project):
    return {vm.spec.app.service for vm in project.world.vms.values() if vm.spec.runs_in}


def test_a_selection_changes_only_those_settings_of_the_app_vm_that_the_file_changes(tmp_path):
    def changes(*selected):
        return {change for each in plan_of(project, *selected).services for change in each.changes}

    project = deployed(tmp_path, db=["v:/data"], web=["w:/files"])
    outer = project.world.vms[VM].spec
    project.world.set(VM, replace(outer, failover_s=90, copies=replace(outer.copies, daily=30)))
    assert (changes("web"), changes()) == (set(), {"copies", "failover off"})
    project.extension["failover"] = "2m"
    assert changes("web") == {"failover after 120 s"}


def test_an_app_is_created_once_and_removed(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=["w:/files"], worker=["w:/files"])
    outer = project.world.vms[VM].spec
    assert (containers(project), outer.named_volumes) == ({"db", "web", "worker"}, ("shop-v", "shop-w"))
    assert (outer.copies.count, outer.failover_s, outer.reserved().memory_mib) == (1, 0, 192)
    for selected in ((), ("web",), ("db",)):
        plan = plan_of(project, *selected)
        assert not plan.steps
        assert not needs_release(project.target(*selected), plan, project.world.observed)
    project.down()
    assert (project.world.vms, set(project.world.volumes)) == ({}, {"shop-v", "shop-w"})


@pytest.mark.parametrize(
    ("services", "settings", "expected"),
    [
        ({"db": ["v:/data"], "new": ["w:/data"]}, {}, set()),
        ({"db": ["v:/data", "w:/more"]}, {}, {"shop-db"}),
        ({"db": ["w:/data"]}, {}, {"shop-db"}),
        ({"db": ["v:/data"]}, {"mem_limit": "1g"}, {"shop-db"}),
        ({"db": ["v:/data"]}, {"x-formation": {"vm": "own"}}, {"shop-db"}),
        ({}, {}, {"shop-db"}),
    ],
)
def test_a_change_of_one_service_and_its_revert_leave_the_others_running(tmp_path, services, settings, expected):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    before = project.world.observed.applied
    project.services, project.settings = {"web": [], **services}, {"db": settings}
    assert interrupted(plan_of(project)) == expected
    project.up()
    assert not plan_of(project).steps
    back = plan_release(target_of_release(before, project.world.observed), project.world.observed, is_revert=True)
    assert interrupted(back) <= {"shop-db", "shop-new"}
    for step in back.steps:
        project.world.apply(step)
    assert project.world.vms[VM].spec.named_volumes == ("shop-v",)


def test_a_service_that_shares_a_volume_is_scaled_without_touching_the_others(tmp_path):
    project = deployed(tmp_path, web=["w:/files"], worker=["w:/files"])
    for count in (3, 2, 1):
        project.settings["worker"] = {"scale": count}
        assert all(name.startswith("shop-worker") for name in interrupted(plan_of(project)))
        assert not project.up()
        assert [vm.spec.runs_in for vm in project.world.observed.members("worker")] == [VM] * count
        assert project.world.vms[VM].spec.reserved().memory_mib == 128 + 32 * count
        assert not plan_of(project).steps


def test_an_app_vm_reserves_the_sum_of_cpu_reservations_but_only_the_largest_limit(tmp_path):
    project = Project(tmp_path, a=[], b=[], c=[])
    project.extension = {"cpus": 1}
    assert project.target().services[0].spec.sizing.reserved_cpu_millis == 1000
    project.settings = {name: {"deploy": {"resources": {"reservations": {"cpus": "0.5"}}}} for name in "abc"}
    assert project.target().services[0].spec.sizing.reserved_cpu_millis == 1500


def test_only_a_container_without_data_gets_a_stand_in(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    project.settings = {"db": {"command": "new"}, "web": {"command": "new"}}
    plan = plan_of(project)
    assert {each.name: each.strategy for each in plan.services} == {"app-vm": "", "db": "restart", "web": "start-first"}
    assert [step.name for step in plan.steps if isinstance(step, steps.TakePoint)] == [VM]
    project.up()


def test_a_renamed_service_stops_before_its_successor_opens_its_volume(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    project.services = {"postgres": ["v:/data"], "web": []}
    assert steps.StopVm("shop-db") in plan_of(project).first


def test_the_first_host_directory_restarts_the_app_vm_and_the_plan_says_so(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    project.services["web"], project.settings["web"] = ["w:/media"], {"x-formation": {"mounts": {"/media": {"share": "media"}}}}
    outer, db, _ = plan_of(project).services
    assert (outer.strategy, db.why) == ("restart", "its app VM restarts")
    project.up()
    assert not plan_of(project).steps


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a guest that was booted without a share has private memory")
def test_the_first_host_directory_interrupts_only_its_service(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    project.services["web"], project.settings["web"] = ["w:/media"], {"x-formation": {"mounts": {"/media": {"share": "media"}}}}
    assert "shop-db" not in interrupted(plan_of(project))


def with_folders(project, *mounts):
    """Give `web` these host folders. Each is a path beside the project, and its access."""
    project.services["web"] = []
    for number, (path, access) in enumerate(map(str.split, mounts)):
        (folder := project.directory.parent / path).mkdir(parents=True, exist_ok=True)
        (folder / "file").touch()
        project.services["web"].append(f"{folder}:/{number}:{access}")
    return project


def media_app(directory):
    project = with_folders(Project(directory / "project", db=["v:/data"]), "media/films ro", "media/shows rw")
    project.extension = {"vm": "shared"}
    project.up()
    return project


@pytest.mark.parametrize("added", ["music ro", "music rw", "media/films/old ro", "media/shows/old rw"])
def test_a_further_host_directory_interrupts_only_its_service(tmp_path, added):
    project = with_folders(media_app(tmp_path), "media/films ro", "media/shows rw", added)
    assert interrupted(plan_of(project)) == {"shop-web"}
    before = project.world.vms[VM].spec
    project.up()
    after = project.world.vms[VM].spec
    assert (len(after.shares), after.boot_revision, plan_of(project).steps) == (3, before.boot_revision, ())


@pytest.mark.parametrize(
    ("mounts", "why"),
    [
        (("media/films ro",), "it loses a host directory"),
        (("media/films ro", "media/shows ro"), "its access to one changes"),
        (("media/films rw", "media/shows rw"), "its access to one changes"),
        (("media/films ro", "media/shows rw", "media ro"), "contains another one"),
        (("media/films ro", "media/shows rw", "media/films/new rw"), "writable inside a read-only one"),
    ],
)
def test_the_plan_says_why_other_changes_of_host_directories_restart_the_app_vm(tmp_path, mounts, why):
    plan = plan_of(with_folders(media_app(tmp_path), *mounts))
    assert (VM in interrupted(plan), why in plan.services[0].why) == (True, True)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a share cannot be taken from a running guest")
def test_the_removal_of_a_host_directory_interrupts_only_its_service(tmp_path):
    assert interrupted(plan_of(with_folders(media_app(tmp_path), "media/films ro"))) == {"shop-web"}


def test_a_further_host_directory_restarts_the_app_vm_on_a_node_that_cannot_add_it(tmp_path):
    project = with_folders(media_app(tmp_path), "media/films ro", "media/shows rw", "music ro")
    plan = plan_release(project.target(), dataclasses.replace(project.world.observed, share_adding_nodes=frozenset()))
    assert (VM in interrupted(plan), "only QEMU, with version 0.5.0" in plan.services[0].why) == (True, True)


def test_services_that_start_sharing_are_grouped_and_keep_harmless_capabilities(tmp_path):
    project = deployed(tmp_path, vm="own", db=["v:/data"], web=["w:/files"])
    project.extension = {"vm": "shared"}
    assert not plan_of(project).steps
    project.services["worker"] = ["w:/files"]
    assert plan_of(project).first[0] == steps.TakePoint("shop-web")
    assert not project.up()
    assert containers(project) == {"web", "worker"}
    web, worker = (project.spec(name).guest.container for name in ("web", "worker"))
    assert ("IPC_LOCK" in web.added_capabilities, web.is_privileged, web.has_seccomp) == (True, False, True)
    assert not worker.added_capabilities
    assert not plan_of(project).steps


def test_a_container_does_not_lose_a_volume_that_was_added_by_hand(tmp_path):
    project = deployed(tmp_path, db=[], web=[])
    world, spec = project.world, project.spec("db")
    world.set(VM, replace(world.vms[VM].spec, volumes=(VolumeSpec(name="mine", size_gib=1, path="/mine"),)))
    world.set(spec.name, replace(spec, guest=replace(spec.guest, shared=(SharedMount(server=VM, volume="mine", path="/m"),))))
    assert not interrupted(plan_of(project))
    project.settings["db"] = {"x-formation": {"vm": "own"}}
    assert "without volume mine" in plan_of(project).problems[0].message


def test_a_container_mounts_the_volumes_of_anothers_image(tmp_path):
    project = Project(tmp_path, code=["/anonymous", "v:/named"], web=[])
    project.settings, project.image_volumes = {"web": {"volumes_from": ["code:ro"]}}, dict.fromkeys(("code", "web"), ("/www",))
    project.up()
    for path in ("/anonymous/file", "/named/file", "/www/file"):
        assert project.write("code", path)
        assert project.sees("web", path)
    assert all(each.is_read_only for each in project.spec("web").guest.shared)
    assert len(project.world.volumes) == 3


def test_removing_containers_frees_their_volumes_and_finally_the_app_vm(tmp_path):
    world = deployed(tmp_path, db=["v:/data", "w:/dumps"], web=["w:/files"]).world
    for step in plan_service_removal(world.observed, ["db"]).steps:
        world.apply(step)
    assert world.vms[VM].spec.named_volumes == ("shop-w",)
    for step in plan_service_removal(world.observed, ["web"]).steps:
        world.apply(step)
    assert not world.vms


def regrouped(project, *, separate=False):
    """Return the target of `app regroup`, and its notes."""
    observed = project.world.observed
    release = observed.releases[-1]
    added = file_server.server_service("shop", None, {}) if separate else app_vm_service("shop", None, {}, taken=())
    new, regrouping = release_service(added, Resolved(image={"digest": image(1)})), Regrouping(release.services)
    services = regrouping.separate(lambda _: new) if separate else regrouping.gather(lambda _: new, with_own_init=())
    release = replace(release, services=tuple(services), networks=("shop", file_server.network_of("shop")))
    return target_of_release(release, observed), regrouping.notes


def test_regrouping_replaces_a_file_server_and_brings_it_back(tmp_path):
    settings = {"cache": {"x-formation": {"vm": "own"}}, "hooked": {"post_start": [{"command": "true"}]}}
    project = deployed(tmp_path, settings=settings, db=["v:/data"], web=["w:/a"], worker=["w:/b:ro"], cache=[], hooked=[])
    for separate, expected in ((True, {"hooked"}), (False, {"db", "web", "worker", "hooked"})):
        target, notes = regrouped(project, separate=separate)
        project.world.up(target)
        assert (containers(project), "shop-shared-files" in project.world.vms, len(notes)) == (expected, separate, 1)
        assert (project.locate("db", "/data/x"), project.locate("worker", "/b/x")) == (("shop-v", "/x"), ("shop-w", "/x"))
        assert interrupted(plan_of(project)) <= {"shop-shared-files"}
        assert not project.questions()
    project.services["new"] = []
    project.up()
    assert "new" in containers(project)


def test_separated_replicas_get_a_file_server_although_no_other_user_of_their_volume_is_deployed(tmp_path):
    project = Project(tmp_path, web=["w:/files"], worker=["w:/files"])
    project.settings["worker"] = {"scale": 2}
    project.world.up(project.target("worker"))
    project.world.up(regrouped(project, separate=True)[0])
    assert project.world.vms["shop-shared-files"].spec.named_volumes == ("shop-w",)


def test_a_plan_says_how_to_bring_volumes_together(tmp_path):
    project = deployed(tmp_path, vm="own", db=["v:/data"], web=["w:/files"])
    web = project.world.vms["shop-web"]
    record = replace(web.record, placement=replace(web.record.placement, node_id="n2"))
    project.world.vms["shop-web"] = dataclasses.replace(web, record=record)
    (problem,) = plan_release(regrouped(project)[0], project.world.observed).problems
    assert problem.hint == "move the data first: formation vm migrate shop-web --to n1"


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        (lambda name: {"volumes": {f"{name}{number}": f"/{number}" for number in range(13)}}, "24 volumes"),
        (lambda name: {"shares": tuple(ShareSpec(name=f"{name}{n}", path=f"/{n}") for n in range(9))}, "16 host directories"),
        (lambda _: {"publish": (PortMap(80, "tcp", 80),)}, "port 80/tcp"),
        (lambda name: {"require": {"node-id": name}}, "another node"),
        (lambda name: {"architecture": "arm64"} if name == "b" else {}, "not for linux/amd64"),
    ],
)
def test_a_service_that_does_not_fit_beside_the_others_needs_its_own_vm(fields, why):
    first, second = (service(name, **fields(name)).spec for name in "ab")
    assert not why_cannot_join(first, [], "amd64")
    assert why in why_cannot_join(second, [first], "amd64")


@pytest.mark.parametrize("seed", sweep(range(20)))
def test_edits_and_regroupings_converge_after_any_interruption(tmp_path, seed):
    rng, project = random.Random(seed), deployed(tmp_path, a=[])
    world = project.world
    for _ in range(12):
        project.services = {name: rng.sample(["v:/v", "w:/w", "/own"], rng.randint(0, 2)) for name in rng.sample("abcd", 3)}
        project.settings = {name: {"command": rng.choice("xy")} for name in project.services}
        for name in (name for name, mounts in project.services.items() if "/own" not in mounts):
            project.settings[name]["scale"] = rng.choice((1, 1, 2, 3))
        target = project.target() if rng.random() < 0.6 else regrouped(project, separate=rng.random() < 0.5)[0]
        plan, is_interrupted = plan_release(target, world.observed), rng.random() < 0.4
        assert (plan.problems, plan.losses) == ((), ())
        world.record(target)
        order = list(interleaved(plan, rng))
        for step in order[: rng.randint(0, len(order))] if is_interrupted else order:
            world.apply(step)
        if not is_interrupted:
            world.conclude(Outcome.APPLIED)
            assert plan_release(target, world.observed).steps == ()
