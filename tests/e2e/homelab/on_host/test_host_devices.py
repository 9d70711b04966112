"""Real programs on the host's kernel use its devices and report its figures."""

import json
import os
import re
import stat
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX, Image
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.test_nas import await_status, sh
from tests.e2e.homelab.test_serial import Stick

pytestmark = [pytest.mark.deep("host"), *MARKS]
MONITOR = Image(debian=("prometheus-node-exporter",), config={"Entrypoint": ["prometheus-node-exporter"], "Cmd": []})
_GREET = "import os, serial, time; serial.Serial('/dev/ttyACM0').write(os.environ['NAME'].encode()); time.sleep(9999)"
RADIO = Image(debian=("python3-serial",), config={"Cmd": ["python3", "-c", _GREET]})
# No container may open it by default, and opening it does nothing.
FUSE = os.makedev(10, 229)
GROUP = 4242


@pytest.fixture(scope="module")
def attic():
    with home_lan() as lan:
        for name, image in (("box", BUSYBOX), ("monitor", MONITOR), ("radio", RADIO)):
            lan.publish(name, image)
        yield lan.add_node("attic")


@pytest.fixture
def devices():
    with tempfile.TemporaryDirectory(dir="/dev", prefix="formation-test-") as directory:
        yield Path(directory)


def make_device(path):
    os.mknod(path, stat.S_IFCHR, FUSE)
    os.chown(path, 0, GROUP)
    path.chmod(0o660)
    return path


def test_a_monitor_reports_the_host(attic):
    compose = """
        services:
          exporter:
            image: monitor
            command: [--path.rootfs=/host]
            network_mode: host
            pid: host
            volumes: ["/:/host:ro,rslave"]
    """
    project = attic.lan.project("monitor", compose)
    assert "--on-host" in attic.formation("up", "--yes", cwd=project, status=2).stderr
    asked = attic.formation("up", "--on-host", cwd=project, status=2).stderr
    assert "host's kernel" in asked
    assert "can reach the node's keys" in asked
    attic.formation("up", "--on-host", "--yes", cwd=project)
    request = f"curl -sS --retry 9 --retry-connrefused http://{attic.address}:9100/metrics"
    figures = dict(line.rsplit(" ", 1) for line in attic.lan.client.run(request).splitlines())
    memory_kib = int(re.search(r"MemTotal: +(\d+)", Path("/proc/meminfo").read_text())[1])
    assert float(figures["node_memory_MemTotal_bytes"]) == memory_kib * 1024
    root = os.statvfs("/")
    sizes = [float(value) for name, value in figures.items() if re.match(r'node_filesystem_size_bytes.*mountpoint="/"', name)]
    assert sizes == [root.f_blocks * root.f_frsize]
    assert (
        attic.run("cat /proc/net/dev | cut -sd: -f1").split()
        == sh(attic, "monitor-exporter", "cut -sd: -f1 /proc/net/dev").split()
    )
    assert (
        sh(attic, "monitor-exporter", f"cat /proc/{attic.process.pid}/comm")
        == Path(f"/proc/{attic.process.pid}/comm").read_text()
    )
    host_names = set(re.sub("#.*", "", Path("/etc/hosts").read_text()).split())
    assert host_names <= set(sh(attic, "monitor-exporter", "cat /etc/hosts").split())
    assert "Read-only" in sh(attic, "monitor-exporter", "touch /host/srv/file", status=1)
    attic.formation("down", cwd=project)


def test_two_apps_share_a_stick_that_is_plugged_in_again(attic, devices):
    stick = Stick(devices / "stick")
    for name in ("one", "two"):
        service = {"image": "radio", "init": True, "environment": {"NAME": name}, "devices": [f"{stick.path}:/dev/ttyACM0"]}
        attic.formation("up", "--on-host", "--yes", cwd=attic.lan.project(name, json.dumps({"services": {"radio": service}})))
        assert stick.exchange(b"", 3) == name.encode()
    stick.unplug()
    await_status(attic, "one-radio", "not plugged in")
    stick.plug()
    assert stick.exchange(b"", 6) in (b"onetwo", b"twoone")

    attic.formation("app", "clone", "one", "copy")
    sh(attic, "one-radio", "printf own >/dev/ttyACM0")
    assert stick.exchange(b"", 3) == b"own"
    for name in ("one", "two", "copy"):
        attic.formation("down", "-p", name, "--volumes", "--yes")
    stick.unplug()


