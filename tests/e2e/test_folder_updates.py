"""An update that imports a scan from a drop folder, and then fails, loses neither the scan nor the app's state."""

import json
import shutil
from contextlib import closing

import pytest

from formation.cli.demo.machines import Machines
from formation.vmm.devices.folders.hidden import REPLACED
from tests.debian_packages import prefix_once, unpack
from tests.e2e.conftest import Commands, wait_for
from tests.unit.node.features.backups.folders.home import contents, write
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, make_tar, member, plain, running_registry

pytestmark = [pytest.mark.deep("backups"), pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800), NEEDS_REGISTRY]

# Version 2 fails only in the live app: a sealed clone sees its libraries through an overlay.
START = """/busybox --install -s /bin
[ {version} = 1 ] || [ ! -e /consume/scan ] || mv /consume/scan /config/imported
echo -n {version} >/config/schema
[ {version} != 2 ] || grep -q ' /consume overlay ' /proc/mounts || exit 1
trap exit TERM; touch /tmp/ready; sleep 9999999 & wait
"""


def publish(registry, version):
    prefix = prefix_once(
        "busybox", "bin/busybox", lambda to: unpack("bookworm", "busybox-static", into=to, has_dependencies=False)
    )
    program = member("busybox", (prefix / "bin/busybox").read_bytes(), mode=0o755)
    layers = (
        make_tar(program, member("bin/.keep"), member("tmp/.keep")),
        make_tar(member("start", START.format(version=version))),
    )
    health = {"Test": ["CMD", "/busybox", "test", "-e", "/tmp/ready"], "Interval": 2_000_000_000}
    layout = Layout(registry.folder / "layout")
    layout.add_image(*layers, run={"Cmd": ["/busybox", "sh", "/start"], "Healthcheck": health}, compress=plain)
    registry.push(f"oci:{layout.root}:latest", "paper:1", "--preserve-digests")
    shutil.rmtree(layout.root)


@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_file_that_a_failed_version_took_from_a_library_comes_back(tmp_path, vm):
    state, drop = tmp_path / "appdata", tmp_path / "consume"
    write(state, {"schema": b""})
    write(drop, {"scan": b"invoice"})
    with running_registry(tmp_path / "registry") as registry, closing(Machines()) as machines:
        machines.found("home", "attic")
        formation = Commands(machines.cluster)
        publish(registry, 1)
        volumes = [f"{state if vm == 'shared' else 'data'}:/config", f"{drop}:/consume"]
        service = {"image": f"{registry.host}/paper:1", "volumes": volumes, "x-formation": {"vm": vm}}
        compose = {"name": "paper", "services": {"web": service}, "volumes": {"data": {}}}
        write(tmp_path / "project", {"compose.yaml": json.dumps(compose).encode()})
        formation("up", "-f", str(tmp_path / "project/compose.yaml"), "--yes")
        formation("app", "updates", "paper", "--mode", "apply", "--wait-days", "30")

        def update(version):
            publish(registry, version)
            formation("app", "updates", "paper", "--now", status=None, timeout_s=900)
            inside = formation("vm", "exec", "paper-web", "--", "/busybox", "sh", "-c", "cat /config/*").stdout
            return formation.json("app", "updates", "paper")["last"]["outcome"], inside

        assert update(2) == ("undone", "1")
        assert contents(drop) == {"scan": b"invoice"}
        assert update(3) == ("updated", "invoice3")
        wait_for(lambda: not (drop / REPLACED).exists(), what="the end of the trial")
        assert list(drop.iterdir()) == []
