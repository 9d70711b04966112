"""Other nodes learn no path of a host folder from an app's record."""

import msgspec
import pytest

from formation.apps.planning.planner import plan_release
from formation.apps.planning.targets import needs_release
from formation.apps.status.app_status import app_history
from formation.backup.folders.choice import mounted_folders
from formation.client.trees.sealed_paths import open_app, open_command, seal_command, without_paths
from formation.core.crypto.keys import KeyPair
from tests.unit.apps.deploy.data.project import Project
from tests.unit.apps.model import KEY


@pytest.fixture
def project(tmp_path):
    (tmp_path / "private/photos").mkdir(parents=True)
    made = Project(tmp_path / "app", db=[f"{tmp_path}/private/photos:/photos", f"{tmp_path}/private/srv/db:/srv/db", "./x:/x"])
    made.settings["db"] = {"x-formation": {"mounts": {"/x": "host"}}}
    made.up()
    return made


def test_a_release_hides_its_folders_but_lets_older_clients_find_its_volumes(project, tmp_path):
    assert b"private/photos" not in msgspec.json.encode(project.world.app)
    (release,) = project.world.app.releases
    assert [each.path for each in mounted_folders(release)] == ["./x", "the folder at /photos of db"]
    found = (each for each in release.services[-1].bind_mounts if each.source == f"{tmp_path}/private/srv/db")
    assert [each.kind for each in found] == ["data"]


@pytest.mark.parametrize("is_of_0_3_0", [False, True])
def test_an_unchanged_app_needs_no_release(project, tmp_path, is_of_0_3_0):
    if is_of_0_3_0:
        project.world.app = open_app(project.world.app, KEY)
    # Without its record, this would become a host folder.
    (tmp_path / "private/srv/db").mkdir(parents=True)
    target, observed = project.target(), project.world.observed
    assert not needs_release(target, plan_release(target, observed), observed)


@pytest.mark.parametrize("mount", ["photos:/photos", "photos/part:/part"])
def test_the_files_identify_their_folder_after_the_key_was_replaced(project, tmp_path, mount):
    (tmp_path / "private/photos/part").mkdir()
    project.services["db"][0] = f"{tmp_path}/private/{mount}"
    record, new_key = project.world.app, KeyPair.generate()
    assert open_app(record, new_key) == record
    assert open_app(record, new_key, project.load()) == open_app(record, KEY)


def test_the_history_does_not_list_a_service_whose_folder_is_unchanged(project):
    project.services["web"] = []
    project.up()
    assert app_history(project.world.app)[-1]["changes"] == ["+web"]


@pytest.mark.parametrize("was_volume", [False, True])
def test_a_path_that_older_clients_know_stays_readable(project, tmp_path, was_volume):
    if was_volume:
        project.settings["db"]["x-formation"]["mounts"]["/srv/db"] = "host"
    else:
        project.world.app = open_app(project.world.app, KEY)
    project.up()
    kinds = {each.source: each.kind for each in project.world.app.releases[-1].services[-1].bind_mounts}
    assert kinds.get(f"{tmp_path}/private/srv/db" if was_volume else f"{tmp_path}/private/photos") == "host"


def test_only_the_owner_reads_the_paths_of_a_command():
    command = "formation up -p shop -f '../my private/a.yaml' -f b.yaml --project-directory private web"
    sealed = seal_command(command, KEY)
    assert "private" not in sealed
    assert open_command(sealed, lambda: KEY) == command
    assert open_command(sealed, None) == "formation up -p shop -f PATH -f b.yaml --project-directory PATH web"


def test_the_reason_of_a_failure_has_no_absolute_path(project, tmp_path):
    message = f"cannot send {tmp_path}/private/srv/db/a or {tmp_path}/app/b to /srv/db"
    assert without_paths(message, project.target().services, project.directory) == "cannot send PATH/a or ./b to /srv/db"
