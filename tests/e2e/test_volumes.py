"""A named volume's data passes from one VM to the next, and outlives its node."""

import pytest

import formation.client as client
from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)


def inside(formation, vm, script):
    return formation("vm", "exec", vm, "--", "sh", "-c", script).stdout


def test_a_volume_outlives_its_vm_and_its_node():
    with local_network(Draft("home", tuple((name, LOOPBACK) for name in ("attic", "cellar", "shed")))) as network:
        formation, shed = Commands(network), network.nodes[2]
        for example in ("hello", "worker"):
            formation("image", "build", str(ROOT / "examples" / example))
        assert "formation volume create data" in formation("vm", "create", "hello", "--volume", "data:/data", status=5).stderr
        formation("volume", "create", "data", "1GiB")
        formation("vm", "create", "hello", "first", "--volume", "data:/data", "--require", "node=shed")
        # Without a sync, only a clean shutdown saves the row.
        inside(formation, "first", "echo one >/data/rows")
        assert "attached to first" in formation("vm", "create", "hello", "--volume", "data", status=6).stderr
        assert "attached to first" in formation("volume", "remove", "data", "--yes", status=6).stderr
        formation("vm", "delete", "first", "--yes", "--no-wait", status=8)

        formation("vm", "create", "worker", "second", "--volume", "data:/srv", "--health", "none")
        assert inside(formation, "second", "cat /srv/rows; echo two >>/srv/rows") == "one\n"
        formation("volume", "detach", "data")
        shown = formation.json("volume", "show", "data")
        assert (shown["state"], shown["node"], shown["copy"]["is_current"]) == ("detached", "shed", True)
        formation("volume", "grow", "data", "2GiB")
        formation("volume", "attach", "data", "second", "--path", "/again")
        assert int(inside(formation, "second", "echo three >>/again/rows; df -m /again").split()[-5]) > 1500
        formation("vm", "delete", "second", "--yes")
        cloud = client.connect(str(network.nodes[0].socket), account_key=network.folder / "account.key")
        assert cloud.volumes.wait_released("data").record["copy"]["is_current"]

        network.kill(shed)
        formation("volume", "recover", "data")
        cloud.vms.create("hello", name="third", attach={"data": "/data"}).wait_ready()
        assert inside(formation, "third", "cat /data/rows") == "one\ntwo\nthree\n"

        formation("vm", "delete", "third", "--yes")
        assert "--yes" in formation("volume", "remove", "data", status=2).stderr
        formation("volume", "remove", "data", "--yes")
        assert formation.json("volume", "list") == []
        wait_for(lambda: len(list(network.folder.glob("**/volume-data.raw"))) == 1, what="only the lost node has a file")
