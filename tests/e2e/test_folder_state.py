"""The state that an app keeps in host folders is backed up, restored, cloned and copied as a volume is."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from formation.api.overview import GET_OVERVIEW
from formation.cli.demo.machines import Machines
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.disks.mirrors.service import RETRY_PAUSE_S
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_folder_backups import FORMFILE, SETTINGS, output
from tests.unit.node.features.backups.folders.home import write
from tests.unit.node.features.backups.folders.test_restic import mounted

pytestmark = [
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("restic"), reason="needs root and restic"),
]
# Each round appends a line to three files in turn, so at any moment no later one has more lines than an earlier one.
LEDGER = "trap exit TERM; while :; do for each in /config/first /data/second /config/third; do echo >>$$each; done; done"


class Home:
    def __init__(self, tmp_path, machines):
        self.root, self.machines = tmp_path, machines
        self.state, self.media = tmp_path / "appdata/notes", tmp_path / "media"
        write(self.state, {"settings": b"first"})
        write(self.media, {"film": b"film"})
        write(tmp_path / "project", {"Formfile": FORMFILE})
        machines.found("home", "attic")
        self.formation = Commands(machines.cluster)
        self.formation("image", "build", str(tmp_path / "project"))

    def up(self, *volumes, options=("--yes",), **settings):
        service = {"image": "idle", "volumes": list(volumes), **settings}
        compose = {"name": "notes", "services": {"web": service}, "volumes": {"data": {}}}
        write(self.root / "project", {"compose.yaml": json.dumps(compose).encode()})
        return output(self.formation("up", "-f", str(self.root / "project/compose.yaml"), *options))

    def add_target(self):
        self.formation("backup", "target", "add", "usb", str(self.root / "usb"))

    def inside(self, script, vm="notes-web", **options):
        return self.formation("vm", "exec", vm, "--", "sh", "-c", script, **options).stdout.strip()

    def saved(self, source):
        return self.formation("backup", "cp", source, "-", "--from", "usb").stdout

    def kept(self, folder):
        return {path.read_bytes() for path in (folder / REPLACED).rglob("*") if path.is_file()}


@pytest.fixture
def home(tmp_path):
    with closing(Machines(node_settings=SETTINGS)) as machines:
        yield Home(tmp_path, machines)


def test_state_is_saved_with_the_volumes_and_goes_back_with_them(home):
    formation, state = home.formation, home.state
    plan = home.up(f"{state}:/config", f"{home.media}:/media", "data:/data", entrypoint=["sh", "-c", LEDGER])
    assert f"{state} is state" in plan
    assert f"{home.media} is a library" in plan
    home.add_target()
    for _ in range(2):
        assert "Warning" not in output(formation("app", "backup", "notes"))
        sources = (f"notes:{state}/first", "notes-web:/data/second", "notes-web:/config/third")
        first, second, third = (len(home.saved(source)) for source in sources)
        assert first >= second >= third >= max(1, first - 1)
    places = {each["place"]: each for each in formation.json("app", "show", "notes")["data"]}
    assert [places[str(each)]["kind"] for each in (state, home.media)] == ["state folder", "library"]
    assert places[str(state)]["protection"].startswith("backups of one moment, drills; undone with an update; no copy until")
    assert places[str(state)] in home.machines.cluster.nodes[0].client.fetch(GET_OVERVIEW)["apps"][0]["data"]

    write(state, {"settings": b"edited on the host", "new": b"added"})
    write(home.media, {"film": b"cut"})
    assert f"rm -r {state / REPLACED}" in output(formation("app", "restore", "notes", "--yes"))
    assert f"rm -r {state / REPLACED}" in output(formation("app", "show", "notes"))
    assert home.inside("cat /config/settings /media/film; ls /config/new; true") == "firstcut"
    assert {b"edited on the host", b"added"} <= home.kept(state)


@pytest.mark.deep("backups")
def test_a_clone_starts_from_the_backup_and_changes_no_folder(home):
    formation, state = home.formation, home.state
    write(state, {"inner/db": b"old", "photos/one": b"one"})
    with closing(sqlite3.connect(home.media / "catalogue")) as database:
        database.execute("create table books(title)")
    good = (home.media / "catalogue").read_bytes()
    volumes = (f"{state}:/config", f"{state}/inner:/db", f"{state}/photos:/photos", f"{home.media}:/media")
    home.up(*volumes, entrypoint=["sh", "-c", "trap exit TERM; exec 5<>/media/catalogue; sleep 9999999 & wait"])
    home.add_target()
    formation("app", "backup", "notes")
    write(state, {"settings": b"second", "inner/db": b"new", "photos/two": b"two"})
    write(home.media, {"catalogue": b"damaged", "film": b"cut"})
    look = "cat /config/settings /db/db /config/inner/db /photos/two /config/photos/two /media/film; head -c 6 /media/catalogue"
    formation("app", "clone", "notes", "past", "--from", "usb")
    assert home.inside(look, "past-web") == "firstoldoldtwotwocutSQLite"
    formation("down", "-p", "past", "--yes")
    formation("app", "clone", "notes", "past", "--from", "usb", "--unsealed", "--yes")
    home.inside("echo clone >/config/settings", "past-web")
    formation("down", "-p", "past", "--yes")
    assert (state / "settings").read_bytes() == b"second"
    assert formation.json("app", "drill", "notes")[0]["lacks_folders"] is False

    formation("app", "restore", "notes", "--yes")
    assert home.inside(look) == "firstoldoldtwotwocutSQLite"
    assert (home.media / "catalogue").read_bytes() == good
    assert home.kept(home.media) == {b"damaged"}


@pytest.mark.deep("backups")
def test_a_host_file_is_state_alone_and_inside_a_folder(home):
    formation, log = home.formation, home.root / "single/access.log"
    files = {"/database.db": home.root / "single/app.db", "/settings": home.state / "settings", "/index": home.media / "index"}
    write(home.root, {"single/access.log": b"", "single/app.db": b"1", "appdata/notes/settings": b"2", "media/index": b"3"})
    mounts = {**files, "/log": log, "/config": home.state, "/media": home.media}
    settings = {"x-formation": {"mounts": dict.fromkeys(files, "host")}}
    plan = home.up(*(f"{source}:{target}" for target, source in mounts.items()), **settings)
    assert f"{files['/database.db']} is state" in plan
    assert f"{log} has no backups, undo or copies because it is a log" in plan
    kinds = {each["place"]: each["kind"] for each in formation.json("app", "show", "notes")["data"]}
    assert [kinds[str(each)] for each in (*files.values(), log)] == [*["state file"] * 3, "host file"]
    home.add_target()
    assert "Warning" not in output(formation("app", "backup", "notes"))
    saved_at = formation.json("app", "restore", "notes", "--list")[-1]["at"]
    assert "".join(home.saved(f"notes:{each}") for each in files.values()) == "123"
    assert "".join(home.saved(f"notes-web:{each}") for each in files) == "123"

    look, inodes = f"cat {' '.join(files)}", [each.stat().st_ino for each in files.values()]
    home.inside(f"for each in {' '.join(files)} /log; do echo -n newer >$each; done")
    formation("app", "clone", "notes", "past", "--from", "usb")
    assert home.inside(look, "past-web") == "123"
    formation("down", "-p", "past", "--yes")
    formation("app", "restore", "notes", "--yes", "--at", saved_at)
    assert home.inside(f"{look} /log") == "123newer"
    assert [each.stat().st_ino for each in files.values()] == inodes
    assert sorted(os.listdir(log.parent)) == ["access.log", "app.db"]
    kept = [Path(each["path"]).parent for each in formation.json("app", "show", "notes")["replaced"]]
    assert [home.kept(each) for each in kept] == [{b"newer"}] * 3

    files["/database.db"].unlink()
    assert "app.db would be created" in output(formation("app", "restore", "notes", "--yes", "--at", saved_at))
    home.inside("echo -n 0 >>/database.db")
    assert files["/database.db"].read_bytes() == b"10"


@pytest.mark.deep("backups")
def test_a_copy_of_a_library_has_its_database_from_the_moment_of_the_volumes(home):
    """The service keeps writing, so restic reads a later version of the database than the mirror has."""
    write(home.media, {"books/catalogue": b"SQLite format 3\0"})
    script = "trap exit TERM; exec 5<>/media/books/catalogue; while :; do echo >>/media/books/catalogue; done"
    home.up(f"{home.media}:/media", entrypoint=["sh", "-c", script])
    home.add_target()
    home.formation("app", "backup", "notes")
    home.formation("backup", "cp", "notes-web:/media", str(copy := home.root / "copy"), "--from", "usb")
    assert sorted(str(each.relative_to(copy)) for each in copy.rglob("*")) == ["books", "books/catalogue", "film"]
    assert (copy / "books/catalogue").stat().st_size == len(home.saved("notes-web:/media/books/catalogue"))


@pytest.mark.deep("backups")
def test_a_restore_waits_for_a_disk_in_the_folder_until_the_guest_sees_it(home):
    formation, disk = home.formation, home.state / "disk"
    with mounted(disk):
        write(disk, {"db": b"good"})
        home.up(f"{home.state}:/config")
        home.add_target()
        formation("app", "backup", "notes")
    formation("down", "-p", "notes", "--yes")
    result = output(formation("app", "restore", "notes", "--yes", "--timeout", "60s", status=None))
    assert f"{disk} was a disk of its own" in result
    assert "a disk inside one of them is not mounted" in result
    assert not os.listdir(disk)
    with mounted(disk):
        time.sleep(RETRY_PAUSE_S + 10)
        assert not os.listdir(disk)
        formation("vm", "restart", "notes--vm")
        wait_for(lambda: home.inside("cat /config/disk/db", status=None) == "good", what="the restored file", timeout_s=120)


@pytest.mark.deep("backups")
@pytest.mark.xfail(strict=True, reason="only an app VM has a mirror")
def test_a_service_with_a_vm_of_its_own_has_state(home):
    home.up(f"{home.state}:/config", **{"x-formation": {"memory": "256MiB"}})
    assert home.formation.json("app", "show", "notes")["data"][0]["kind"] == "state folder"


@pytest.mark.deep("backups")
@pytest.mark.xfail(
    strict=True, reason="the journal of a file that is mounted alone is in the container's root, which is no data"
)
def test_a_database_file_is_restored_with_its_journal(home):
    write(home.root, {"single/app.db": b"rows"})
    home.up(f"{home.root}/single/app.db:/app.db", **{"x-formation": {"mounts": {"/app.db": "host"}}})
    home.inside("echo -n commits >/app.db-wal")
    home.add_target()
    home.formation("app", "backup", "notes")
    home.formation("app", "restore", "notes", "--yes")
    assert home.inside("cat /app.db*") == "rowscommits"


@pytest.mark.deep("backups")
def test_the_folder_stays_the_live_data_unless_its_owner_restores_it(home):
    formation, state = home.formation, home.state
    home.up(f"{state}:/config")
    home.add_target()
    formation("app", "backup", "notes")
    saved_at = formation.json("app", "restore", "notes", "--list")[-1]["at"]
    formation("down", "-p", "notes", "--yes")
    write(state, {"settings": b"edited while it was down"})
    formation("app", "backup", "notes")
    assert home.saved(f"notes:{state}/settings") == "edited while it was down"
    home.up(f"{state}:/config")
    assert home.inside("cat /config/settings") == "edited while it was down"

    write(state, {"settings": b"third"})
    formation("app", "restore", "notes", "--yes", "--folders", "keep", "--at", saved_at)
    assert home.inside("cat /config/settings") == "third"
    formation("app", "restore", "notes", "--yes", "--volume", "host-folders", "--at", saved_at)
    assert home.inside("cat /config/settings") == "first"

    shutil.rmtree(state)
    formation("app", "restore", "notes", "--yes", "--at", saved_at)
    assert home.inside("cat /config/settings") == "first"


@pytest.mark.deep("backups")
def test_a_deployed_app_gets_a_mirror_after_one_question_and_keeps_running(home):
    formation, mount = home.formation, f"{home.state}:/config"
    formation("folder", "backup", str(home.state), "--off")
    home.up(mount)
    formation("folder", "backup", str(home.state))
    home.inside("touch /dev/shm/alive")
    assert "nothing has changed" in home.up(mount, options=())
    assert "formation up offers" in formation.json("app", "show", "notes")["data"][0]["protection"]
    assert f"this protects {home.state} like a volume" in home.up(mount)
    assert "this protects" not in home.up(mount)
    assert formation.json("app", "show", "notes")["data"][0]["kind"] == "state folder"
    home.inside("test -e /dev/shm/alive")
    home.add_target()
    formation("app", "backup", "notes")
    assert home.saved(f"notes:{home.state}/settings") == "first"
    assert not (home.root / "usb/folders").exists()


@pytest.mark.deep("backups")
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_a_pause_ends_by_itself_if_the_node_dies_or_hangs(home, fault):
    formation, ledger = home.formation, home.state / "first"
    home.up(f"{home.state}:/config", "data:/data", entrypoint=["sh", "-c", LEDGER])
    # Its files are read again in each pause, which makes that long enough to hit.
    allocate(home.state / "large", 2 << 30)
    node = home.machines.cluster.nodes[0]
    home.inside("(while :; do touch /config/large; sleep 0.2; done) >/dev/null 2>&1 </dev/null &")
    with formation.start("app", "backup", "notes") as backup:
        while backup.poll() is None and is_growing(ledger):
            pass
        assert backup.poll() is None, "the app was never paused"
        node.process.send_signal(fault)
        deadline_s = time.monotonic() + 40
        while not is_growing(ledger):
            assert time.monotonic() < deadline_s
        node.process.send_signal(signal.SIGCONT)
        backup.kill()


def is_growing(path):
    size_bytes = path.stat().st_size
    time.sleep(0.5)
    return path.stat().st_size > size_bytes


@pytest.mark.deep("backups")
def test_a_second_machine_runs_the_app_from_its_copy(home):
    formation, machines = home.formation, home.machines
    machines.wait_joined(cellar := machines.join("cellar", is_voter=False, is_same_owner=True), is_voter=False)
    write(home.state.parent, {"acme.json": b"{}"})
    volumes = (f"{home.state}:/config", f"{home.media}:/media", f"{home.state.parent}/acme.json:/acme.json")
    home.up(*volumes, **{"x-formation": {"copy_every": "10s", "vm": "shared", "mounts": {"/acme.json": "host"}}})
    home.inside("echo -n second >/config/settings; chown 33 /config/settings")
    written_ms = time.time() * 1000
    wait_for(lambda: formation.json("vm", "show", "notes--vm")["copies"]["taken_ms"] > written_ms, what="a copy", timeout_s=240)
    guests = hypervisors_of(formation.json("vm", "show", "notes--vm")["vm_id"])
    machines.cluster.kill(machines.cluster.nodes[0])
    for pid in guests:
        os.kill(pid, signal.SIGKILL)
    shutil.rmtree(home.state.parent)
    shutil.rmtree(home.media)
    formation("cluster", "recover", "--yes", node=cellar)
    refusal = output(formation("vm", "recover", "--all", "--yes", node=cellar, status=1))
    assert f"without its host folder {home.media}" in refusal
    home.media.mkdir()
    formation("folder", "offer", str(home.media), "--write", node=cellar)
    assert f"{home.state} would be created" in output(formation("vm", "recover", "--all", "--yes", node=cellar))
    assert home.inside("cat /config/settings; stat -c %u /config/settings", node=cellar) == "second33"
    assert (home.state / "settings").read_bytes() == b"second"
    assert home.inside("cat /acme.json", node=cellar) == "{}"


@pytest.mark.deep("backups")
def test_a_pause_fails_no_health_check(home):
    check = {"test": ["CMD", "true"], "interval": "1s", "timeout": "2s", "retries": 1}
    home.up(f"{home.state}:/config", healthcheck=check, restart="always")
    home.inside("touch /dev/shm/alive")
    allocate(home.state / "large", 2 << 30)
    with touching(home.state / "large"):
        home.formation("app", "backup", "notes")
    time.sleep(3)
    assert "unhealthy" not in (home.machines.cluster.nodes[0].folder / "node.log").read_text()
    home.inside("test -e /dev/shm/alive")


def allocate(path, size_bytes):
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)


@contextmanager
def touching(path):
    """Have each pass read a file again, which makes the pause long."""
    with subprocess.Popen(["sh", "-c", 'while touch "$0"; do sleep 0.2; done', path]) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.deep("backups")
def test_a_service_finds_its_directory_as_it_was_and_without_the_kept_files(home):
    """PostgreSQL checks its directory's mode, and initializes only an empty one. MariaDB takes directories for databases."""
    home.up(f"{home.state}:/config")
    home.inside(
        "cd /config; mkdir sealed group; echo old >sealed/file; mkfifo pipe; chown -R 70:70 .;"
        "chmod 555 sealed; chmod 2775 group; chmod 700 ."
    )
    look = "cd /config; find . | sort | xargs stat -c '%n %F %a %u:%g'; cat sealed/file"
    before = home.inside(look)
    home.formation("app", "backup", "notes")
    home.inside("cd /config; echo new >sealed/file; rm -r pipe group; chown -R 0:0 .; chmod 777 .")
    home.formation("app", "restore", "notes", "--yes")
    assert home.kept(home.state) == {b"new\n"}
    assert home.inside(look) == before
    assert home.inside("cd /config; ls -A | xargs rm -r; ls -A") == ""
    assert home.kept(home.state) == {b"new\n"}
