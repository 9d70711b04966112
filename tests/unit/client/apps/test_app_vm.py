"""Plans for apps with an app VM, from their Compose files to the model of an account."""

import pytest

from formation.client.apps.planning import steps
from formation.client.apps.planning.lifecycle import plan_service_removal
from formation.client.apps.planning.planner import plan_release
from formation.client.apps.planning.targets import needs_release, target_of_release
from tests.unit.client.apps.data.project import Project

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


def test_a_new_host_directory_restarts_the_app_vm_and_the_plan_says_so(tmp_path):
    project = deployed(tmp_path, db=["v:/data"], web=[])
    project.services["web"], project.settings["web"] = ["w:/media"], {"x-formation": {"mounts": {"/media": {"share": "media"}}}}
    outer, db, _ = plan_of(project).services
    assert (outer.strategy, db.why) == ("restart", "its app VM restarts")
    project.up()
    assert not plan_of(project).steps


def test_services_that_start_sharing_are_grouped_and_keep_their_privileges(tmp_path):
    project = deployed(tmp_path, vm="own", db=["v:/data"], web=["w:/files"])
    project.extension = {"vm": "shared"}
    assert not plan_of(project).steps
    project.services["worker"] = ["w:/files"]
    assert plan_of(project).first[0] == steps.TakePoint("shop-web")
    assert not project.up()
    assert containers(project) == {"web", "worker"}
    assert [project.spec(name).guest.container.is_privileged for name in ("web", "worker")] == [True, False]
    assert not plan_of(project).steps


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
