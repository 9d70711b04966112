"""Formation's promises, each as a step in the reference home. Select steps with `-k`, and see their commands with `-s`.

A step gets a home that works and has lost nothing, and must leave it so. `home.py` describes the home.
"""

from __future__ import annotations

import json

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.lan import MARKS
from tests.e2e.homelab.reference.backups import categories_in_backup, pages_in_backup
from tests.e2e.homelab.reference.home import PATIENCE_S, PROJECTS, USER_ID, Home
from tests.e2e.homelab.reference.images import fossil

pytestmark = [pytest.mark.deep("reference"), *MARKS]

BACKUP_COUNT = 20
# A drill or an update gives a service five minutes and its start period, and then tries other data.
TRIAL_TIMEOUT_S = 900
# It has no transaction, and its only copy of the pages' names ends with its connection. It cannot run again after that.
LOSES_ALL_PAGES_IF_ONE_HAS_A_SLASH = """
CREATE TABLE names (tagid INTEGER PRIMARY KEY, name TEXT CHECK (name NOT GLOB 'wiki-*/*'));
CREATE TEMPORARY TABLE old AS SELECT tagid, tagname FROM tag;
UPDATE tag SET tagname = tagid;
INSERT INTO names SELECT * FROM old;
UPDATE tag SET tagname = (SELECT name FROM names WHERE names.tagid = tag.tagid);
DROP TABLE names;
"""


def vms_of(app: dict) -> list[dict]:
    return [vm for service in app["services"] for vm in service["vms"]]


def test_the_home_runs_from_its_unchanged_files(home: Home) -> None:
    server, visitor = home.server, home.visitor
    for app in ("wiki", "feeds", "downloads", "media"):
        assert visitor.request("GET", f"{app}/", auth=None).status_code == 401
        assert visitor.request("GET", f"{app}/", auth=("ann", "wrong")).status_code == 401
    assert [vm["spec"]["name"] for vm in server.json("ps") if vm["spec"]["publish"]] == ["proxy-traefik"]

    home.drop_torrent()
    home.check()
    songs = {path.name: path.stat().st_uid for path in (home.data / "media/downloads").iterdir()}
    assert songs == dict.fromkeys(home.songs, USER_ID)
    for state in ("postgres/PG_VERSION", "minidlna/files.db", "transmission/settings.json"):
        assert (home.appdata / state).exists()
    with (home.appdata / "fossil/wiki.fossil").open("rb") as database:
        assert database.read(20)[18:] == b"\1\1", "the wiki has no rollback journal"
    for name in PROJECTS:
        assert "Nothing would change" in server.formation("plan", cwd=home.projects / name).stderr


def test_twenty_backups_restore_whole(home: Home) -> None:
    for _ in range(BACKUP_COUNT):
        before = home.acknowledged()
        for app in ("wiki", "database"):
            home.server.formation("app", "backup", app)
        assert not before["wiki"] - pages_in_backup(home)
        assert not before["feeds"] - categories_in_backup(home)
    home.check()

    for app in ("wiki", "database"):
        home.server.formation("app", "restore", app, "--from", "usb", "--folders", "overwrite", "--yes")
    home.expect_only(before)
    home.check()


def test_an_update_that_damages_a_database_is_undone(home: Home) -> None:
    server = home.server
    server.formation("app", "updates", "wiki", "--mode", "apply")
    home.lan.publish("fossil:2", fossil(LOSES_ALL_PAGES_IF_ONE_HAS_A_SLASH))

    def is_rehearsing() -> bool:
        shown = server.formation("app", "show", "wiki--rehearsal", "-o", "json", status=None)
        return shown.returncode == 0 and any(vm["health"] == "healthy" for vm in vms_of(json.loads(shown.stdout)))

    update = server.start("formation app updates wiki --now")
    wait_for(is_rehearsing, what="the rehearsal has migrated its data", timeout_s=PATIENCE_S)
    # The rehearsal goes on for ten seconds, and has not seen this page.
    home.ask(lambda: home.writers["wiki"].write("TCP/IP"))
    status = update.wait(TRIAL_TIMEOUT_S)
    last = server.json("app", "updates", "wiki")["last"]
    assert last["outcome"] == "undone", f"the update's outcome is {last['outcome']}: {last}"
    assert status == 1
    home.check()

    server.formation("app", "updates", "wiki", "--mode", "off")
    home.lan.publish("fossil:2", fossil())


def test_a_drill_detects_a_backup_whose_folder_does_not_start(home: Home) -> None:
    server, settings = home.server, home.appdata / "minidlna/minidlna.conf"
    # The running server does not notice that its settings are away, and only the backup lacks them.
    away = settings.rename(settings.with_suffix(".old"))
    server.formation("app", "backup", "media")
    away.rename(settings)
    drill = server.formation("app", "drill", "media", "-o", "json", status=None, timeout_s=TRIAL_TIMEOUT_S)
    (row,) = json.loads(drill.stdout)
    assert row["outcome"] == "failed", f"the drill's outcome is {row['outcome']}: {row}"
    assert "Error reading configuration file" in drill.stderr

    server.formation("app", "backup", "media")
    assert [row["outcome"] for row in server.json("app", "drill", "media")] == ["passed"]
    home.check()
