"""`up --rehearse` with real guests: the clone has the app's data and the edited files, and runs the owner's check."""

from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

FORMFILE = """\
NAME site
FROM busybox
ENTRYPOINT ["httpd", "-f", "-p", "80", "-h", "/site"]
"""
COMPOSE = """\
x-formation:
  memory: 192MiB
  updates:
    mode: notify
    check_service: web
    check: 'cat /site/index.html; grep -q "$$WORD $$(cat /data/name)" /site/index.html'
services:
  web:
    image: site
    pull_policy: never
    init: true
    healthcheck: {test: "true", interval: 5s}
    environment: {WORD: hello}
    ports: ["80"]
    volumes: [data:/data, ./site:/site]
volumes: {data: {}}
"""


def test_an_edit_goes_live_only_if_it_suits_the_data(tmp_path: Path) -> None:
    project = tmp_path / "notes"
    (project / "site").mkdir(parents=True)
    (page := project / "site/index.html").write_text("hello ada")
    (project / "Formfile").write_text(FORMFILE)
    (project / "compose.yaml").write_text(COMPOSE)
    with local_network(Draft("notes", (("n0", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        cli, up = Commands(network), ("up", "-f", str(project / "compose.yaml"))

        def run(script: str) -> str:
            return cli("vm", "exec", "notes-web", "--", "sh", "-c", script).stdout

        cli("image", "build", str(project))
        cli(*up)
        run("echo ada >/data/name")

        page.write_text("goodbye ada")
        printed = cli(*up, "--rehearse", status=1).stderr
        assert "the check in web ended with status 1" in printed
        assert "goodbye ada" in printed

        page.write_text("hello ada, again")
        assert "has passed" in cli(*up, "--rehearse", "--dry-run").stderr
        assert run("cat /site/index.html") == "hello ada"
        cli(*up, "--rehearse")
        assert run("cat /site/index.html") == "hello ada, again"
        assert "rehearsal" not in cli("app", "list").stdout + cli("volume", "list").stdout
