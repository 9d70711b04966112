"""Changes to a running VM, observed from inside its guest."""

from __future__ import annotations

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_vm_life import page

pytestmark = [pytest.mark.deep("guests"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

FORMFILE = """\
NAME store
FROM busybox
MEMORY 192
EXPOSE 80/tcp
HEALTHCHECK --interval=2s --retries=2 --start-period=2m http:80/index.html
ENTRYPOINT ["httpd", "-f", "-p", "80", "-h", "/var/lib/data"]
"""


def is_in(formation: Commands, phase: str) -> bool:
    return bool(formation.json("vm", "show", "web")["phase"] == phase)


def test_a_vm_changes_while_it_runs(formation: Commands, tmp_path: Path) -> None:
    """Covers readiness by health check, live resizing, volumes, a pause across a node restart, and restarts when unhealthy."""
    (tmp_path / "Formfile").write_text(FORMFILE)
    formation("image", "build", str(tmp_path))
    formation("vm", "create", "store", "web", "--disk", "1GiB", "--volume", "data=1GiB:/var/lib/data", "--detach", status=8)
    why = "the service is not healthy yet: port 80: HTTP/1.1 404 Not Found"
    wait_for(lambda: formation.json("vm", "show", "web")["reason"] == why, what="web says why it is not ready", timeout_s=180)

    def inside(script: str) -> str:
        return formation("vm", "exec", "web", "--", "sh", "-c", script).stdout

    inside("echo '<p>kept' >/var/lib/data/index.html")
    formation("vm", "wait", "web")
    vm = formation.json("vm", "show", "web")
    (before,) = hypervisors_of(vm["vm_id"])

    formation("vm", "resize", "web", "--cpus", "2", "--memory", "448MiB", "--disk", "2GiB")
    formation("vm", "volume", "add", "web", "more", "1GiB")
    formation("vm", "volume", "grow", "web", "data", "3GiB")
    assert formation.json("vm", "show", "web")["status"]["rest"] == ""
    assert inside("nproc") == "2\n"
    assert int(inside("awk '/MemTotal/ { print $2 }' /proc/meminfo")) > 300 * 1024
    sizes = dict(line.split()[::-1] for line in inside("df -m | awk '/vd/ { print $2, $6 }'").splitlines())
    assert {path: round(int(mib) / 1024) for path, mib in sizes.items()} == {
        "/run/formation/disk": 2,
        "/var/lib/data": 3,
        "/mnt/more": 1,
    }
    formation("vm", "volume", "remove", "web", "more", "--yes")
    assert "/mnt/more" not in inside("df")

    formation("vm", "pause", "web")
    holder = next(node for node in formation.network.nodes if node.key.node_id == vm["placement"]["node_id"])
    assert not list(holder.folder.glob("vms/*/volume-more*"))
    formation.network.kill(holder)
    formation.network.start(holder)
    formation.network.wait_until_meshed()
    wait_for(partial(is_in, formation, "paused"), what="web is paused still")
    formation("vm", "resume", "web")
    assert hypervisors_of(vm["vm_id"]) == {before}
    assert "<p>kept" in page(vm)

    inside("mv /var/lib/data/index.html /var/lib/data/x")
    wait_for(lambda: hypervisors_of(vm["vm_id"]) not in ({before}, set()), what="web is started again")
    events = formation("vm", "events", "web", "-o", "json").stdout
    assert "the health check failed 2 times: port 80: HTTP/1.1 404 Not Found; restarting in" in events
    inside_again = partial(
        formation, "vm", "exec", "web", "--", "mv", "/var/lib/data/x", "/var/lib/data/index.html", status=None
    )
    wait_for(lambda: inside_again().returncode == 0, what="its guest is up", timeout_s=120)
    formation("vm", "wait", "web")

    # If its hypervisor dies while it is paused, the VM stops and reports why.
    formation("vm", "pause", "web")
    (process,) = hypervisors_of(vm["vm_id"])
    os.kill(process, signal.SIGKILL)
    wait_for(partial(is_in, formation, "stopped"), what="web has stopped")
    assert formation.json("vm", "show", "web")["reason"].startswith("the paused VM lost its memory")
    assert "it is stopped, not paused" in formation("vm", "resume", "web", status=6).stderr
    formation("vm", "delete", "web", "--yes")
    assert not list(holder.folder.glob("vms/vm-*"))
