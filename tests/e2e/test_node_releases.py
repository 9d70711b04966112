"""Real nodes finish or revert a release after its client, or its runner, was killed."""

import json
import signal
from contextlib import closing

import pytest

from formation.cli.demo.local_network import LocalCluster, local_network
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.test_client import logged_address

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.deep("apps"), pytest.mark.timeout(900)]

PATIENCE_S = 240
SERVICE = "grep -qs broken /conf/mode && exit 1; trap exit TERM; sleep 9999 & wait"


class Shop:
    """The app runs on the last node, and commands go to the first one."""

    def __init__(self, network, directory, *, env=None):
        self.formation, self.home = Commands(network, env), network.nodes[-1]
        self.file, self.mode = directory / "compose.yaml", directory / "conf/mode"
        self.up = ("up", "-f", str(self.file), "--timeout", "90s")
        self.mode.parent.mkdir()
        self.mode.write_text("good\n")

    def write(self, edition):
        service = {
            "image": "hello",
            "entrypoint": ["sh", "-c", SERVICE],
            "environment": {"EDITION": edition},
            "x-formation": {"require": {"node": self.home.name}},
        }
        services = {"db": service | {"volumes": ["./conf:/conf"]}, "web": service | {"depends_on": ["db"]}}
        self.file.write_text(json.dumps({"name": "shop", "services": services}))

    def interrupt(self, edition, *, at, by=signal.SIGKILL):
        self.write(edition)
        with self.formation.start(*self.up) as client:
            assert any(at in line for line in client.stderr)
            client.send_signal(by)
            client.communicate()
        return client.returncode

    def outcomes(self):
        rows = self.formation.json("app", "history", "shop", node=self.home)
        return [row["outcome"] for row in sorted(rows, key=lambda row: row["number"])]

    def settled(self):
        wait_for(lambda: self.outcomes()[-1] != "applying", what="the release is concluded", timeout_s=PATIENCE_S)
        return self.outcomes()[-1], self.read("db", "echo $EDITION"), self.read("web", "echo $EDITION")

    def read(self, service, script):
        command = ("compose", "-p", "shop", "exec", "-T", service, "sh", "-c", script)
        return self.formation(*command, node=self.home).stdout.strip()


def test_a_release_outlasts_its_client_and_its_runner(tmp_path):
    with local_network(Draft("three", tuple((f"n{n}", ("/ip4/127.0.0.1/tcp/0",)) for n in (1, 2, 3)))) as network:
        shop, first = Shop(network, tmp_path), network.nodes[0]
        formation = shop.formation
        for node in network.nodes:
            # This makes the account the node's owner, as `init` and `join` do.
            formation("notify", "list", node=node)
        formation("image", "build", str(ROOT / "examples" / "hello"))
        shop.write("1")
        formation(*shop.up)

        shop.interrupt("2", at="backed up")
        network.kill(first)
        network.start(first)
        formation("status", "--wait", "1m")
        assert "following release 2" in formation(*shop.up).stderr
        assert shop.settled() == ("applied", "2", "2")

        shop.mode.write_text("broken\n")
        shop.interrupt("3", at="received ./conf")
        assert shop.settled() == ("reverted", "2", "2")
        assert shop.read("db", "cat /conf/mode") == "good"
        wait_for(lambda: "the release of shop failed" in str(formation.json("status")), what="status shows the failure")
        shop.mode.write_text("good\n")

        assert shop.interrupt("4", at="backed up", by=signal.SIGINT) == 130
        assert formation.json("app", "show", "shop")["state"] == "interrupted"
        formation(*shop.up)

        shop.interrupt("5", at="backed up")
        network.kill(first)
        assert shop.settled() == ("applied", "5", "5")


def test_the_key_may_be_only_on_a_laptop_that_connects_over_https(tmp_path):
    write_key_file(tmp_path / "laptop.key", key := KeyPair.generate())
    with closing(LocalCluster.found(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),)))) as network:
        (node,) = network.nodes
        with (node.folder / "config.toml").open("a") as config:
            config.write(f'api_tcp = "127.0.0.1:0"\nusers = ["{key.account_id}"]\n')
        network.start(node)
        network.wait_until_meshed()
        env = {"FORMATION_HOST": logged_address(node), "FORMATION_ACCOUNT_KEY": str(tmp_path / "laptop.key")}
        shop = Shop(network, tmp_path, env=env)
        shop.formation("image", "build", str(ROOT / "examples" / "hello"))
        shop.write("1")
        shop.formation(*shop.up)
        shop.interrupt("2", at="backed up")
        assert shop.settled() == ("applied", "2", "2")
