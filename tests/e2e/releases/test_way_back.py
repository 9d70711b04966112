"""During the trial period, each release opens again what today's node has written. These are real nodes without guests."""

import os
import shlex
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from formation import __version__
from formation.cli.framework.context import Cli
from formation.cli.upgrade.level import check_way_back, describe_level, finish_trial
from formation.core.errors import ConflictError
from formation.state.machine.cluster.features import NEWEST_LEVEL
from tests.e2e.conftest import wait_for
from tests.e2e.test_join import Machine
from tests.e2e.test_upgrade import NEWEST, PATIENCE_S, RELEASES, RELEASES_WITH_APPS, unpack
from tests.runner.tiers import sweep

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

# By the first release that has the feature: what today's command line stores, and a command of the release that shows it.
WRITES = {
    "0.1.0": [
        ("value put color blue", "value get color", "blue"),
        ("net create back", "net list", "back"),
        ("cordon", "node list", "cordoned"),
    ],
    "0.2.0": [
        ("volume create store 1GiB", "volume list", "store"),
        ("node allow --others --memory 3GiB", "node policy", "3GiB"),
    ],
    "0.3.0": [
        ("backup target add usb {usb}", "backup target list", "usb"),
        ("notify add {url}", "notify list", "json"),
    ],
    "0.4.0": [("app allow shop 192.168.7.7:5432", "app allow shop host", "192.168.7.7:5432")],
}


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def url():
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"json://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture
def home():
    with TemporaryDirectory() as directory:
        machine = Machine(Path(directory), "home")
        yield machine
        machine.stop()


def restart(home):
    home.stop()
    home.start()
    home("status", "--wait", "2m")


def upgrade(home):
    restart(home)
    wait_for(lambda: "trial_period" in home.json("node", "list")[0], what="the trial period", timeout_s=PATIENCE_S)


@pytest.mark.parametrize("version", sweep(RELEASES_WITH_APPS, "releases", full=[NEWEST]))
def test_an_upgrade_is_undone_and_then_finished(home, url, tmp_path, capsys, version):
    released, cli = patch.dict(os.environ, unpack(RELEASES[version], tmp_path)), Cli(config=home.config)
    writes = [each for since, listed in WRITES.items() if since <= version for each in listed]
    with released:
        home("init")
        restart(home)
        home("value", "put", "first", "old")
        warnings, settings = home.json("status")["warnings"], home.json("config", "show")
    check_way_back(cli, version)

    upgrade(home)
    assert f"trial period of {__version__} on home until " in home("status").stdout
    assert home("node", "list", "--columns", "version").stdout.split()[-1] == __version__
    assert home.json("node", "list")[0]["version"] == __version__
    with released:
        assert home.json("node", "list")[0]["version"] == __version__
    describe_level(cli)
    described = capsys.readouterr().out
    assert all(text in described for text in ("ends on 20", "up --on-host", "formation upgrade --finish"))
    for command, _, _ in writes:
        home(*shlex.split(command.format(usb=tmp_path / "usb", url=url)))
    wait_for(lambda: home("state", "checkpoint", status=None).returncode == 0, what="a checkpoint", timeout_s=PATIENCE_S)
    restart(home)
    home("value", "put", "last", "new")
    home.stop()
    check_way_back(cli, version)
    with pytest.raises(ConflictError, match=f"needs version {version} or later"):
        check_way_back(cli, "0.1.0")

    with released:
        restart(home)
        for _, command, expected in writes:
            assert expected in home(*command.split()).stdout
        assert [home("value", "get", key).stdout.strip() for key in ("first", "last")] == ["old", "new"]
        assert home.json("config", "show") == settings
        home("uncordon")
        status = home.json("status")
        assert (status["node"]["version"], status["warnings"]) == (version, warnings)
        describe_level(cli)
        finish_trial(cli)
        assert capsys.readouterr().out == "This node runs an older version, which has no trial period.\n"

    upgrade(home)
    finish_trial(cli)
    describe_level(cli)
    assert capsys.readouterr().out == f"Ended the trial period on home.\nThe feature level is {NEWEST_LEVEL}.\n"
    home.stop()
    check_way_back(cli, NEWEST_LEVEL)
    with pytest.raises(ConflictError, match="not in a trial period"):
        check_way_back(cli, version)


@pytest.mark.deep("releases")
def test_there_is_no_way_back_to_the_first_release(home, tmp_path):
    home.config.write_text(home.config.read_text().replace('dns_listen = ["none"]', "dns_listen = []"))
    with patch.dict(os.environ, unpack(RELEASES["0.1.0"], tmp_path)):
        home("init")
        restart(home)
    restart(home)
    wait_for(lambda: home.json("node", "list")[0]["feature_level"] == NEWEST_LEVEL, what="the level", timeout_s=PATIENCE_S)
    with pytest.raises(ConflictError, match="not in a trial period"):
        check_way_back(Cli(config=home.config), "0.1.0")
