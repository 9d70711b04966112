"""Paths that several projects mount, and single files outside a project."""

from dataclasses import replace

import pytest

from formation.client.apps.data.common_paths import PathUse, common_path_notes, common_paths
from formation.client.apps.data.history import as_deployed
from formation.client.apps.placement.folders import outside_file_questions
from formation.compose.neighbours import mounts_of, nearby_projects
from formation.core.app import MountKind
from tests.unit.client.apps.data.project import Project


def neighbours(project):
    found = (mount for each in nearby_projects(project.directory, levels_up=1) for mount in mounts_of(each))
    return [PathUse(app=name, path=path, kind=None, may_change=writes) for name, path, writes in found]


def planned(project, others):
    app, observed = project.load(), project.world.observed
    common = common_paths(app, observed, others)
    app = as_deployed(app, observed, common=common)
    return str(app.services[0].bind_mounts[0].kind), " ".join(common_path_notes(app, others, common))


@pytest.mark.parametrize(
    ("own", "other", "kind", "note"),
    [
        ("../media:/m", "../media:/m:ro", "host", "sees the same files as other"),
        ("../media:/m:ro", "../media/new:/m", "host", "sees the same"),
        ("../media/new:/m", "../link:/m", "host", "sees the same"),
        ("./downloads:/m", "../own/downloads:/m", "host", "sees the same"),
        ("./data:/m", "..:/backup:ro", "data", "will not see the same files"),
        ("./data:/m", "./data:/m", "data", ""),
        ("../media:/m", "../media2:/m", "data", ""),
        ("../media:/m:ro", "../media:/m:ro", "configuration", ""),
        ("../media:/m", "${REQUIRED:?}:/m", "data", ""),
    ],
)
def test_a_new_path_is_used_in_place_only_if_another_project_needs_that(tmp_path, own, other, kind, note):
    for name in ("media", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("media")
    (tmp_path / "other/compose.yaml").write_text(f"services: {{a: {{image: a, volumes: ['{other}']}}}}")
    project = Project(tmp_path / "own", web=[own])
    found, notes = planned(project, neighbours(project))
    assert found == kind
    assert note in notes if note else not notes


def test_deployed_data_stays_in_its_volume_and_both_apps_say_so(tmp_path):
    project = Project(tmp_path / "own", web=["../media:/m"])
    other = PathUse(app="other", path=tmp_path / "media", kind=MountKind.DATA, may_change=True)
    assert "other has its own copy" in planned(project, [other])[1]
    project.up()
    kind, notes = planned(project, [replace(other, kind=MountKind.HOST)])
    assert kind == "data"
    assert "will not see the same files" in notes


def test_consent_for_a_file_outlasts_its_renewal_and_does_not_cover_its_sibling(tmp_path):
    for name in ("1.pem", "2.pem", "key"):
        (tmp_path / name).write_text(name)
    (link := tmp_path / "live.pem").symlink_to("1.pem")
    project = Project(tmp_path / "own", web=[f"{link}:/cert:ro"])
    assert len(outside_file_questions(project.load())) == 1
    project.up()
    link.unlink()
    link.symlink_to("2.pem")
    assert not outside_file_questions(project.load())
    project.services["web"] = [f"{tmp_path}/key:/cert"]
    assert len(outside_file_questions(project.load())) == 1
