"""What Docker does, and an app on the host does not do yet."""

import subprocess

import pytest

from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("host"), *MARKS]


def defect(reason):
    return pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason)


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
              monitor: {{image: box, pid: host, volumes: ["/proc:/host/proc:ro"]}}
              other: {{image: box, command: [httpd, -f], init: true}}
              player: {{image: box, volumes: ["{place}:/media"]}}
        """
        project = lan.project("mixed", compose)
        attic.formation("up", "--on-host", "--yes", cwd=project)
        yield attic, project, image


@defect("the agent tells only the app's processes from the host's")
def test_top_lists_only_the_processes_of_a_service_that_sees_the_hosts(home):
    attic, project, _ = home
    assert "httpd" not in attic.formation("compose", "top", "monitor", cwd=project).stdout


@defect("a system path is mounted only in the service's own mount namespace")
def test_a_file_can_be_copied_from_a_system_path(home, tmp_path):
    attic, project, _ = home
    attic.formation("compose", "cp", "monitor:/host/proc/version", tmp_path, cwd=project)


@defect("the app's runtime keeps a host folder mounted for as long as it runs")
def test_a_stopped_service_lets_the_disk_of_its_host_folder_go(home):
    attic, project, image = home
    attic.formation("compose", "stop", "player", cwd=project)
    attic.run(f"umount {image}; sleep 5")
    assert not attic.run(f"losetup -j {image}")
