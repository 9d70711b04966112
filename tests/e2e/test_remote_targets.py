"""An app with a large volume and a library is drilled and restored from real S3 and SFTP servers."""

import os
import shutil
import time
from contextlib import closing, contextmanager

import pytest

from formation.cli.demo.machines import Machines
from formation.core.units import MIB
from tests.e2e.conftest import Commands
from tests.e2e.test_clones import FORMFILE
from tests.e2e.test_early_restore import COMPOSE, RESTORE, Notes
from tests.e2e.test_folder_backups import SETTINGS
from tests.target_servers import KEY_ID, SECRET, Relay, minio_server, openssh_server
from tests.unit.node.features.backups.folders.home import contents, write

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(os.geteuid() != 0 or not all(map(shutil.which, ("restic", "rclone"))), reason="needs root and programs"),
]
# For each connection. The volume then takes minutes, and the guest's start a few seconds more than usual.
SLOW_BYTES_PER_S = MIB // 2


@contextmanager
def s3(folder):
    """Yield a relay to the server, and the arguments that name the target."""
    (folder / "credentials").write_text(f"AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")
    with minio_server(folder) as (port, mc), closing(Relay(port)) as relay:
        mc("mb s3/home")
        yield relay, (f"s3:http://127.0.0.1:{relay.server_address[1]}/home/backups", f"--credentials={folder}/credentials")


@contextmanager
def sftp(folder):
    with openssh_server(folder) as (port, _), closing(Relay(port)) as relay:
        yield relay, (f"sftp://root@127.0.0.1:{relay.server_address[1]}{folder}/backups", f"--credentials={folder}/user")


def break_connection(_):
    raise ConnectionResetError


@pytest.mark.parametrize("server", [s3, sftp])
def test_a_drill_passes_and_the_app_runs_before_its_data_has_arrived(tmp_path, tmp_path_factory, server):
    photos, files = tmp_path / "photos", {"video": os.urandom(20 * MIB), "2024/a.jpg": b"a"}
    compose = COMPOSE.replace("[data:/data]", f"[data:/data, {photos}:/photos]")
    write(photos, files)
    write(tmp_path / "notes", {"Formfile": FORMFILE.encode(), "compose.yaml": compose.encode()})
    with server(tmp_path_factory.mktemp("server")) as (relay, target), closing(Machines(node_settings=SETTINGS)) as machines:
        log = machines.found("home", "attic").folder / "node.log"
        notes = Notes(Commands(machines.cluster), None)
        notes("image", "build", str(tmp_path / "notes"))
        notes("up", "-f", str(tmp_path / "notes/compose.yaml"), "--yes")
        notes.fill()
        notes("backup", "target", "add", "far", *target)
        notes("app", "backup", "notes")

        assert "passed" in notes("app", "drill")
        assert log.read_text().count("restore.began") == 1

        shutil.rmtree(photos / "2024")
        notes.run("echo later >/data/note; sync")
        relay.hold = lambda data: time.sleep(len(data) / SLOW_BYTES_PER_S)
        with notes.restoring() as expect:
            expect("what it writes has no copy")
            assert notes.run("cat /data/note /photos/2024/a.jpg; echo new >/data/note; sync") == "saved\na"
            relay.hold = break_connection
            expect("target cannot be read")
        relay.hold = lambda _: None
        assert "all data has arrived" in notes(*RESTORE)

        relay.hold = break_connection
        assert notes.run("cd /data; md5sum -cs sum; cat note") == "new"
        assert contents(photos) == files
