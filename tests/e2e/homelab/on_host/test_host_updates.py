"""Unattended updates of an app on the host."""

import pytest

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.test_nas import sh

pytestmark = [pytest.mark.deep("host"), pytest.mark.timeout(1800), *MARKS]
UPDATE_TIMEOUT_S = 900


@pytest.fixture(scope="module")
def attic():
    with home_lan() as lan:
        yield lan.add_node("attic")


def publish(attic, name, script):
    files = {"/www/index.html": "hello", "/start": f"trap exit TERM\n{script} & wait"}
    attic.lan.publish(name, Image(files=files, config={"Cmd": ["sh", "/start"]}))


def deploy(attic, name, compose):
    attic.formation("up", "--on-host", "--yes", cwd=attic.lan.project(name, compose))
    attic.formation("app", "updates", name, "--mode", "apply", "--wait-days", "30")


def update(attic, name, script):
    publish(attic, name, script)
    attic.formation("app", "updates", name, "--now", status=None, timeout_s=UPDATE_TIMEOUT_S)
    return attic.json("app", "updates", name)["last"]


@pytest.mark.parametrize("pid", ["", "pid: host"])
def test_a_service_in_the_hosts_network_is_checked_on_its_own_ports(attic, pid):
    name = "hub-pids" if pid else "hub"
    publish(attic, name, "httpd -f -p 8123 -h /www")
    # The node's own ports are open beside it.
    deploy(attic, name, f"services: {{web: {{image: {name}, network_mode: host, user: '1000', {pid}}}}}")

    last = update(attic, name, "httpd -f -p 8123 -h /tmp")
    assert (last["outcome"], "web:8123 gives HTTP status 404" in last["text"]) == ("rejected", True), last
    last = update(attic, name, "httpd -f -v -p 8123 -h /www")
    assert (last["outcome"], last["text"].rpartition("; ")[2]) == ("updated", "checked: HTTP on web:8123")
    attic.formation("down", "-p", name)


def test_a_version_that_ignores_the_data_is_rejected(attic):
    script = "while date >>{}/diary; do sleep 0.1; done & httpd -f -p 80 -h /www"
    publish(attic, "diary", script.format("/data"))
    deploy(attic, "diary", "{services: {web: {image: diary, volumes: [data:/data]}}, volumes: {data: {}}}")
    last = update(attic, "diary", script.format("/tmp"))
    assert (last["outcome"], "does not use its data in /data" in last["text"]) == ("rejected", True), last
    attic.formation("down", "-p", "diary")


def test_an_update_follows_a_rotated_log_but_restarts_no_other_service_for_a_folder(attic):
    (films := attic.lan.directory / "films").mkdir()
    (log := attic.lan.directory / "access.log").write_text("old")
    publish(attic, "watch", "httpd -f -p 80 -h /www")
    publish(attic, "idle", "sleep 9999")
    volumes = f'["{films}:/media:ro", "{log}:/access.log:ro"]'
    deploy(attic, "watch", f"services: {{web: {{image: watch, volumes: {volumes}}}, other: {{image: idle}}}}")
    sh(attic, "watch-other", "touch /dev/shm/mark")
    log.unlink()
    log.write_text("new")
    films.rename(f"{films}.bak")
    films.mkdir()
    (films / "film").touch()
    assert (last := update(attic, "watch", "httpd -f -v -p 80 -h /www"))["outcome"] == "updated", last
    assert (sh(attic, "watch-web", "cat /access.log"), sh(attic, "watch-other", "ls /dev/shm").strip()) == ("new", "mark")
    attic.formation("down", "-p", "watch")


@pytest.fixture(scope="module")
def undone_import(attic):
    """The new version fails only in the live app: a sealed clone sees its libraries through an overlay."""
    scan = attic.lan.directory / "consume" / "scan"
    scan.parent.mkdir()
    scan.write_text("invoice")
    publish(attic, "paper", "httpd -f -p 80 -h /www")
    volumes = f"[data:/data, {scan.parent}:/consume]"
    deploy(attic, "paper", f"{{services: {{web: {{image: paper, volumes: {volumes}}}}}, volumes: {{data: {{}}}}}}")
    script = "mv /consume/scan /data; grep -q ' /consume overlay ' /proc/mounts || exit 1; httpd -f -p 80 -h /www"
    return scan, update(attic, "paper", script)


def test_the_owner_learns_where_an_imported_file_is(attic, undone_import):
    _, last = undone_import
    assert (last["outcome"], sh(attic, "paper-web", "ls /data")) == ("undone", "")
    assert "only in the replaced data, which is kept" in last["text"]
    assert "paper-data" in [row["name"] for row in attic.json("disk", "list")]


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="only virtiofsd keeps the files that an update removes")
def test_an_imported_file_comes_back(undone_import):
    scan, _ = undone_import
    assert scan.exists()
