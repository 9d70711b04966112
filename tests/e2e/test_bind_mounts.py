"""Bind-mounted data in real guests: it arrives as it is, takes edits, and survives every edit of the Compose file."""

import json
import os
import sqlite3
from contextlib import closing

import pytest

import formation.client
from formation.core.errors import ConflictError, FormationError, UsageError
from tests.e2e.test_client import remote

__all__ = ["remote"]

pytestmark = [
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(os.geteuid() != 0, reason="files of other users, and the mesh, need root"),
]

FORMFILE = """\
NAME site
FROM busybox
COPY --chown=33:34 seed /absent
ENTRYPOINT ["sh", "-c", "! grep -qs later /etc/app.conf || sleep 5; ! grep -qs broken /etc/app.conf && exec sleep 1d"]
"""


class Shop:
    def __init__(self, remote, cloud, directory):
        self.cloud, self.directory, self.cli = cloud, directory, remote.formation
        self.write({"image/Formfile": FORMFILE, "image/seed/from-image": "x"})
        self.cli("image", "build", str(directory / "image"))

    def write(self, files):
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def define(self, **services):
        settings = {"image": "site", "init": True, "restart": "no"}
        self.write({"compose.yaml": json.dumps({"services": {name: settings | each for name, each in services.items()}})})

    def up(self, **options):
        return self.cloud.apps.up(self.directory, **options)

    def sh(self, service, script, user=""):
        done = self.cloud.vms.get(f"shop-{service}").run("sh", "-c", script, user=user)
        assert (done.status, done.errors) == (0, b""), done
        return done.output.decode().split()


@pytest.fixture
def shop(remote, tmp_path):
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud:
        yield Shop(remote, cloud, tmp_path / "shop")


def test_data_arrives_with_its_owners_and_takes_edits(shop):
    shop.write({"data/uploads/old": "photo", "data/settings": "old", "data/state": "0", "app.conf": "one"})
    (shop.directory / "empty").mkdir(mode=0o700)
    for name in ("data/uploads", "data/uploads/old", "empty"):
        os.chown(shop.directory / name, 33, 34)
    os.utime(shop.directory / "data/uploads/old", (1_500_000_000, 1_500_000_000))
    mounts = [
        "./data:/data",
        "./data/settings:/data/settings:ro",
        "./empty:/empty",
        "./absent:/absent",
        "./app.conf:/etc/app.conf",
    ]
    shop.define(web={"volumes": mounts, "user": "33:34"})
    assert "does not appear on this machine" in "".join(shop.cloud.apps.plan(shop.directory).as_dict()["notes"])
    shop.up()
    assert shop.sh("web", "stat -c %u:%g:%Y /data/uploads/old; ls -A /data /absent") == [
        *("33:34:1500000000", "/absent:", "/data:", "settings", "state", "uploads")
    ]
    assert shop.sh("web", "touch /empty/a /absent/a /data/uploads/new; touch /data/settings 2>&- || echo refused", "33:34") == [
        "refused"
    ]
    shop.sh("web", "echo 1 >/data/state")
    assert not shop.up().has_changed

    shop.write({"data/settings": "new", "app.conf": "two "})
    shop.up()
    assert shop.sh("web", "cat /etc/app.conf /data/state /data/settings") == ["two", "1", "new"]
    shop.write({"data/state": "mine"})
    with pytest.raises(ConflictError, match="data/state"):
        shop.up()
    shop.up(prefer="service")
    assert not shop.up().has_changed
    assert shop.sh("web", "cat /data/state") == ["1"]


