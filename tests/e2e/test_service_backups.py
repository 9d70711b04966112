"""Two services in one VM are backed up, restored one at a time, and brought back on a new machine."""

import json
import subprocess
from contextlib import closing

import pytest

from formation.cli.demo.machines import Machines
from formation.core.linux.packages import find_program
from tests.e2e.conftest import Commands
from tests.e2e.test_folder_backups import FORMFILE, SETTINGS, output
from tests.unit.node.features.backups.folders.home import write

pytestmark = [pytest.mark.deep("backups"), pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1200)]
COMPOSE = {
    "name": "shop",
    "x-formation": {"vm": "shared"},
    "services": {
        "db": {"image": "idle", "volumes": ["data:/data", "./seed:/seed"], "environment": {"PASSWORD": "canary"}},
        "web": {"image": "idle", "volumes": ["files:/files"]},
    },
    "volumes": {"data": {}, "files": {}},
}
READ_DB = "cat /data/row /seed/row; echo $PASSWORD"


def sh(formation, vm, script):
    return formation("vm", "exec", vm, "--", "sh", "-c", script).stdout.split()


def store(formation, word):
    sh(formation, "shop-db", f"echo {word} | tee /data/row /seed/row /in-root")
    sh(formation, "shop-web", f"echo {word} | tee /files/row /dev/shm/alive")


def deploy(machines, project):
    write(project, {"Formfile": FORMFILE, "compose.yaml": json.dumps(COMPOSE).encode(), "seed/app.db": b"SQLite format 3\0"})
    machines.found("home", "attic")
    formation = Commands(machines.cluster)
    formation("image", "build", str(project))
    output(formation("up", "-f", str(project / "compose.yaml"), "--yes"))
    store(formation, "first")
    return formation


def test_one_service_returns_while_the_other_runs(tmp_path):
    with closing(Machines(node_settings=SETTINGS)) as machines:
        formation = deploy(machines, tmp_path / "project")
        assert "shop's VM" in output(formation("backup", "create", "shop-db", "--name", "nightly"))
        store(formation, "second")
        for source in ("shop-db:/data/row", "shop-db:/seed/row", "shop-db:/in-root", "shop-files:/row"):
            assert formation("backup", "cp", source, "-").stdout == "first\n"
        output(formation("backup", "restore", "shop-db", "nightly", "--yes"))
        assert sh(formation, "shop-db", "cat /in-root") == ["first"]
        assert sh(formation, "shop-db", READ_DB) == ["first", "first", "canary"]

        formation("volume", "export", "shop-files", str(tmp_path / "files"))
        output(formation("volume", "import", "shop-data", str(tmp_path / "files"), "--replace", "--yes"))
        formation("vm", "wait", "shop-db")
        assert sh(formation, "shop-db", READ_DB) == ["second", "first", "canary"]
        assert sh(formation, "shop-web", "cat /files/row /dev/shm/alive") == ["second", "second"]
        assert "shop-db at /data" in output(formation("volume", "show", "shop-data"))

        formation("down", "-p", "shop")
        output(formation("backup", "list"))
        assert formation("backup", "cp", "shop-web:/files/row", "-").stdout == "second\n"


def test_a_new_machine_restores_a_service_from_its_file_and_the_app_from_its_target(tmp_path):
    usb, words, file = (str(tmp_path / name) for name in ("usb", "words.txt", "db.backup"))
    with closing(Machines(node_settings=SETTINGS)) as old:
        formation = deploy(old, tmp_path / "project")
        formation("key", "backup", words)
        formation("backup", "target", "add", "usb", usb)
        assert "may" not in output(formation("app", "backup", "shop"))
        assert "other services" not in output(formation("backup", "export", "shop-db", file))
        formation("backup", "extract", file, str(tmp_path / "disks"))
        disks = {path.name for path in (tmp_path / "disks").iterdir()}
        assert disks & {"disk.raw", "volume-shop-data.raw", "volume-shop-files.raw"} == {"disk.raw", "volume-shop-data.raw"}
        assert formation("backup", "cp", f"{file}:/in-root", "-").stdout == "first\n"
        read = (find_program("debugfs"), "-R", "cat /upper/in-root", tmp_path / "disks/disk.raw")
        assert subprocess.check_output(read) == b"first\n"
    with closing(Machines(node_settings=SETTINGS)) as new:
        new.found("again", "cellar", options=("--key", words))
        formation = Commands(new.cluster)
        output(formation("backup", "import", file))
        output(formation("backup", "restore", "shop-db", "--as", "alone", "--yes"))
        assert sh(formation, "alone", READ_DB) == ["first", "first", "canary"]
        assert sh(formation, "alone", "cat /in-root") == ["first"]

        assert formation("backup", "cp", "shop-db:/seed/row", "-", "--from", usb).stdout == "first\n"
        output(formation("app", "restore", "shop", "--from", usb, "--yes"))
        assert sh(formation, "shop-db", READ_DB) == ["first", "first", "canary"]
        assert sh(formation, "shop-web", "cat /files/row") == ["first"]


def test_a_snapshot_has_the_root_of_a_service_and_the_memory_of_a_lone_one(tmp_path):
    read = "cat /in-root /data/row /own/row; ls /usr/sbin; stat -c %h:%u /linked; ls /later /dev/shm/alive; true"
    saved = ["first", "first", "first", "only", "2:7"]
    with closing(Machines(node_settings=SETTINGS)) as machines:
        formation = deploy(machines, tmp_path / "project")
        formation("vm", "volume", "add", "shop-db", "own", "1GiB", "--path", "/own")
        formation("vm", "wait", "shop-db")
        sh(formation, "shop-db", "rm -r /usr/sbin; mkdir /usr/sbin; touch /usr/sbin/only; ln /in-root /linked; chown 7 /linked")
        sh(formation, "shop-db", "cp /in-root /own/row")
        formation("vm", "snapshot", "create", "shop-db", "files")
        store(formation, "second")
        sh(formation, "shop-db", "touch /later /dev/shm/alive; rm /own/row")
        sh(formation, "shop-web", "echo web >/in-root")
        assert "without its memory" in output(formation("vm", "restore", "shop-db", "files", "--yes"))
        assert sh(formation, "shop-db", read) == saved
        assert sh(formation, "shop-web", "cat /in-root /dev/shm/alive") == ["web", "second"]
        assert sh(formation, "shop--vm", "cat /run/formation/disk/containers/*.replaced/upper/in-root") == ["second"]
        formation("vm", "clone", "shop-db", "twin")
        assert sh(formation, "twin", read) == saved
        assert "containers" not in sh(formation, "twin", "ls /run/formation/disk")

        formation("vm", "delete", "twin", "shop-web", "--yes")
        sh(formation, "shop-db", "touch /dev/shm/alive")
        assert formation.json("vm", "snapshot", "create", "shop-db", "memory")["has_memory"]
        for snapshot, expected in (("files", saved), *[("memory", [*saved, "/dev/shm/alive"])] * 2):
            sh(formation, "shop-db", "rm -f /in-root /data/row /dev/shm/alive")
            output(formation("vm", "restore", "shop-db", snapshot, "--yes"))
            assert sh(formation, "shop-db", read) == expected
        formation("vm", "snapshot", "remove", "shop-db", "memory")
        assert not formation.json("vm", "show", "shop--vm")["spec"]["snapshots"]
