"""Two machines are set up as in the README, and the first is destroyed with two apps that are older than the second."""

import json
import re
import shutil
import time
from contextlib import closing

import pytest

from formation.cli.demo.local_network import LocalCluster, end_processes_of, environment_for
from formation.cli.demo.machines import Machines
from formation.core.linux.architecture import AMD64
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.two_architectures import push_busybox
from tests.unit.pack.container_images import running_registry

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1800)]

PATIENCE_S = 600
HELLO = str(ROOT / "examples" / "hello")
SIZES = {"memory": "192MiB", "disk": "1GiB"}
SHOP = {
    "db": {"image": "hello", "volumes": ["data:/data", "./site:/uploads"], "x-formation": SIZES | {"volume_size": "1GiB"}},
    "report": {
        "image": "hello",
        "entrypoint": ["sh", "-c", "echo $$TOKEN; cat /script"],
        "environment": {"TOKEN": "job-secret"},
        "volumes": ["./script:/script:ro"],
        "x-formation": SIZES | {"schedule": "@yearly"},
    },
}
BLOG = {"web": {"image": "web:1", "volumes": ["./site:/site:ro"], "secrets": ["password"], "x-formation": SIZES}}


@pytest.fixture
def mirrors(tmp_path):
    with running_registry(tmp_path / "registry") as registry:
        push_busybox(registry, "library/web:1", architectures=(AMD64,))
        yield f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'


def deploy(formation, directory):
    """Return what each `up` has printed on stderr."""
    (directory / "site").mkdir(parents=True)
    for name in ("site/page", "script", "password"):
        (directory / name).write_text(f"{name}\n")
    # Too large for the secrets, so it goes into a layer of the images.
    (directory / "site/video").write_bytes(bytes(1 << 20))
    shared = {"volumes": {"data": {}}, "secrets": {"password": {"file": "password"}}}
    formation("image", "build", HELLO, timeout_s=PATIENCE_S)
    for name, services in (("shop", SHOP), ("blog", BLOG)):
        file = directory / f"{name}.yaml"
        file.write_text(json.dumps({"name": name, "services": services, **shared}))
        yield formation("up", "-f", str(file), timeout_s=PATIENCE_S).stderr


def has_everything(node, written_ms, vm_count):
    images = {row["digest"] for row in node.client.rows("/v1/images", "images") if node.key.node_id in row["holders"]}
    secrets = {"", *(f"sha256:{path.name}" for path in node.folder.glob("vms/secrets/*"))}
    return [
        vm["spec"]["image"] in images
        and vm["spec"].get("secrets", "") in secrets
        and (not vm["spec"]["volumes"] or vm["copies"]["taken_ms"] > written_ms)
        for vm in node.client.rows("/v1/vms", "vms")
    ] == [True] * vm_count


@pytest.mark.parametrize("case", ["member", "voter", "without-images"])
def test_two_commands_bring_every_app_back(tmp_path, mirrors, case):
    is_voter = case == "voter"
    with closing(Machines(node_settings=(mirrors,))) as machines:
        first = machines.found("home", "attic")
        cluster, attic = machines.cluster, Commands(machines.cluster)
        assert ["formation key backup" in text for text in deploy(attic, tmp_path / "apps")] == [True, False]
        projects = (tmp_path / "apps").rename(tmp_path / "elsewhere")
        attic("exec", "shop-db", "--", "sh", "-c", "echo row >/data/rows; echo photo >/uploads/photo; sync")
        written_ms = time.time() * 1000
        if case == "without-images":
            attic("vm", "create", "hello", "plain", "--memory", "192MiB", "--volume", "own=1GiB:/own")
            attic("exec", "plain", "--", "sh", "-c", "echo note >/own/note")
            attic("vm", "stop", "plain")
        second = machines.join("cellar", is_voter=is_voter, is_same_owner=True)
        machines.wait_joined(second, is_voter=is_voter)
        cellar = Commands(
            LocalCluster(cluster.folder, cluster.manifest, [second], environment_for(second.folder / "config.toml"))
        )
        wait_for(
            lambda: has_everything(second, written_ms, vm_count=4 if case == "without-images" else 3),
            what="cellar has the copies, images and secrets",
            timeout_s=PATIENCE_S,
        )

        cluster.kill(first)
        end_processes_of(first.folder)
        shutil.rmtree(first.folder)
        if case == "without-images":
            cluster.kill(second)
            shutil.rmtree(second.folder / "images")
            cluster.start(second)
            cellar("status", "--wait", "20s", status=None)
        wait_for(lambda: "formation recover" in cellar("status").stderr, what="status names the command")
        # Earlier releases named these two steps of that command.
        found, recover = "cluster recover", "vm recover --all"
        assert "EMPTY" not in cellar(*found.split(), "--yes", timeout_s=PATIENCE_S).stdout
        assert "from a copy" in cellar(*recover.split(), status=2).stdout
        if case == "without-images":
            hints = cellar(*recover.split(), "--yes", status=1).stderr
            assert "formation up --pull always --build" in hints
            cellar("up", "-f", str(projects / "blog.yaml"), "--pull", "always", "--build", timeout_s=PATIENCE_S)
            cellar("image", "build", HELLO, timeout_s=PATIENCE_S)
            cellar("up", "-f", str(projects / "shop.yaml"), timeout_s=PATIENCE_S)
            for command in re.search("formation (vm update .*) && formation (.* plain)", hints).groups():
                cellar(*command.replace("IMAGE", "hello").split(), timeout_s=PATIENCE_S)
            assert cellar("exec", "plain", "--", "cat", "/own/note").stdout == "note\n"
        else:
            cellar(*recover.split(), "--yes", timeout_s=PATIENCE_S)

        apps = cellar.json("app", "list")
        assert {app["name"]: app["state"] for app in apps} == {"blog": "running", "shop": "running"}, json.dumps(apps)
        files = cellar("exec", "shop-db", "--", "cat", "/data/rows", "/uploads/photo", "/uploads/page")
        assert files.stdout.split() == ["row", "photo", "site/page"]
        files = cellar("exec", "blog-web", "--", "cat", "/site/page", "/run/secrets/password")
        assert files.stdout.split() == ["site/page", "password"]
        assert {"job-secret", "script"} <= set(cellar("job", "run", "shop-report", timeout_s=PATIENCE_S).stdout.split())
        assert cellar.json(*recover.split()) == []
        assert "no VM has lost its disks" in cellar("doctor", status=None).stdout
