"""Importing an older state export into a single real node loses no newer disks."""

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
        assert "--yes" in formation("vm", "delete", "web", status=6).stderr
