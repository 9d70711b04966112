"""Importing an older state export into a single real node loses no newer disks."""

import json
import re
import shutil

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_newer_volume_and_a_newer_vm_survive_an_import(tmp_path):
    with local_network(Draft("home", (("attic", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        formation, (node,) = Commands(network), network.nodes

        def inside(vm, script):
            return formation("vm", "exec", vm, "--", "sh", "-c", script).stdout

        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("vm", "create", "hello", "web")
        wait_for(lambda: formation("state", "checkpoint", status=None).returncode == 0, what="a checkpoint")
        formation("state", "export", str(tmp_path / "yesterday"))
        formation("vm", "volume", "add", "web", "data", "1GiB")
        assert formation.json("vm", "show", "web")["spec"]["failover_s"] == 0
        formation("vm", "create", "hello", "newer")
        inside("web", "echo volume >/mnt/data/row; sync")
        inside("newer", "echo root >/row; sync")

        network.stop()
        shutil.move(node.folder / "state", tmp_path / "damaged")
        manifest = str(network.folder / "network.toml")
        formation("state", "import", str(tmp_path / "yesterday"), "--data-dir", str(node.folder), "--manifest", manifest)
        network.start(node)
        network.wait_until_meshed()
        formation("vm", "restart", "web")
        listed = {disks["name"]: disks for disks in formation.json("disk", "list")}
        assert {name: disks["disks"] for name, disks in listed.items()} == {"web": ["data"], "newer": ["root"]}
        formation("disk", "export", listed["web"]["id"], str(tmp_path / "data.tar"))
        assert b"volume\n" in (tmp_path / "data.tar").read_bytes()

        formation("vm", "volume", "add", "web", "data", "1GiB")
        assert inside("web", "cat /mnt/data/row") == "volume\n"
        wait_for((node.folder / "vms" / "retained" / listed["newer"]["id"]).exists, what="the newer VM's disks are retained")
        formation("vm", "create", "hello", "newer", "--no-start")
        formation("vm", "recover", "newer", "--disk", listed["newer"]["id"], "--yes")
        assert inside("newer", "cat /row") == "root\n"
        assert formation.json("disk", "list") == []

        # The policy changes without a restart, and deleting a stopped VM needs the same confirmation as a running one.
        boot_id = inside("web", "cat /proc/sys/kernel/random/boot_id")
        assert "shuts down when cut off" in formation("vm", "update", "web", "--failover", "30s").stdout
        assert "keeps running" in formation("vm", "update", "web", "--when-cut-off", "run").stdout
        assert inside("web", "cat /proc/sys/kernel/random/boot_id") == boot_id
        formation("vm", "stop", "web")
        formation("disk", "export", "web", str(tmp_path / "web.tar"))
        assert "Its disks are retained" in formation("vm", "delete", "web").stderr


@pytest.mark.parametrize("is_vm_known", [False, True])
def test_up_names_the_commands_that_bring_forgotten_volumes_back(tmp_path, is_vm_known):
    service = {"image": "hello", "volumes": ["data:/data", "./site:/site"], "x-formation": {"volume_size": "1GiB"}}
    (tmp_path / "site").mkdir()
    (tmp_path / "site/page").write_text("first\n")
    up = ("up", "-f", str(tmp_path / "compose.yaml"))

    def deploy(**changes):
        project = {"name": "shop", "services": {"db": service | changes}, "volumes": {"data": {}}}
        (tmp_path / "compose.yaml").write_text(json.dumps(project))
        formation(*up, timeout_s=300)

    with local_network(Draft("home", (("attic", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        formation, (node,) = Commands(network), network.nodes
        formation("image", "build", str(ROOT / "examples" / "hello"))
        if is_vm_known:
            deploy(volumes=[])
        wait_for(lambda: formation("state", "checkpoint", status=None).returncode == 0, what="a checkpoint")
        formation("state", "export", str(tmp_path / "yesterday"))
        deploy()
        formation("volume", "grow", "shop-data", "2GiB")
        formation("exec", "shop-db", "--", "sh", "-c", "echo row >/data/row; echo edited >/site/page; sync")

        network.stop()
        shutil.move(node.folder / "state", tmp_path / "damaged")
        manifest = str(network.folder / "network.toml")
        formation("state", "import", str(tmp_path / "yesterday"), "--data-dir", str(node.folder), "--manifest", manifest)
        network.start(node)
        network.wait_until_meshed()
        commands = re.findall(r"first run: formation ([^)]+)", formation(*up, status=2).stderr)
        assert len(commands) == 2
        for command in 2 * commands:
            formation(*command.split())
        formation(*up, timeout_s=300)
        assert formation("exec", "shop-db", "--", "cat", "/data/row", "/site/page").stdout.split() == ["row", "edited"]
        assert formation.json("volume", "show", "shop-data")["size_gib"] == 2
        assert [disks["disks"] for disks in formation.json("disk", "list")] == ([] if is_vm_known else [["root"]])
