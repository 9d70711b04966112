"""The verbs of `formation compose` that need real guests or a real registry. The tests share one node."""

import json
import signal

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from formation.pack.base.rootfs import prepare_base
from formation.pack.fs.cpio import read_cpio
from tests.cache import CACHE
from tests.e2e.conftest import Commands
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, folder, link, make_tar, member, running_registry

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(600), NEEDS_REGISTRY]

STUBBORN = 'trap "echo got HUP" HUP; trap "echo got TERM" TERM; cat /edition; while :; do sleep 0.3; done'


@pytest.fixture(scope="module")
def formation():
    with local_network(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        yield Commands(network)


@pytest.fixture
def registry(tmp_path):
    with running_registry(tmp_path / "registry") as registry:
        push(registry, "one")
        yield registry


def push(registry, edition):
    entries = {entry.name: entry.data for entry in read_cpio(prepare_base(CACHE, report=print).initramfs_path.read_bytes())}
    programs = (link(f"bin/{name}", "busybox") for name in ("sh", "cat", "sleep"))
    busybox = member("bin/busybox", entries["base/bin/busybox"], mode=0o755)
    layout = Layout(registry.folder.parent / edition)
    layout.add_image(make_tar(folder("bin"), busybox, *programs, member("edition", f"{edition}\n")), run={"Env": ["PATH=/bin"]})
    registry.push(f"oci:{layout.root}:latest", "app:1")


def write(directory, registry, name, **scripts):
    services = {
        service: {"image": f"{registry.host}/app:1", "command": ["sh", "-c", script], "stop_grace_period": "5m"}
        for service, script in scripts.items()
    }
    (directory / "compose.yaml").write_text(json.dumps({"name": name, "services": services}))
    return "compose", "--project-directory", str(directory)


def test_an_app_is_upgraded_as_its_manual_says(formation, registry, tmp_path):
    compose = write(tmp_path, registry, "shop", web=STUBBORN)
    formation(*compose, "up", "-d")
    assert formation.json("app", "outdated") == []
    push(registry, "two")
    gets = (registry.folder / "log").read_text().count('"GET ')
    assert [(row["service"], row["status"]) for row in formation.json("app", "outdated")] == [("web", "moved")]
    assert (registry.folder / "log").read_text().count('"GET ') == gets
    formation(*compose, "pull")
    formation(*compose, "kill", "-s", "HUP")
    # Without -t, the stop would outlast the command's time.
    formation(*compose, "up", "-d", "-t", "1", timeout_s=200)
    assert formation.json("app", "outdated") == []
    formation(*compose, "kill", timeout_s=100)
    lines = formation(*compose, "logs", "--follow", "--no-log-prefix").stdout.splitlines()
    assert lines[:3] == ["one", "got HUP", "got TERM"]
    assert "two" in lines
    assert formation(*compose, "logs", "--tail", "1").stdout.startswith("web-1  | ")
    formation(*compose, "down", "--rmi", "all")
    assert len(formation.json("image", "list")) == 1


def test_an_attached_up_shows_the_logs_and_stops_its_services(formation, registry, tmp_path):
    compose = write(tmp_path, registry, "attached", web=STUBBORN)
    with formation.start(*compose, "up", "-t", "1") as process:
        assert process.stdout.readline() == "web-1  | one\n"
        process.send_signal(signal.SIGINT)
        assert "web-1  | got TERM\n" in process.stdout.read()
    assert process.returncode == 130
    assert formation(*compose, "ps", "-a", "--format", "{{.State}}").stdout == "exited\n"
    formation(*compose, "down")
    write(tmp_path, registry, "attached", once="echo done")
    assert [formation(*compose, "up").stdout for _ in range(2)] == ["once-1  | done\n"] * 2
    formation(*compose, "down")


def test_an_attached_up_ends_with_the_named_service(formation, registry, tmp_path):
    compose = write(tmp_path, registry, "named", web=STUBBORN, once="echo done")
    model = json.loads((tmp_path / "compose.yaml").read_text())
    model["services"]["once"]["depends_on"] = ["web"]
    model["services"]["web"]["pre_stop"] = [{"command": ["sh", "-c", "sleep 1; exit 9"]}]
    (tmp_path / "compose.yaml").write_text(json.dumps(model))
    lines = formation(*compose, "up", "--attach-dependencies", "--no-log-prefix", "once").stdout.split()
    assert sorted(lines) == ["done", "one"]
    assert formation(*compose, "ps", "--services").stdout == "web\n"
    assert "pre_stop hook 1 ended with status 9" in formation(*compose, "down", "-t", "0", status=1).stderr
    formation(*compose, "down")


def test_up_exits_with_the_status_of_a_service(formation, registry, tmp_path):
    compose = write(tmp_path, registry, "suite", web=STUBBORN, tests="echo testing; exit 3")
    shown = formation(*compose, "up", "-t", "0", "--exit-code-from", "tests", status=3).stdout
    assert shown.count("tests-1  | testing\n") == 1
    assert formation(*compose, "ps", "-q").stdout == ""
    formation(*compose, "down")
