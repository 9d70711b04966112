"""An x86 machine gets a Raspberry Pi beside it, and is later replaced by one. The Pi is a node that emulates arm64."""

import json
import os
from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from formation.cli.demo.machines import Machines
from formation.core.linux.architecture import AMD64
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.test_upgrade import RELEASES, end_trial_period, unpack
from tests.e2e.two_architectures import push_busybox
from tests.unit.pack.container_images import NEEDS_REGISTRY, running_registry

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    NEEDS_REGISTRY,
]
PATIENCE_S = 400
ARM = 'architecture = "arm64"'
DB = {"image": "db:1", "volumes": ["data:/data"]}
WEB = {"image": "web:1", "volumes": ["./site:/site:ro"]}


class Shop:
    """An app whose web service has enough files to need a layer in its image."""

    def __init__(self, directory, machines, **extension):
        self._rest = {"volumes": {"data": {}}, "x-formation": extension}
        self.file, self.formation = directory / "compose.yaml", Commands(machines.cluster)
        (directory / "site").mkdir(parents=True)
        (directory / "site/large").write_bytes(os.urandom(600_000))

    def __call__(self, *command, status=0, **services):
        """Run a command with these changes to the services, and return all that it has printed."""
        self.file.write_text(json.dumps({"services": {"db": DB, "web": WEB} | services, **self._rest}))
        return self.said(command[0], "-f", str(self.file), *command[1:], status=status)

    def said(self, *command, status=0):
        done = self.formation(*command, status=status, timeout_s=PATIENCE_S)
        print("$", *command, "\n" + done.stdout + done.stderr)
        return " ".join((done.stdout + done.stderr).split())

    def run(self, service, script):
        return self.formation("vm", "exec", f"shop-{service}", "--", "sh", "-c", script).stdout.strip()

    def boots(self):
        return [self.run(service, "cat /proc/sys/kernel/random/boot_id") for service in ("db", "web")]

    def spec(self, service):
        return self.formation.json("vm", "show", f"shop-{service}")["spec"]


@pytest.fixture
def mirrors(tmp_path):
    with running_registry(tmp_path / "registry") as registry:
        push_busybox(registry, "library/db:1")
        push_busybox(registry, "library/web:1")
        push_busybox(registry, "library/old:1", architectures=(AMD64,))
        yield f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'


def add_pi(machines):
    machines.wait_joined(machines.join("pi", is_voter=False, is_same_owner=True, settings=(ARM,)), is_voter=False)
    wait_for(lambda: len(machines.cluster.nodes[0].client.get("/v1/nodes")) == 2, what="the first node knows the Pi")


def test_an_app_gets_a_pi_without_a_restart(tmp_path, mirrors):
    with closing(Machines(node_settings=(mirrors,))) as machines:
        machines.found("home", "nuc")
        shop = Shop(tmp_path / "shop", machines, vm="own")
        assert "nuc runs linux/amd64" in shop("up", web=WEB | {"platform": "linux/arm64"}, status=6)
        shop("up")
        boots = shop.boots()

        add_pi(machines)
        assert "nothing has changed" in shop("up")
        plan = shop("plan")
        assert "db has no standby: its data stays on linux/amd64, which only nuc runs" in plan
        assert "web has no standby" in plan
        shop("up", "--pull", "always")
        assert (list(shop.spec("web")["other_images"]), shop.spec("db").get("other_images")) == (["arm64"], None)
        assert "web has no standby" not in shop("plan")
        assert "nothing has changed" in shop("up")
        assert "has data from linux/amd64" in shop("up", db=DB | {"platform": "linux/arm64"}, status=6)
        old = {"image": "old:1", "x-formation": {"only_on": ["pi"]}}
        assert "is for linux/amd64, but pi runs linux/arm64" in shop("up", old=old, status=2)
        assert shop.boots() == boots

        on_arm = WEB | {"deploy": {"placement": {"constraints": ["node.platform.arch == aarch64"]}}}
        assert "pulled" not in shop("up", web=on_arm)
        assert shop.run("web", "uname -m; cat /edition; test -s /site/large") == "aarch64\none"


