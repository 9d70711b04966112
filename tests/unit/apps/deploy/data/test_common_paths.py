"""Paths that several projects mount, and single files outside a project."""

from dataclasses import replace

import pytest

from formation.apps.deploy.data.common_paths import PathUse, common_path_notes, common_paths
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.data.outside_paths import open_path_notes, outside_file_questions, plan_outside_paths
from formation.compose.app import load_app
from formation.compose.neighbours import mounts_of, nearby_projects
from formation.core.app import MountKind
from tests.unit.apps.deploy.data.project import Project
from tests.unit.node.nodes import USER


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


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ("volumes: ['../keys/id:/k:ro']", ["keys/id"]),
        ("volumes: ['../keys:/k']", ["keys"]),
        ("volumes: ['${HOME}/keys/id:/k']", ["keys/id"]),
        ("volumes: ['./link:/k:ro']", ["keys/id"]),
        ("volumes: ['~/keys:/k'], x-formation: {mounts: {/k: copy}}", ["keys"]),
        ("volumes: ['~/keys:/k'], x-formation: {mounts: {/k: data}}", ["keys"]),
        ("env_file: ../keys/id", ["keys/id"]),
        ("label_file: link", ["keys/id"]),
        ("secrets: [id]", ["keys/id"]),
        ("build: {context: ../keys, dockerfile_inline: FROM a}", ["keys"]),
        ("build: {dockerfile_inline: FROM a, secrets: [id], additional_contexts: {k: ../keys}}", ["keys", "keys/id"]),
        ("extends: {file: ../base.yaml, service: a}", ["base.yaml"]),
        ("volumes: ['.:/app', '../absent:/new', '/etc/localtime:/etc/localtime:ro']", []),
        # These have questions of their own.
        ("volumes: ['~/keys:/k', '~/base.yaml:/b:ro']", []),
    ],
)
def test_each_way_out_of_the_project_is_named_once(tmp_path, keys, named):
    project = Project(tmp_path / "own")
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/id").write_text("KEY=1")
    (tmp_path / "base.yaml").write_text("services: {a: {image: a}}")
    (tmp_path / "own/link").symlink_to("../keys/id")
    (tmp_path / "own/compose.yaml").write_text(f"services: {{a: {{image: a, {keys}}}}}\nsecrets: {{id: {{file: ../keys/id}}}}")
    app, observed = load_app(directory=project.directory, environ={"HOME": str(tmp_path)}), project.world.observed
    recorded, paths = plan_outside_paths(app, observed, USER)
    assert list(paths) == [tmp_path / each for each in named]
    assert plan_outside_paths(app, replace(observed, project_names=recorded.project_names), USER) == (recorded, ())


def test_a_path_that_other_nodes_can_read_is_named_once(tmp_path):
    project = Project(tmp_path / "own")
    (tmp_path / "own/compose.yaml").write_text(f"services: {{a: {{image: a, volumes: ['{tmp_path}/new:/a', './data:/b']}}}}")
    app, observed = load_app(directory=project.directory, environ={}), project.world.observed
    assert open_path_notes(app, replace(observed, node_labels={"attic": {}})) == []
    (note,) = open_path_notes(app, replace(observed, node_labels={"attic": {}, "shed": {}}))
    assert f"can read the path {tmp_path}/new;" in note


def test_a_linked_env_file_is_named(tmp_path):
    project = Project(tmp_path / "own")
    (tmp_path / "tokens").write_text("KEY=1")
    (tmp_path / "own/.env").symlink_to("../tokens")
    (tmp_path / "own/compose.yaml").write_text("services: {a: {image: a, environment: [KEY]}}")
    app = load_app(directory=project.directory, environ={})
    assert plan_outside_paths(app, project.world.observed, USER)[1] == (tmp_path / "tokens",)
