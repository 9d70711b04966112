"""A new app's first service runs while a registry holds back a layer of the other's image."""

import secrets
import threading
from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from formation.pack.base.rootfs import prepare_base
from formation.pack.fs.cpio import read_cpio
from tests.cache import CACHE
from tests.e2e.conftest import Commands, wait_for
from tests.unit.pack.container_images import folder, link, make_tar, member
from tests.unit.pack.oci.test_concurrent_pulls import Hub, hub  # noqa: F401

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

PATIENCE_S = 300
COMPOSE = """\
name: shop
x-service: &service
  command: [/bin/sh, -c, "echo start >>/data/starts; exec httpd -f -p 80 -h /data"]
  ports: ["80"]
  init: true
services:
  web: {<<: *service, image: "HOST/shop/app:web", volumes: [pages:/data], mem_limit: 128m}
  db: {<<: *service, image: "HOST/shop/app:db", volumes: [rows:/data]}
volumes: {pages: {}, rows: {}}
"""


def busybox_layer() -> bytes:
    archive = prepare_base(CACHE, report=print).initramfs_path.read_bytes()
    busybox = next(entry.data for entry in read_cpio(archive) if entry.name == "base/bin/busybox")
    links = (link(f"bin/{name}", "busybox") for name in ("sh", "httpd", "wget"))
    return make_tar(folder("bin"), member("bin/busybox", busybox, mode=0o755), *links)


def test_a_service_runs_before_the_last_image_has_arrived(hub: Hub, tmp_path: Path) -> None:  # noqa: F811
    base, may_arrive = busybox_layer(), threading.Event()
    hub.add("db", base)
    # The layer cache outlasts the test, so the held layer must be a new one.
    page = secrets.token_hex()
    held = hub.add("web", base, make_tar(folder("data"), member("data/page", page)))[-1]
    hub.before[held] = lambda: may_arrive.wait(PATIENCE_S)
    (file := tmp_path / "compose.yaml").write_text(COMPOSE.replace("HOST", hub.host))

    with local_network(Draft("shop", (("n0", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        cli = Commands(network)

        def states() -> dict[str, str]:
            return {each["name"]: each["state"] for app in cli.json("app", "list") for each in (app, *app["services"])}

        def get(service: str, url: str) -> str:
            return cli("vm", "exec", f"shop-{service}", "--", "wget", "-qO-", url).stdout

        with cli.start("up", "-f", str(file)) as up:
            try:
                wait_for(lambda: up.poll() is not None or states().get("db") == "running", what="db", timeout_s=PATIENCE_S)
                early = states()
                may_arrive.set()
                output = "".join(up.communicate(timeout=PATIENCE_S))
            finally:
                may_arrive.set()
                up.kill()
        assert held in hub.served
        assert (up.returncode, early) == (0, {"shop": "deploying", "db": "running", "web": "missing"}), output
        assert set(states().values()) == {"running"}
        assert [(each["number"], each["outcome"]) for each in cli.json("app", "history", "shop")] == [(1, "applied")]
        assert (get("web", "http://db/starts"), get("db", "http://web/page")) == ("start\n", page)
        assert "nothing has changed" in cli("up", "-f", str(file)).stdout
