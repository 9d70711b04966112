"""The plan warns where separate VMs could open one database in a host folder."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import msgspec
import pytest

from formation.apps.deploy.data.common_paths import PathUse
from formation.apps.deploy.data.shared_databases import lone_database_notes, shared_database_notes
from formation.core.app import MountKind
from tests.unit.apps.deploy.data.project import Project

FILMS = [f"films/{number}.mkv" for number in range(30)]


def fill(directory, names):
    """A name that ends with `*` becomes an SQLite database."""
    for name in names:
        path = directory / name.removesuffix("*")
        path.parent.mkdir(parents=True, exist_ok=True)
        if name.endswith("*"):
            with closing(sqlite3.connect(path)) as database:
                database.execute("create table t(x)")
        else:
            path.write_bytes(bytes(1024))


def project_with(directory, **mounts):
    project = Project(directory, **{name: [mount] for name, mount in mounts.items()})
    for name, mount in mounts.items():
        source, target, *_ = mount.split(":")
        (directory / source).mkdir(parents=True, exist_ok=True)
        project.settings[name] = {"x-formation": {"mounts": {target: "host"}}}
    return project


def notes_beside(tmp_path, own, other):
    deployed = project_with(tmp_path / "other", db=f"{tmp_path}/{other}")
    deployed.up()
    observed = deployed.world.observed
    app = replace(project_with(tmp_path / "own", web=f"{tmp_path}/{own}").load(), name="own")
    uses = [PathUse(app="other", path=tmp_path / other.partition(":")[0], kind=MountKind.HOST, may_change=True)]
    return shared_database_notes(app, observed, uses, is_local=True), app, observed


@pytest.mark.parametrize(
    ("own", "other", "files", "warning"),
    [
        ("srv/x:/data", "srv/x:/data", ["x/store*"], "the database {}/x/store "),
        ("srv/x:/data:ro", "srv/x:/data", ["x/a/b/notes.bin*"], "the database {}/x/a/b/notes.bin "),
        ("srv:/all", "srv/x/pg:/data", ["x/pg/PG_VERSION"], "the database {}/x/pg "),
        ("srv/x:/data", "srv:/all:ro", ["x/app.db*"], "the database {}/x/app.db "),
        ("srv/books:/books", "srv/books:/books", ["books/metadata.db*", *(f"books/{each}" for each in FILMS)], "metadata.db"),
        ("srv/x:/data", "srv/x:/files", [], "a database in {}/x "),
        ("srv/x:/config", "srv/x:/backup:ro", [], "a database in {}/x "),
        ("srv/x:/data", "srv/x:/data", ["x/Thumbs.db", *(f"x/{each}" for each in FILMS)], ""),
        ("srv/x:/data", "srv/x:/data", ["x/film.mkv"], ""),
        ("srv/media:/data", "srv/media/new:/data", [], ""),
        ("srv/x:/downloads", "srv/x:/data", [], ""),
        ("srv/x:/data", "srv/x:/data:ro", [], ""),
        ("srv/x:/data:ro", "srv/x:/data:ro", ["x/app.db*"], ""),
        ("srv/x:/data", "srv/x2:/data", ["x/app.db*"], ""),
        ("srv:/all", "srv/media:/media", ["x/app.db*"], ""),
    ],
)
def test_two_apps_are_judged_by_what_they_have_in_common(tmp_path, own, other, files, warning):
    fill(tmp_path / "srv", files)
    notes, _, _ = notes_beside(tmp_path, own, other)
    assert len(notes) == bool(warning)
    assert all(warning.format(tmp_path / "srv") in note and "separate VMs" in note for note in notes)


def test_a_sealed_clone_and_another_node_are_no_risk(tmp_path):
    notes, app, observed = notes_beside(tmp_path, "srv/x:/data", "srv/x:/data")
    assert notes
    for change in ({"is_sealed": True}, {"require": {"node-id": "elsewhere"}}):
        records = {
            name: msgspec.structs.replace(vm.record, spec=msgspec.structs.replace(vm.spec, **change))
            for name, vm in observed.vms.items()
        }
        vms = {name: replace(vm, record=records[name]) for name, vm in observed.vms.items()}
        assert shared_database_notes(app, replace(observed, vms=vms), (), is_local=True) == []


def test_services_of_one_app_are_at_risk_only_in_separate_vms(tmp_path):
    fill(tmp_path / "srv", ["inner/app.db*"])
    project = project_with(tmp_path / "own", web=f"{tmp_path}/srv:/data", worker=f"{tmp_path}/srv/inner:/data")

    def notes():
        return shared_database_notes(project.load(), project.world.observed, (), is_local=True)

    project.extension = {"vm": "shared"}
    assert notes() == []
    project.settings["worker"]["x-formation"]["vm"] = "own"
    (note,) = notes()
    assert note.startswith("shop-web, shop-worker run in separate VMs")
    del project.services["web"]
    project.settings["worker"]["deploy"] = {"replicas": 2}
    (note,) = notes()
    assert note.startswith("the replicas of ")


@pytest.mark.parametrize("kind", ["host", "data"])
@pytest.mark.parametrize(
    ("mount", "is_at_risk"), [("./x/app.db:/app.db", True), ("./x/bolt.db:/app.db", False), ("./x:/app.db", False)]
)
def test_a_database_that_is_mounted_without_its_journal_gets_a_warning(tmp_path, kind, mount, is_at_risk):
    fill(tmp_path, ["x/app.db*", "x/bolt.db"])
    project = Project(tmp_path, web=[mount])
    project.settings["web"] = {"x-formation": {"mounts": {"/app.db": kind}}}
    assert len(lone_database_notes(project.load())) == is_at_risk


@pytest.mark.parametrize("place", ["project", "elsewhere"])
def test_a_read_only_database_has_no_journal(tmp_path, place):
    fill(tmp_path, ["project/keep", f"{place}/app.db*"])
    assert not lone_database_notes(Project(tmp_path / "project", web=[f"{tmp_path}/{place}/app.db:/app.db:ro"]).load())
