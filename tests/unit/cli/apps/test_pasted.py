"""The files of an app that is deployed from the dashboard's form."""

import pytest

from formation.cli.apps.web.pasted import PastedProject, stored_compose
from formation.core.errors import UsageError

WEB = "services:\n  web:\n    image: nginx:${TAG}\n    environment: {PASSWORD: '${PASSWORD:?}'}\n"


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    PastedProject("shop", WEB, "PASSWORD=hunter2\nTAG=1").save()
    return tmp_path / "formation-apps/shop"


def files_in(directory):
    return {path.name: path.read_text() for path in directory.iterdir()}


def test_new_variables_override_the_stored_ones_and_drop_none(directory):
    project = PastedProject("shop", WEB, "TAG=2")
    with project.on_trial() as definition:
        assert definition.services[0].image == "nginx:2"
    project.save()
    assert files_in(directory) == {
        "compose.yaml": WEB,
        ".env": "PASSWORD=hunter2\nTAG=1\nTAG=2\n",
        ".env.previous": "PASSWORD=hunter2\nTAG=1\n",
    }
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}


def test_a_plan_that_is_not_confirmed_changes_no_file(directory):
    before = files_in(directory)
    with PastedProject("shop", WEB.replace("web", "site"), "PASSWORD=other").on_trial():
        pass
    with pytest.raises(UsageError, match="Variables, line 2: "), PastedProject("shop", WEB, "TAG=2\nBROKEN='").on_trial():
        pass
    with pytest.raises(UsageError, match="Compose file, line 1: "), PastedProject("blog", "[", "").on_trial():
        pass
    assert (files_in(directory), stored_compose("shop"), list(directory.parent.iterdir())) == (before, WEB, [directory])