@pytest.mark.deep("apps")
def test_a_bad_edit_is_taken_back_and_down_keeps_the_data(shop):
    shop.write({"app.conf": "good", "data/a": "a", "data/b": "b"})
    shop.define(web={"volumes": ["./app.conf:/etc/app.conf", "./data:/data"]})
    shop.up()
    shop.sh("web", "echo kept >/data/note")
    for text in ("broken", "broken later"):
        shop.write({"app.conf": text})
        with pytest.raises(FormationError, match="was reverted"):
            shop.up()
        assert shop.sh("web", "cat /etc/app.conf") == ["good"]

    shop.write({"app.conf": "better "})
    (shop.directory / "data/a").unlink()
    with pytest.raises(UsageError, match=r"would delete \./data/a"):
        shop.up()
    assert shop.cloud.apps.down("shop", volumes=True).deleted_volumes == ()
    shop.up(yes=True)
    assert shop.sh("web", "cat /etc/app.conf /data/note; ls /data") == ["better", "kept", "b", "note"]
    shop.cli("backup", "create", "shop-web")
    assert shop.cli("backup", "cp", "shop-web:/data/note", "-").stdout == "kept\n"


@pytest.mark.deep("apps")
def test_a_parent_mount_sees_the_data_and_a_database_needs_consent_only_for_a_file_server(shop):
    shop.write({"data/readme": "outer"})
    web, backup = {"volumes": ["./data/app:/data"]}, {"volumes": ["./data:/source:ro"]}
    shop.define(web=web)
    shop.up()
    with closing(sqlite3.connect(shop.directory / "sample")) as database:
        database.execute("create table notes (text)")
    vm = shop.cloud.vms.get("shop-web")
    vm.run("sh", "-c", "cat >/data/notes.db; echo kept >/data/note", data=(shop.directory / "sample").read_bytes())
    shop.define(web=web, backup=backup)
    shop.up()
    with pytest.raises(UsageError, match=r"database's files .*notes.db"):
        shop.cloud.apps.regroup("shop", separate=True)
    assert shop.sh("web", "cat /data/note; echo new >/data/later") == ["kept"]
    assert shop.sh("backup", "cat /source/app/note /source/app/later /source/readme") == ["kept", "new", "outer"]
    assert shop.sh("backup", "touch /source/app/x 2>&- || echo refused") == ["refused"]

    shop.write({"data/app/edit": "arrived"})
    shop.up()
    assert shop.sh("web", "cat /data/edit") == shop.sh("backup", "cat /source/app/edit") == ["arrived"]
    shop.define(web={"volumes": ["./other:/data"]}, backup=backup)
    with pytest.raises(UsageError, match="web would start without the data that web has at /data"):
        shop.up()


@pytest.mark.deep("apps")
def test_a_mount_of_version_0_2_0_becomes_data_and_then_a_host_folder(shop, tmp_path):
    def define(kind):
        shop.define(web={"volumes": ["./config:/config"], "x-formation": {"mounts": {"/config": kind}} if kind else {}})

    shop.write({"config/settings": "old", "config/state": "0"})
    define("copy")
    shop.up()
    shop.sh("web", "echo 1 >/config/state; echo own >/config/own")
    define("")
    assert not shop.up().has_changed
    define("data")
    with pytest.raises(FormationError, match="config/state"):
        shop.up()
    shop.up(prefer="service")
    shop.write({"config/settings": "new"})
    shop.up()
    assert shop.sh("web", "cat /config/state /config/own /config/settings") == ["1", "own", "new"]

    define("host")
    shop.cli("up", "--yes", "-f", str(shop.directory / "compose.yaml"), timeout_s=300)
    shop.sh("web", "echo live >/config/live")
    assert {each.name: each.read_text().strip() for each in (shop.directory / "config").iterdir()} == {
        "settings": "new",
        "state": "1",
        "own": "own",
        "live": "live",
    }

    shop.define(web={"volumes": ["/config"]})
    shop.up(yes=True)
    assert shop.sh("web", "touch /config/in-volume; ls /config") == ["in-volume"]
    assert sorted(each.name for each in (shop.directory / "config").iterdir()) == ["live", "own", "settings", "state"]


@pytest.mark.deep("apps")
def test_up_names_the_published_ports_that_lead_nowhere(shop):
    script = "httpd -p 80; httpd -p 127.0.0.1:81; exec sleep 1d"
    shop.define(web={"entrypoint": ["sh", "-c", script], "ports": ["80", "81", "82"]})
    done = shop.cli("up", "-f", str(shop.directory / "compose.yaml"))
    assert "has not opened its published port 82 yet" in done.stderr
    assert "nobody can reach its published port 81," in done.stderr
