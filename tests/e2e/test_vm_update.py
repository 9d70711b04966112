"""Updating a running service to a new image, observed from outside and inside its guest."""

from __future__ import annotations

from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_vm_life import page

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

FORMFILE = """\
NAME shop
FROM busybox
MEMORY 192
EXPOSE 80/tcp
COPY index.html /www/index.html
ENTRYPOINT ["httpd", "-f", "-p", "80", "-h", "/www"]
"""


def test_an_update_changes_image_and_settings_and_keeps_data(formation: Commands, tmp_path: Path) -> None:
    (tmp_path / "Formfile").write_text(FORMFILE)

    def build(text: str) -> None:
        (tmp_path / "index.html").write_text(text)
        formation("image", "build", str(tmp_path))

    def inside(script: str) -> str:
        return formation("vm", "exec", "web", "--", "sh", "-c", script).stdout

    build("<p>first")
    formation("vm", "create", "shop", "web", "--disk", "1GiB", "--volume", "data=1GiB:/data", "--env", "STAGE=test")
    assert page(formation.json("vm", "show", "web")) == "<p>first"
    inside("echo order >/data/orders; echo note >/root/note")
    before = formation.json("vm", "show", "web")

    build("<p>second")
    assert page(before) == "<p>first"
    formation("vm", "update", "web", "--no-revert", "--image", "shop", "--env", "STAGE=sale")
    after = formation.json("vm", "show", "web")
    assert page(after) == "<p>second"
    assert after["status"]["ports"] == before["status"]["ports"]
    assert inside("cat /data/orders /root/note") == "order\nnote\n"
    assert inside("tr '\\0' '\\n' </proc/$(pidof httpd)/environ | grep STAGE") == "STAGE=sale\n"
    assert len(hypervisors_of(after["vm_id"])) == 1

    # A version that crashes soon after it is ready is reverted, and the old root comes back.
    crash = "httpd -p 80 -h /www; ls /root/note || echo the root is fresh; echo 2 >>/data/orders; sleep 3; exit 3"
    failed = formation("vm", "update", "web", "--fresh-root", "--entrypoint", "sh", "--", "-c", crash, status=1).stderr
    assert "was reverted: the service ended with status 3" in failed
    assert "the root is fresh" in failed
    assert inside("cat /root/note; head -n 2 /data/orders") == "note\norder\n2\n"
    assert "reverted" in formation("vm", "show", "web").stdout

    formation("vm", "update", "web", "--fresh-root", "-p", "80", "-p", "80", "-p", "127.0.0.1::80", "--env", "STAGE=new")
    assert inside("ls /root; head -n 1 /data/orders; echo later >/root/later") == "order\n"
    status = formation.json("vm", "show", "web")["status"]
    assert (len(status["ports"]), len(status["local_ports"])) == (2, 1)
    for row in formation.json("vm", "port", "web"):
        with urlopen(f"http://{row['address']}/", timeout=60) as response:
            assert response.read() == b"<p>second"
    wait_for(lambda: "upper." not in inside("ls /run/formation/disk"), what="the old root is removed")

    # The root is replaced only once.
    formation("vm", "rollback", "web", "--no-revert")
    after = formation.json("vm", "show", "web")
    assert (after["spec"]["env"], after["status"]["local_ports"]) == ({"STAGE": "sale"}, [])
    assert inside("ls /root") == "later\n"

    formation("vm", "snapshot", "create", "web", "keep")
    build("<p>third")
    assert "has snapshots, which depend on that image" in formation("vm", "update", "web", "--image", "shop", status=6).stderr
    formation("vm", "delete", "web", "--yes")
    assert not hypervisors_of(after["vm_id"])