def test_a_service_opens_only_its_own_devices(attic, devices):
    device = make_device(devices / "card")
    compose = f"""
        services:
          member: {{image: box, user: "1000", group_add: ["{GROUP}"], devices: ["{device}:/dev/card"]}}
          other: {{image: box, user: "1000", devices: ["{device}:/dev/card"]}}
          reader: {{image: box, devices: ["{device}:/dev/card:r"]}}
          ruled: {{image: box, device_cgroup_rules: ["c 10:* rwm"]}}
          plain: {{image: box}}
    """
    project = attic.lan.project("cards", compose)
    attic.formation("up", "--on-host", "--yes", cwd=project)

    def errors(service, script):
        return attic.formation("compose", "exec", "-T", service, "sh", "-ec", script, cwd=project, status=None).stderr

    assert errors("member", "true <>/dev/card") == ""
    assert "Permission denied" in errors("other", "true </dev/card")
    assert errors("reader", "true </dev/card") == ""
    assert "not permitted" in errors("reader", "true >/dev/card")
    assert errors("ruled", "mknod /dev/own c 10 229; true <>/dev/own") == ""
    assert "not permitted" in errors("plain", "mknod /dev/own c 10 229; true </dev/own")

    attic.formation("app", "clone", "cards", "trial")
    sh(attic, "trial-member", "test ! -e /dev/card")
    attic.formation("app", "deny", "cards", str(device))
    await_status(attic, "cards-member", "formation app allow cards")
    for name in ("cards", "trial"):
        attic.formation("down", "-p", name, "--volumes", "--yes")


def test_a_service_follows_the_hosts_disks_and_lets_them_go(attic):
    (disks := attic.lan.directory / "disks").mkdir()
    image, place = attic.lan.directory / "disk.img", disks / "usb"
    attic.run(f"mount -t tmpfs disks {disks}; mount --make-shared {disks}; mkdir {place}; mke2fs -q {image} 8M")
    attic.lan.stack.callback(subprocess.run, ("umount", "--recursive", "--lazy", disks), check=True)
    project = attic.lan.project("watch", f"services: {{all: {{image: box, volumes: ['{disks}:/dev/disks:ro']}}}}")
    attic.formation("up", "--on-host", "--yes", cwd=project)
    attic.run(f"mount -o loop {image} {place}")

    def sees_disk():
        return not attic.formation("vm", "exec", "watch-all", "--", "ls", "/dev/disks/usb/lost+found", status=None).returncode

    wait_for(sees_disk, what="the service has the new disk")
    assert "Read-only" in sh(attic, "watch-all", "touch /dev/disks/usb/file", status=1)
    attic.run(f"umount {place}")
    wait_for(lambda: not attic.run(f"losetup -j {image}"), what="the running service has let the disk go")

    attic.run(f"mount -o loop {image} {place}")
    attic.lan.project("watch", f"services: {{all: {{image: box, volumes: ['{place}:/dev/usb:ro']}}, other: {{image: box}}}}")
    attic.formation("up", "--yes", cwd=project)
    attic.formation("compose", "stop", "all", cwd=project)
    attic.run(f"umount {place}")
    wait_for(lambda: not attic.run(f"losetup -j {image}"), what="the stopped service has let the disk go")
    attic.formation("down", cwd=project)


def test_a_service_with_all_of_dev_has_a_terminal(attic):
    project = attic.lan.project("whole", "services: {app: {image: box, privileged: true, tty: true, volumes: [/dev:/dev]}}")
    attic.formation("up", "--on-host", "--yes", cwd=project)
    sh(attic, "whole-app", "true <>/dev/fuse; true <>/dev/ptmx; touch /dev/shm/file; test -t 0 </proc/1/fd/0")
    attic.formation("down", cwd=project)


def test_a_directory_of_links_gives_their_devices_also_after_a_change_without_the_node(attic, devices):
    (links := devices / "by-id").mkdir()
    (links / "card").symlink_to(make_device(devices / "card"))
    project = attic.lan.project("linked", f"services: {{app: {{image: box, devices: ['{links}:/dev/by-id']}}}}")
    attic.formation("up", "--on-host", "--yes", cwd=project)
    numbers = ("vm", "exec", "linked-app", "--", "stat", "-c", "%t:%T", "/dev/by-id/card")
    assert attic.formation(*numbers).stdout == "a:e5\n"
    attic.stop_node()
    (devices / "card").unlink()
    os.mknod(devices / "card", stat.S_IFCHR, os.makedev(1, 3))
    attic.start_node()
    wait_for(lambda: attic.formation(*numbers, status=None).stdout == "1:3\n", what="the service has the new device")
    attic.formation("down", cwd=project)


def test_a_service_gets_a_device_by_its_cdi_name(attic, devices):
    (library := attic.lan.directory / "libcard.so.1").write_text("a library")
    edits = {
        "deviceNodes": [{"path": "/dev/card", "hostPath": str(make_device(devices / "card"))}],
        "mounts": [{"hostPath": str(library), "containerPath": "/usr/lib/libcard.so.1"}],
        "env": ["CARD=0"],
    }
    spec = {"cdiVersion": "0.6.0", "kind": "example.org/card", "devices": [{"name": "0", "containerEdits": edits}]}
    project = attic.lan.project("encoder", "services: {app: {image: box, devices: [example.org/card=0]}}")
    (directory := Path("/var/run/cdi")).mkdir(exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=directory, prefix="formation-test-", suffix=".json") as file:
        print(json.dumps(spec), file=file, flush=True)
        attic.formation("up", "--on-host", "--yes", cwd=project)
        assert sh(attic, "encoder-app", "true <>/dev/card; echo $CARD; cat /usr/lib/libcard.so.1") == "0\na library"
        attic.formation("down", cwd=project)
