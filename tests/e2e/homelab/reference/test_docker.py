"""The reference home starts in Docker's real engine, lives in Formation for a while, and goes back."""

from __future__ import annotations

from contextlib import closing

import pytest

from formation.cli.dashboard.pasted import version_of
from tests.e2e.conftest import wait_for
from tests.e2e.homelab.lan import MARKS
from tests.e2e.homelab.reference.home import PATIENCE_S, PROJECTS, Home, place_flags, running_home
from tests.web.test_access import outcome_of, sign_in

pytestmark = [pytest.mark.deep("reference"), *MARKS]


def edit_in_dashboard(home: Home, app: str, old: str, new: str) -> dict:
    """Change the app's Compose file in the form, confirm any plan, and return the ended task."""
    server, text = home.server, (home.projects / app / "compose.yaml").read_text()
    with server.entered(), closing(sign_in(server.json("dashboard", "--allow-actions"))) as window:
        task = outcome_of(window, kind="deploy", app=app, compose=text.replace(old, new), version=version_of(text))

        def has_ended() -> bool:
            task.update(next(each for each in window.get("/tasks").json() if each["id"] == task["id"]))
            return bool(task["result"] or task["error"])

        if task["question"]:
            window.post(f"/tasks/{task['id']}/confirm").raise_for_status()
        wait_for(has_ended, what="the edit is deployed", timeout_s=PATIENCE_S)
    return task


def test_the_home_comes_from_docker_takes_writes_and_an_edit_and_goes_back_with_them() -> None:
    with running_home(Home.deploy_in_docker) as home:
        server = home.server
        server.env["HOME"] = str(server.directory)
        for name in PROJECTS:
            server.formation("up", "--from-docker", "--yes", *place_flags(name), cwd=home.projects / name)
        assert not server.run("docker ps -q")
        home.drop_torrent()
        home.check()

        refused = edit_in_dashboard(home, "wiki", "${APPDATA}/fossil:", "${APPDATA}:")
        assert "does not use" in refused["error"]["message"]
        assert edit_in_dashboard(home, "wiki", "    labels:", "    hostname: edited\n    labels:")["result"]
        assert not server.json("up", cwd=home.projects / "wiki")["has_changed"]
        home.check()

        for name in PROJECTS:
            server.formation("down", "--to-docker", cwd=home.projects / name)
        assert server.json("ps") == []
        home.drop_torrent()
        home.check()
        assert server.run("docker exec fossil hostname") == "edited\n"
