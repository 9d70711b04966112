"""The reference home loses one of three machines, then the first of two, and then its only one. One command follows each."""

from __future__ import annotations

import shutil
import time
from itertools import count

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.lan import MARKS, NETWORK, Node
from tests.e2e.homelab.reference.home import PATIENCE_S, PROJECTS, Home, running_home
from tests.e2e.homelab.reference.images import fossil

pytestmark = [pytest.mark.timeout(3600), pytest.mark.deep("reference"), *MARKS]

HOME_ADDRESS = f"{NETWORK}.250"
RECOVERY_TIMEOUT_S = 1200
WITH_STATE = tuple(name for name in PROJECTS if name != "feeds")
_versions = count(2)


def settings_of(server: Node) -> dict:
    allowed = {name: server.json("app", "allow", name)["nodes"] for name in PROJECTS}
    return {
        "allowed": {name: [row["allowed"] for row in rows if row["name"] == server.name] for name, rows in allowed.items()},
        "updates": server.json("app", "updates", "wiki")["policy"],
        "targets": [(row["name"], row["location"], row["schedule"]) for row in server.json("backup", "target", "list")],
        "networks": sorted(row["name"] for row in server.json("net", "list")),
        "address": server.json("net", "address")["address"],
    }


def await_copies(home: Home) -> dict[str, set[str]]:
    """Return acknowledged writes that another machine has."""
    before, since_ms = home.acknowledged(), time.time() * 1000

    def has_copy(app: str) -> bool:
        # A copy of data that does not change is not renewed.
        oldest_ms = since_ms if app in ("wiki", "database") else 0
        copies = [vm["copies"] for service in home.server.json("app", "show", app)["services"] for vm in service["vms"]]
        return any(each["holders"] and each["taken_ms"] > oldest_ms for each in copies)

    wait_for(lambda: all(map(has_copy, WITH_STATE)), what="another machine has a copy of all state", timeout_s=PATIENCE_S)
    return before


def recover_on(server: Node, home: Home, *, writes: dict[str, set[str]], settings: dict) -> None:
    """The external disks are now in this machine. The visitor still uses the same address."""
    home.server = server
    server.formation("recover", "--from", home.usb, "--yes", timeout_s=RECOVERY_TIMEOUT_S)
    home.expect_only(writes)
    home.drop_torrent()
    home.check()
    assert settings_of(server) == settings
    for name in PROJECTS:
        assert not server.json("up", cwd=home.projects / name)["has_changed"], name
    server.formation("app", "backup", "wiki")
    home.lan.publish("fossil:2", fossil(f"SELECT {next(_versions)};"))
    server.formation("app", "updates", "wiki", "--now", timeout_s=RECOVERY_TIMEOUT_S)
    assert server.json("app", "updates", "wiki")["last"]["outcome"] == "updated"
    home.check()


def test_the_home_comes_back_at_its_address_after_each_loss() -> None:
    with running_home() as home:
        attic, words = home.server, home.lan.directory / "words.txt"
        attic.formation("key", "backup", words)
        for name in PROJECTS:
            attic.formation("app", "backup", name)
        attic.formation("app", "allow", "feeds", "192.168.1.20:80")
        attic.formation("app", "updates", "wiki", "--mode", "notify", "--wait-days", "5")
        attic.formation("net", "address", HOME_ADDRESS)
        home.visitor.server, settings = HOME_ADDRESS, settings_of(attic)
        cellar, shed = home.lan.add_node("cellar"), home.lan.add_node("shed")
        attic.formation("voter", "add", "cellar", "shed")

        for survivor in (cellar, shed):
            writes = await_copies(home)
            home.destroy_server()
            recover_on(survivor, home, writes=writes, settings=settings)

        writes = home.acknowledged()
        for name in PROJECTS:
            shed.formation("app", "backup", name)
        home.destroy_server()
        shutil.rmtree(home.data)
        recover_on(home.lan.add_node("spare", key=words), home, writes=writes, settings=settings)
