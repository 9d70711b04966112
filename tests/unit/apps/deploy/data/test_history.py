"""What a deployed app keeps, and the questions about its data."""

import dataclasses

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.deploy.data.files_only import with_files_only
from formation.apps.deploy.data.history import as_deployed, path_volumes
from formation.apps.planning import steps
from formation.apps.planning.planner import plan_release
from formation.apps.planning.targets import needs_release
from formation.compose.app import load_app
from formation.compose.load.model import ComposeError
from formation.compose.names import path_volume_name
from formation.core.app import NOT_REVERTED
from formation.core.model.workload.vpn import VPN_SYSCTL
from formation.core.spec.mounts import lacks_bound_mounts
from tests.unit.apps.deploy.data.project import Project


def touch(project, *names):
    for name in names:
        (project.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (project.directory / name).write_text("x")


def kinds(plan):
    return [type(step).__name__ for step in plan.steps]


@pytest.fixture
def upgraded(tmp_path):
    """An app as version 0.2.0 has deployed it."""
    mounts = [
        "./empty:/empty",
        "./config:/config",
        "./app.conf:/app.conf",
        "./certs:/certs:ro",
        "${DATA}/db:/db",
        "v:/v",
        "/tmp2",
    ]
    project = Project(tmp_path, web=mounts, backup=["./config:/source:ro", "./certs:/certs:ro", "./empty/part:/part"])
    touch(project, "config/settings", "app.conf")
    project.world.older_nodes = ("old",)
    project.up()
    project.world.older_nodes = ()
    return project


def test_an_upgrade_changes_no_mount_and_records_no_release(upgraded):
    assert all(each.bind_mounts is UNSET for each in upgraded.world.observed.applied.services)
    for value in ("", "/elsewhere", "./here"):
        upgraded.environ["DATA"] = value
        target, observed = upgraded.target(), upgraded.world.observed
        plan = plan_release(target, observed)
        assert (plan.steps, upgraded.questions()) == ((), [])
        assert not needs_release(target, plan, observed) or value
        upgraded.up()


def test_down_keeps_the_bind_mounts_of_version_0_2_0(upgraded):
    kept = path_volumes(upgraded.world.observed).keys()
    assert {path_volume_name("shop", each) for each in ("./empty", "./config", "${DATA}/db")} <= kept
    assert not kept & {"shop-v", upgraded.locate("web", "/tmp2/x")[0]}


def test_a_new_parent_mount_shows_a_volume_of_version_0_2_0(tmp_path):
    project = Project(tmp_path, web=["./data/app:/data"])
    project.world.older_nodes = ("old",)
    project.up()
    project.write("web", "/data/note")
    project.services["backup"] = ["./data:/source:ro"]
    assert "web would start without the data that web has at /data" in project.questions()[0]
    project.world.older_nodes = ()
    assert project.up() == []
    assert project.sees("web", "/data/note")
    assert project.sees("backup", "/source/app/note")


def test_the_new_kinds_wait_for_all_members(upgraded):
    upgraded.world.older_nodes = ("old",)
    upgraded.settings["web"] = {"x-formation": {"mounts": {"/db": "data"}}}
    with pytest.raises(ComposeError, match="old lacks"):
        upgraded.target()


def test_a_host_folder_stays_one_while_it_is_missing(tmp_path):
    (nas := tmp_path / "nas").mkdir()
    project = Project(tmp_path / "project", web=[f"{nas}:/photos"])
    project.up()
    nas.rmdir()
    assert plan_release(project.target(), project.world.observed).steps == ()
    project.services["web"] = []
    assert "which stays in its host folder" in project.questions()[0]


@pytest.mark.parametrize(
    ("mounts", "question"),
    [
        (["v:/data", "./uploads:/data/uploads"], "any data that web has at /data/uploads"),
        (["v:/data/parent/..", "w:/w"], ""),
        (["v:/moved"], ""),
        (["v:/moved", "w:/data"], "the data that web has at /data"),
        (["w:/data"], "{volume: shop-v}"),
        ([], "the data that web has at /data"),
    ],
)
def test_a_mount_may_move_but_not_be_covered_or_replaced(tmp_path, mounts, question):
    project = Project(tmp_path, web=["v:/data"])
    project.up()
    project.services["web"] = mounts
    assert [question in each for each in project.questions()] == [True] * bool(question)


def test_a_first_release_that_failed_but_kept_running_still_has_data_after_down(tmp_path):
    project = Project(tmp_path, web=["./data:/data"])
    project.up()
    project.down()
    app = project.world.app
    project.world.app = replace(app, releases=(replace(app.releases[-1], reason=f"not ready in time{NOT_REVERTED}"),))
    project.services["web"] = ["./other:/data"]
    assert "without the data that web has at /data" in "".join(project.questions())


def test_the_hint_of_a_question_brings_the_data_back(tmp_path):
    project = Project(tmp_path, web=["./data:/data"])
    project.up()
    project.write("web", "/data/note")
    volume = project.locate("web", "/data")[0]
    project.services = {"renamed": ["./other:/data"]}
    assert f"{{/data: {{volume: {volume}}}}}" in project.questions()[0]
    project.settings["renamed"] = {"x-formation": {"mounts": {"/data": {"volume": volume}}}}
    assert project.up() == []
    assert project.sees("renamed", "/data/note")


def test_a_callers_changes_to_a_loaded_app_are_kept(upgraded):
    app = load_app(directory=upgraded.directory, name="shop", environ={})
    changed = [dataclasses.replace(each, image="other", fields={**each.fields, "vcpus": 3}) for each in app.services]
    app = dataclasses.replace(app, services=tuple(changed), inactive_services=("orphan",))
    deployed = as_deployed(app, upgraded.world.observed)
    assert {(each.image, each.fields["vcpus"]) for each in deployed.services if each.name != "shared-files"} == {("other", 3)}
    assert deployed.inactive_services == ("orphan",)
    assert [each.copied for each in deployed.services] == [each.copied for each in upgraded.load().services]


def with_sends(target, **more):
    records = {each for service in target.services for each in service.bind_mounts if each.kind == "data"}
    return dataclasses.replace(target, sends=tuple(steps.SendData(mount=each, local=None, text="") for each in records), **more)


@pytest.mark.parametrize(("is_shared", "replicas"), [(False, 1), (True, 1), (True, 2), (True, "2..3")])
def test_no_service_runs_while_its_data_is_sent(tmp_path, is_shared, replicas):
    project = Project(tmp_path, web=["./data:/data"], worker=["./data:/data"] * is_shared)
    project.settings["worker"] = {"x-formation": {"replicas": replicas}}
    for _ in range(2):
        target = with_sends(project.target())
        plan = plan_release(target, project.world.observed)
        assert len({step.name for step in plan.steps if isinstance(step, steps.SendData)}) == 1
        project.world.up(target)
        assert all(vm.is_serving for vm in project.world.vms.values())


def test_a_service_that_stays_stopped_still_gets_its_data(tmp_path):
    project = Project(tmp_path, web=["./data:/data"])
    plan = plan_release(with_sends(project.target(), stopped=frozenset({"web"})), project.world.observed)
    assert kinds(plan)[-4:] == ["AwaitVm", "SendData", "CreateVm", "SetAliases"]
    project.extension = {"vm": "own"}
    plan = plan_release(with_sends(project.target(), stopped=frozenset({"web"})), project.world.observed)
    assert kinds(plan)[-4:] == ["CreateVm", "SetAliases", "SendData", "StopVm"]


def test_a_restart_applies_edited_files_and_nothing_else(tmp_path):
    project = Project(tmp_path, web=["./site:/site:ro"], other=[])
    touch(project, "site/index")
    project.up()
    project.settings = {name: {"command": "changed"} for name in project.services}
    project.services["added"] = []
    target, observed = project.target(), project.world.observed
    assert plan_release(with_files_only(target, observed, {"web", "other"}), observed).steps == ()

    def edited(service):
        records = tuple(replace(each, digest="new") for each in service.bind_mounts)
        return replace(service, bind_mounts=records, spec=replace(service.spec, secrets="sha256:" + "1" * 64))

    target = dataclasses.replace(target, services=tuple(map(edited, target.services)))
    plan = plan_release(with_files_only(target, observed, {"web", "other"}), observed)
    (step,) = (each for each in plan.steps if isinstance(each, steps.RedefineVm))
    assert step.spec == replace(project.spec("web"), secrets="sha256:" + "1" * 64)


def test_a_spec_that_an_older_client_has_stripped_is_recognised(tmp_path):
    project = Project(tmp_path, web=["./data:/data"])
    project.up()
    spec = project.spec("web")
    assert not lacks_bound_mounts(spec)
    assert lacks_bound_mounts(replace(spec, guest=replace(spec.guest, bound=UNSET)))


@pytest.mark.parametrize("is_new", [True, False])
def test_a_service_with_the_tun_device_stays_a_vpn_or_none(tmp_path, is_new):
    project = Project(tmp_path, out=[])
    project.extension = {"vm": "shared"}
    if not is_new:
        project.up()
    project.settings["out"] = {"cap_add": ["NET_ADMIN"], "devices": ["/dev/net/tun"]}
    for _ in range(2):
        project.up()
        (out,) = (each.spec for each in project.world.observed.applied.services if each.name == "out")
        assert (VPN_SYSCTL in out.guest.sysctls) == is_new
