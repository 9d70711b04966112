"""Two services of a Compose file mount one volume through the app's file server, also across a crash of that server."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

import formation.client
from formation.client.cloud import Vm
from tests.e2e.conftest import hypervisors_of, wait_for
from tests.e2e.test_client import Remote, remote

__all__ = ["remote"]

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root"),
]

PATIENCE_S = 300
FORMFILE = """\
NAME site
FROM busybox
COPY --chown=33:34 seed /data
COPY flock /bin/flock
ENTRYPOINT ["sleep", "1d"]
"""
COMPOSE = """\
x-formation: {memory: 192MiB, volume_size: 1GiB}
services:
  web:
    image: site
    hostname: same
    user: "33:34"
    volumes: [data:/data, ./config:/config]
  worker:
    image: site
    hostname: same
    volumes: [data:/data, ./config:/config:ro, {type: volume, source: data, target: /part, volume: {subpath: a/b}}]
volumes: {data: {}}
"""
# Debian's busybox has no flock. This one locks descriptor 3, and prints whether that was possible.
FLOCK = """\
#include <errno.h>
#include <stdio.h>
#include <sys/file.h>
int main(void) { return puts(!flock(3, LOCK_EX | LOCK_NB) ? "locked" : errno == EWOULDBLOCK ? "taken" : "failed") < 0; }
"""
# Holds a lock and an open file, and appends a line to it for each one that the test sends.
HOLDER = """
mkfifo /tmp/lines
setsid sh -c 'exec 3>>/data/held 4<>/tmp/lines; flock >/tmp/locked
    while read -r line <&4; do echo "$line" >&3; done' </dev/null >/dev/null 2>&1 &
until [ -s /tmp/locked ]; do sleep 0.1; done; cat /tmp/locked
"""
TRY_LOCK = "exec 3>>/data/held; flock"


def sh(vm: Vm, script: str, user: str = "") -> str:
    done = vm.run("sh", "-c", script, user=user)
    assert (done.status, done.errors) == (0, b""), done
    return done.output.decode().strip()


def test_two_services_share_a_volume_and_survive_its_server(remote: Remote, tmp_path: Path) -> None:
    cli, project = remote.formation, tmp_path / "shop"
    files = {"Formfile": FORMFILE, "compose.yaml": COMPOSE, "config/app.conf": "copied"}
    for name, text in (files | {f"seed/{number}": f"{number}\n" for number in range(20)}).items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    os.chown(project / "config/app.conf", 33, 34)
    subprocess.run(["musl-gcc", "-static", "-o", project / "flock", "-xc", "-"], input=FLOCK, text=True, check=True)
    cli("image", "build", str(project))
    assert "network file system" in cli("up", "-f", str(project / "compose.yaml"), timeout_s=PATIENCE_S).stderr
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud:
        web, worker, server = (cloud.vms.get(f"shop-{name}") for name in ("web", "worker", "shared-files"))

        # Both have started at once, and one of them has filled the volume.
        assert sh(web, "stat -c %u:%g /data /data/7; cat /data/[0-9]* | wc -l; ls -A /data | wc -l") == "33:34\n33:34\n20\n21"
        sh(web, "echo one >/data/note; echo ' changed' >>/config/app.conf", user="33:34")
        assert sh(worker, "cat /data/note /config/app.conf; echo two >/part/inner") == "one\ncopied changed"
        assert sh(web, "cat /data/a/b/inner") == "two"
        assert b"Read-only" in worker.run("touch", "/config/new").errors

        # The manual and the plan's warning name this limit of NFS.
        assert sh(web, "exec 3</data/note; flock") == "failed"
        assert sh(web, HOLDER) == "locked"
        assert sh(worker, TRY_LOCK) == "taken"
        sh(worker, "echo last >/data/acknowledged")
        (killed,) = hypervisors_of(server.id)
        os.kill(killed, signal.SIGKILL)
        sh(web, "echo meanwhile >/tmp/lines")
        assert sh(web, "cat /data/acknowledged") == "last"
        assert sh(worker, TRY_LOCK) == "taken"
        wait_for(lambda: sh(web, "cat /data/held") == "meanwhile", what="the open file is still written")
        wait_for(lambda: sh(worker, "cat /data/held") == "meanwhile", what="the other service sees that")

        # A guest with unwritten data powers off by itself, although its server is gone.
        cli("vm", "stop", "shop-shared-files")
        sh(web, "echo unwritten >/tmp/lines")
        cli("vm", "stop", "shop-web")
        wait_for(lambda: b"reboot: Power down" in b"".join(web.logs()), what="the guest's kernel has logged its power-off")
