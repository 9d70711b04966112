"""A VM's data and secret return from a backup: in place, after its deletion, and in a new cluster."""

import shutil

import pytest

import formation.client as client
from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
ROW, SECRET = "a-row-that-must-not-leak", "a-secret-that-must-not-leak"


def inside(formation, vm, script):
    return formation("vm", "exec", vm, "--", "sh", "-c", script).stdout


def test_a_backup_outlives_its_vm_and_its_cluster(tmp_path):
    file, key = tmp_path / "db.backup", tmp_path / "old.key"
    read = "cat /mnt/data/row /root-row /run/secrets/TOKEN"
    saved = f"{ROW}\nroot\n{SECRET}"
    with local_network(Draft("home", (("attic", LOOPBACK), ("cellar", LOOPBACK)))) as network:
        formation = Commands(network, {"TOKEN": SECRET})
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("vm", "create", "hello", "db", "--volume", "data=1GiB", "--secret", "TOKEN", "--require", "node=attic")
        inside(formation, "db", f"echo {ROW} >/mnt/data/row; echo root >/root-row")
        point = formation.json("backup", "create", "db", "--name", "good", node=network.nodes[1])
        assert point["holder_names"] == ["cellar"]
        inside(formation, "db", "echo mistake >/mnt/data/row; rm /root-row; sync")

        assert "--yes" in formation("backup", "restore", "db", "good", status=2).stderr
        formation("backup", "restore", "db", "good", "--yes")
        assert inside(formation, "db", read) == saved
        assert [disks["name"] for disks in formation.json("disk", "list")] == ["db"]

        formation("vm", "delete", "db", "--yes", "--force")
        assert [(each["name"], each["state"]) for each in formation.json("backup", "list")] == [("db", "deleted")]
        formation("backup", "export", "db", "good", str(file))
        assert b"must-not-leak" not in file.read_bytes()
        cloud = client.connect(str(network.nodes[1].socket), account_key=network.folder / "account.key")
        cloud.vms.get(cloud.backups.restore_as("db", "db", point="good")).wait_ready()
        assert inside(formation, "db", read) == saved
        shutil.copy(network.folder / "account.key", key)

    with local_network(Draft("new", (("shed", LOOPBACK),))) as network:
        formation = Commands(network)
        assert "--key" in formation("backup", "import", str(file), status=4).stderr
        formation("backup", "import", str(file), "--key", str(key))
        assert "node=attic is not required" in formation("backup", "restore", "db").stderr
        assert inside(formation, "db", read) == saved
        assert "only on shed" in formation("backup", "create", "db").stderr
        newest = formation.json("backup", "list", "db")[-1]
        assert not formation.json("backup", "remove", "db", newest["name"], "--yes")[0]["is_removed"]
        formation("vm", "delete", "db", "--yes", "--force")
        assert "(imported" in formation("backup", "remove", "db", "--yes", status=6).stderr
        formation("backup", "remove", newest["set_id"], "--yes")
        assert [each["state"] for each in formation.json("backup", "list")] == ["imported"]
