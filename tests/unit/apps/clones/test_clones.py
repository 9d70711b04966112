"""What a clone's services keep of their originals, and what they leave to them."""

import dataclasses

import msgspec
import pytest

from formation.apps.clones.creation import ClonePlan
from formation.apps.clones.data import CloneData
from formation.apps.clones.target import SLEEP_AFTER_S, clone_target, unchanged_jobs
from formation.apps.planning.planner import plan_release
from formation.apps.planning.steps import SendData
from formation.compose.names import APP_NAME_LENGTH_MAX
from formation.core.app import AppRelease, Route
from formation.core.model.workload.clone import clone_prefix, clone_volume_name, rehearsal_name
from formation.core.model.workload.job import JobSpec
from formation.core.spec import PortMap
from formation.core.spec.sealing import is_sealed_clone
from tests.unit.apps.deploy.data.project import Project
from tests.unit.apps.model import service, target


def request_of(name, original):
    """This validates the clone's release."""
    return ClonePlan(name=name, data=CloneData(taken_ms=1, volumes=()), homes={}).request(original)


@pytest.mark.parametrize("vm", ["shared", "own"])
def test_nothing_of_the_original_is_named_or_in_the_way(tmp_path, vm):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("hello")
    project = Project(tmp_path, db=["v:/data", "./site:/site"], web=["w:/files"], worker=["w:/files"])
    project.extension, project.settings = {"vm": vm}, {"web": {"ports": ["8080:80"], "depends_on": ["db"]}}
    original = project.target()
    sends = (SendData(mount=mount, local=None, text="") for each in original.services for mount in each.bind_mounts)
    original = dataclasses.replace(original, sends=tuple(sends))
    project.up()
    clone = clone_target("copy", original)
    request_of("copy", original)
    assert not plan_release(clone, dataclasses.replace(project.world.observed, name="copy", app=None)).problems
    assert [each.mount.volume in clone.volumes for each in clone.sends] == [True]
    for each in clone.services:
        assert is_sealed_clone(each.spec)
        assert (each.spec.copies, each.spec.failover_s) == (None, 0)
        assert each.spec.sleep_after_s == (0 if each.spec.runs_in else SLEEP_AFTER_S)
        text = msgspec.json.encode(each.spec).decode()
        assert "shop" not in text.replace('"clone_of":"shop"', "").replace(f'"hostname":"shop-{each.name}"', "")


def test_a_hostname_becomes_a_free_port_and_external_things_become_its_own():
    web = service("web", routes=[Route(key="shop.example.org", port=80)], networks=("proxy",), volumes={"photos": "/photos"})
    original = target(web, volumes={}, external_volumes=("photos",), networks=())
    clone = clone_target("copy", original)
    (cloned,), (network,) = clone.services, clone.networks
    assert (cloned.routes, cloned.spec.publish) == ((), (PortMap(80, "tcp", 0),))
    assert (list(clone.volumes), clone.external_volumes) == ([clone_volume_name("copy", "photos")], ())
    assert network.startswith(clone_prefix("copy"))
    assert cloned.aliases == {network: ("web", "shop-web")}
    rehearsed = clone_target(rehearsal_name("shop"), original).services[0].spec
    assert (rehearsed.publish, rehearsed.local_ports, rehearsed.sleep_after_s) == ((), cloned.spec.publish, 0)


def test_the_longest_names_stay_valid_and_distinct():
    name, stem = rehearsal_name("a" * APP_NAME_LENGTH_MAX), "s" * 50
    original = target(service(f"{stem}1", replicas=12, apart="web"), service(f"{stem}2", after=[f"{stem}1"]))
    first, second = (each.spec for each in request_of(name, original).release.target().services)
    assert (second.depends_on[0].name, first.apart) == (first.scaling.service, "")
    assert second.name != first.scaling.service
    assert len(f"{first.scaling.service}-12") <= 63


def test_the_names_of_volumes_never_change():
    assert clone_volume_name("copy", "shop-data") == "copy-n5nganh--ddd4ux"


def test_only_a_job_that_has_succeeded_in_this_version_is_skipped():
    before = [service(name, job=JobSpec()) for name in ("same", "changed", "failed")]
    after = [before[0], service("changed", 2, job=JobSpec()), before[2], service("new", job=JobSpec())]
    assert unchanged_jobs(after, AppRelease(number=1, created_ms=0, services=tuple(before)), ["same", "changed"]) == ("same",)
