"""Commands on services that use their host's processes, paths and disks."""

import subprocess
from pathlib import Path

import pytest

from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("host"), *MARKS]


@pytest.fixture(scope="module")
def home():
    """Return a node, the project of its app, and the image of the disk that has a host folder."""
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        attic, image, place = lan.add_node("attic"), lan.directory / "disk.img", lan.directory / "usb"
        attic.run(f"mkdir {place}; mke2fs -q {image} 8M; mount -o loop {image} {place}")
        lan.stack.callback(subprocess.run, ("umount", "--quiet", "--lazy", place), check=False)
        compose = f"""
            services:
              monitor: {{image: box, pid: host, volumes: ["/proc:/host/proc:ro", "/etc:/host/etc:ro"]}}
              other: {{image: box, command: [httpd, -f], init: true}}
              player: {{image: box, volumes: ["{place}:/media"]}}
        """
        project = lan.project("mixed", compose)
        attic.formation("up", "--on-host", "--yes", cwd=project)
        yield attic, project, image


def test_top_lists_only_the_processes_of_a_service_that_sees_the_hosts(home):
    attic, project, _ = home
    listed = attic.formation("compose", "top", "monitor", cwd=project).stdout
    assert ("sleep" in listed, "httpd" in listed) == (True, False)
    assert "httpd" in attic.formation("compose", "top", "other", cwd=project).stdout


@pytest.fixture(scope="module")
def copy_from_proc(home, tmp_path_factory):
    attic, project, _ = home
    target = tmp_path_factory.mktemp("proc")
    attic.formation("compose", "cp", "monitor:/host/proc/version", target, cwd=project)
    return target / "version"


def test_a_file_can_be_copied_from_proc(copy_from_proc):
    assert copy_from_proc.is_file()


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="tar believes the size of a file in /proc, which is 0")
def test_a_copy_from_proc_has_its_content(copy_from_proc):
    assert copy_from_proc.read_text() == Path("/proc/version").read_text()


@pytest.mark.parametrize("is_running", [True, False])
def test_a_file_can_be_copied_from_a_system_path_but_not_into_one(home, tmp_path, is_running):
    attic, project, _ = home
    attic.formation("compose", "start" if is_running else "stop", "monitor", cwd=project)
    attic.formation("compose", "cp", "monitor:/host/etc/passwd", tmp_path / "first", cwd=project)
    attic.formation("vm", "cp", "mixed-monitor:/host/etc/passwd", tmp_path / "second")
    assert (tmp_path / "first").read_text() == (tmp_path / "second").read_text() == Path("/etc/passwd").read_text()
    refusal = attic.formation("compose", "cp", tmp_path / "first", "monitor:/host/etc/", cwd=project, status=1).stderr
    assert "Read-only file system" in refusal


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the app's runtime keeps a host folder mounted while it runs")
def test_a_stopped_service_lets_the_disk_of_its_host_folder_go(home):
    attic, project, image = home
    attic.formation("compose", "stop", "player", cwd=project)
    attic.run(f"umount {image}; sleep 5")
    assert not attic.run(f"losetup -j {image}")
