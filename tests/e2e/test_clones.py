"""A clone with real guests: it has the app's data at its own URL, and its services find each other, never the original's."""

import os
import re
from pathlib import Path
from urllib.request import urlopen

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands, wait_for

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
NEEDS_MESH = pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root")

FORMFILE = """\
NAME site
FROM busybox
ENTRYPOINT ["httpd", "-f", "-p", "80", "-h", "/data"]
"""
# With separate VMs, a file server has the volume.
COMPOSE = """\
x-formation: {vm: %s, memory: 192MiB}
x-service: &service {image: site, pull_policy: never, init: true, restart: always}
services:
  db:
    <<: *service
    volumes: [data:/data, ./uploads:/uploads]
    environment: {PASSWORD: hush}
    networks: {default: {aliases: [store]}}
  web:
    <<: *service
    volumes: [data:/data]
    x-formation: {hostname: notes.example.org, port: 80}
volumes: {data: {}}
"""


def note_at(printed: str) -> str:
    (url,) = re.findall(r"http://\S+", printed)
    with urlopen(f"{url}note", timeout=60) as page:
        return page.read().decode().strip()


@pytest.mark.parametrize("layout", ["shared", pytest.param("own", marks=NEEDS_MESH)])
def test_an_app_runs_beside_its_clones(tmp_path: Path, layout: str) -> None:
    project = tmp_path / "notes"
    (project / "uploads").mkdir(parents=True)
    (project / "uploads/photo").write_text("sunset\n")
    (project / "Formfile").write_text(FORMFILE)
    (project / "compose.yaml").write_text(COMPOSE % layout)
    with local_network(Draft("notes", (("n0", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        cli = Commands(network)

        def run(vm: str, script: str) -> list[str]:
            return cli("vm", "exec", vm, "--", "sh", "-c", script).stdout.split()

        def disks() -> set[Path]:
            return {path for path in network.folder.rglob("*") if re.search(r"-[a-z2-7]{7}--", path.name)}

        cli("image", "build", str(project))
        cli("up", "-f", str(project / "compose.yaml"))
        run("notes-db", "echo tuesday >/data/note; sync")
        cli("backup", "target", "add", "usb", str(tmp_path / "usb"))
        cli("app", "backup", "notes")
        run("notes-db", "echo friday >/data/note")

        printed = cli("app", "clone", "notes", "test").stdout
        assert note_at(printed) == "friday"
        script = "echo changed >/data/note; hostname; echo $PASSWORD; cat /uploads/photo"
        assert run("test-db", script) == ["notes-db", "hush", "sunset"]
        assert run("test-web", "for name in db store notes-db; do wget -qO- http://$name/note; done") == ["changed"] * 3
        assert run("notes-web", "wget -qO- http://notes-db/note") == ["friday"]
        listed = cli("app", "list", "--columns", "name,state,clone-of").stdout
        assert re.search(r"test +running +notes \(expires in ", listed)
        assert "CLONE OF" not in cli("app", "list").stdout
        assert "is a clone of notes" in cli("up", "-p", "test", "-f", str(project / "compose.yaml"), status=6).stderr
        cli("vm", "sleep", "test-web")
        assert note_at(printed) == "changed"
        assert disks()
        cli("down", "-p", "test")

        assert note_at(cli("app", "clone", "notes", "old", "--from", "usb", "--keep").stdout) == "tuesday"
        assert re.search(r"a sealed clone of notes at .*; it is kept", cli("app", "show", "old").stdout)
        cli("app", "keep", "old", "--for", "1s")
        wait_for(lambda: "old" not in cli("app", "list").stdout and not disks(), what="the clone has expired", timeout_s=120)
        assert run("notes-web", "cat /data/note") == ["friday"]
