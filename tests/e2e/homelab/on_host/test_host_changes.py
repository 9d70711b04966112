"""A service that starts again gets what is at its paths then, as in Docker. A full disk does not keep an app from going."""

import shutil
import subprocess

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.test_nas import sh

pytestmark = [pytest.mark.deep("host"), *MARKS]
PLACES = ["--on-host", "--in-vm"]


@pytest.fixture(scope="module")
def attic():
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        yield lan.add_node("attic")


def make_folder(attic, name):
    (path := attic.lan.directory / name).mkdir()
    (path / "app.log").write_text("old")
    return path


def mount_disk(attic, place, size="8M"):
    image = attic.lan.directory / f"{place.parent.name}.img"
    attic.run(f"mkdir -p {place}; truncate -s {size} {image}; mke2fs -q -t ext4 {image}; mount -o loop {image} {place}")
    attic.lan.stack.callback(subprocess.run, ("umount", "--quiet", "--lazy", place), check=False)


@pytest.fixture
def deploy(attic):
    """The second service keeps the app VM running."""
    projects = []

    def start(name, keys, place="--on-host"):
        projects.append(attic.lan.project(name, f"services: {{main: {{image: box, {keys}}}, other: {{image: box}}}}"))
        attic.formation("up", place, "--yes", cwd=projects[-1])
        return projects[-1]

    yield start
    for project in projects:
        attic.formation("down", "--volumes", "--yes", cwd=project)


def first_process(attic, name):
    """Return when it started, which tells a restart."""
    return sh(attic, name, "stat -c %z /proc/1")


@pytest.mark.parametrize("is_kept", [True, False], ids=["rotated", "replaced"])
def test_a_restart_follows_a_read_only_file_and_leaves_the_other_services(attic, deploy, is_kept):
    name = f"log{is_kept:d}"
    path = make_folder(attic, name) / "app.log"
    project = deploy(name, f'volumes: ["{path}:/app.log:ro"]')
    other = first_process(attic, f"{name}-other")
    for text in ("second", "third"):
        path.rename(path.with_suffix(f".{text}")) if is_kept else path.unlink()
        path.write_text(text)
        attic.formation("compose", "restart", "main", cwd=project)
        assert sh(attic, f"{name}-main", "cat /app.log; (echo x >>/app.log) 2>/dev/null || true") == text == path.read_text()
    assert first_process(attic, f"{name}-other") == other


def test_a_restart_follows_a_writable_file(attic, deploy):
    path = make_folder(attic, "written") / "app.log"
    project = deploy("written", f'volumes: ["{path}:/app.log"]')
    path.unlink()
    path.write_text("new")
    attic.formation("compose", "restart", "main", cwd=project)
    sh(attic, "written-main", "printf er >>/app.log")
    assert path.read_text() == "newer"


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("is_kept", [True, False], ids=["renamed", "removed"])
def test_a_start_follows_a_replaced_folder(attic, deploy, place, is_kept):
    name = f"{place[2:]}{is_kept:d}"
    path = make_folder(attic, name)
    project = deploy(name, f'volumes: ["{path}:/config"]', place)
    attic.formation("compose", "stop", "main", cwd=project)
    path.rename(f"{path}.bak") if is_kept else shutil.rmtree(path)
    path.mkdir()
    (path / "restored").touch()
    attic.formation("compose", "start", "main", cwd=project)
    assert sh(attic, f"{name}-main", "ls /config; touch /config/written").split() == ["restored"]
    assert (path / "written").exists()
    wait_for(lambda: attic.formation("compose", "ps", cwd=project).stdout.count(" Up") == 2, what="both services run")


@pytest.mark.parametrize("place", PLACES)
def test_a_restart_shows_a_new_disk_and_only_that_of_its_user_restarts_the_app(attic, deploy, place):
    name = f"media{place[1:]}"
    path = make_folder(attic, name)
    project = deploy(name, f'volumes: ["{path}:/media:ro"]', place)
    mount_disk(attic, path / "disk")
    (path / "disk" / "film").touch()
    main = first_process(attic, f"{name}-main")
    attic.formation("compose", "restart", "other", cwd=project)
    assert first_process(attic, f"{name}-main") == main
    attic.formation("compose", "restart", "main", cwd=project)
    assert "film" in sh(attic, f"{name}-main", "ls /media/disk")


def test_limits_are_granted_as_far_as_the_node_has_them(attic, deploy):
    project = deploy("limits", "ulimits: {core: -1, memlock: -1}")
    done = attic.formation("compose", "exec", "-T", "main", "grep", "core", "/proc/1/limits", cwd=project)
    assert (done.stdout.split()[4:6], done.stderr) == (["unlimited"] * 2, "")
    assert sh(attic, "limits-other", "ulimit -c").strip() == "0"


@pytest.mark.parametrize("place", PLACES)
def test_an_app_that_has_filled_the_disk_can_be_removed(place):
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        attic = lan.add_node("attic")
        attic.stop_node()
        (data := attic.directory / "data").rename(f"{data}.old")
        mount_disk(attic, data, "8G")
        attic.run(f"cp -a {data}.old/. {data}/")
        attic.start_node()
        project = lan.project("db", "{services: {main: {image: box, volumes: [data:/data]}}, volumes: {data: {}}}")
        attic.formation("up", place, "--yes", cwd=project)
        attic.run(f"fallocate -l $(($(df -B1 --output=avail {data} | tail -1) - 100000000)) {data}/filler")
        sh(attic, "db-main", "setsid dd if=/dev/urandom of=/data/file bs=1M count=600 conv=fsync >/dev/null 2>&1 </dev/null &")
        wait_for(lambda: "disk is full" in attic.formation("app", "show", "db").stdout, what="the app is stalled")
        attic.formation("down", "--volumes", "--yes", cwd=project, timeout_s=150)
        wait_for(lambda: shutil.disk_usage(data).free > 50_000_000, what="its space is free")