def test_an_app_is_restored_on_a_pi(tmp_path, mirrors):
    words, usb = str(tmp_path / "words.txt"), str(tmp_path / "usb")
    with closing(Machines(node_settings=(mirrors,))) as machines:
        machines.found("home", "nuc")
        shop = Shop(tmp_path / "shop", machines)
        shop("up")
        shop.run("db", "echo milk >/data/list; sync")
        shop.said("key", "backup", words)
        shop.said("backup", "target", "add", "usb", usb)
        shop.said("app", "backup", "shop")
    with closing(Machines(node_settings=(mirrors, ARM))) as machines:
        machines.found("again", "pi", options=("--key", words))
        shop.formation = Commands(machines.cluster)
        restore = partial(shop.said, "app", "restore", "shop", "--from", usb, "--yes")
        assert "db is for linux/amd64, but pi runs linux/arm64" in restore(status=6)
        assert shop.formation.json("volume", "list") == []
        assert "to start web, run formation up" in restore("--platform", "linux/arm64")
        assert shop.run("db", "uname -m; cat /data/list") == "aarch64\nmilk"
        assert "pulls db" not in shop("up", "--yes")
        assert shop.run("web", "uname -m") == "aarch64"


def test_a_pi_takes_no_vm_until_the_other_node_is_upgraded(tmp_path):
    with closing(Machines()) as machines:
        with patch.dict(os.environ, unpack(RELEASES["0.2.0"], tmp_path)):
            nuc = machines.found("home", "nuc")
        network = machines.cluster
        earlier = Commands(replace(network, env=dict(network.env)))
        for name in ("PYTHONPATH", "PYTHONSAFEPATH"):
            del network.env[name]
        formation, pi = Commands(network), machines.join("pi", is_voter=False, settings=(ARM,))
        machines.wait_joined(pi, is_voter=False)
        assert "takes no new VMs while other members are older: nuc" in formation("status", node=pi).stderr

        hello = str(ROOT / "examples/hello")
        earlier("image", "build", hello)
        earlier("vm", "create", "hello", "first")
        formation("vm", "create", "hello", "second", node=pi)
        assert [vm["node"] for vm in earlier.json("ps")] == ["nuc", "nuc"]
        refusal = formation("image", "build", hello, "--platform", "linux/arm64", status=None)
        assert refusal.returncode
        assert "0.3.0" in refusal.stderr

        network.stop([nuc])
        network.start(nuc)
        network.wait_until_meshed(timeout_s=PATIENCE_S)
        end_trial_period(nuc.client)
        wait_for(lambda: all(row["hypervisor"] for row in nuc.client.get("/v1/nodes")), what="the Pi offers VMs")
        formation("image", "build", hello, "--platform", "linux/arm64", timeout_s=PATIENCE_S)
        formation("vm", "create", "hello", "third", "--platform", "linux/arm64", timeout_s=PATIENCE_S)
        machine_of = {name: earlier("vm", "exec", name, "--", "uname", "-m").stdout for name in ("first", "third")}
        assert machine_of == {"first": "x86_64\n", "third": "aarch64\n"}


def test_names_and_tags_have_an_image_for_each_architecture(tmp_path):
    with closing(Machines()) as machines:
        machines.found("home", "nuc")
        add_pi(machines)
        check_names_and_tags(Shop(tmp_path / "shop", machines), tmp_path / "tool")


def check_names_and_tags(shop, directory):
    def build(text, *flags):
        (directory / "Formfile").write_text(f"NAME tool\nFROM busybox\nENV EDITION={text}\n")
        return shop.said("build", str(directory), *flags)

    def digests(reference):
        show = partial(shop.formation.json, "image", "show", reference, "--platform")
        return [show(platform)["digest"] for platform in ("linux/amd64", "linux/arm64")]

    directory.mkdir()
    assert "outdated" not in build("one", "-t", "tool:1", "--platform", "linux/amd64,linux/arm64")
    first = digests("tool")
    assert len(set(first)) == 2
    assert "tool for linux/amd64 is outdated" in build("two", "--platform", "linux/arm64")
    assert (digests("tool:1"), digests("tool")[0]) == (first, first[0])
    create = partial(shop.said, "vm", "create", "--dry-run")
    assert "is outdated" in create("tool", "--only-on", "nuc", status=6)
    assert "is outdated" in create("tool", "--platform", "linux/amd64")
    assert "outdated" not in create("tool:1", "--only-on", "nuc") + create("tool:1", "--only-on", "pi") + create("tool")
    # A real run would also empty the cache that the tests share.
    assert shop.formation.json("image", "prune", "--dry-run")["images"] == []
    assert "linux/arm64" in shop.said("image", "list")
    shop.said("image", "rm", "tool:1", "--platform", "linux/amd64")
    assert shop.formation.json("image", "show", "tool:1")["digest"] == first[1]
