"""PostgreSQL on four real nodes keeps every committed row through ordinary outages, and keeps serving through some.

`FORMATION_LONG_OUTAGES=1` makes the outages longer than a lease, and tries every position of the VM's node in the order of
return. `unit/node/features/vms/test_durability.py` covers the long outage in virtual time.
"""

import os
import signal
import socket
import subprocess
import tarfile
import time
from itertools import count

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import read_draft
from formation.core.spec import PLACEMENT_TTL_MS
from tests.e2e.app_images import POSTGRES_FLAGS, build_app, sql
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(3000)]

IS_LONG = bool(os.environ.get("FORMATION_LONG_OUTAGES"))
OUTAGE_S = PLACEMENT_TTL_MS / 1000 + 20 if IS_LONG else 5
# In `test_compose.py`, the database's node is not the first to return.
RETURN_POSITIONS = (0, 1, 2, 3) if IS_LONG else (0,)
PATIENCE_S = 300
# The request for an encrypted connection. Only a live server responds to it.
SSL_REQUEST = bytes.fromhex("0000000804d2162f")


class Database:
    """The VM `db`, and the rows that it has acknowledged."""

    def __init__(self, formation):
        self.formation, self.network = formation, formation.network
        self._numbers, self._committed = count(1), []
        self.look()

    def look(self):
        vm = self.formation.json("vm", "show", "db")
        self.vm_id = vm["vm_id"]
        self.port = vm["status"]["ports"][0][2]
        self.home = next(node for node in self.network.nodes if node.name == vm["node"])
        self.others = [node for node in self.network.nodes if node is not self.home]

    def check_and_commit(self):
        """Check that all rows exist and commit one more, through the VM's own node, which needs no quorum."""
        ready = ("vm", "exec", "db", "--", "pg_isready", "-q", "-h", "127.0.0.1")

        def is_ready():
            return self.formation(*ready, node=self.home, status=None).returncode == 0

        wait_for(is_ready, what="PostgreSQL accepts queries", timeout_s=PATIENCE_S)
        number = next(self._numbers)
        statement = f"CREATE TABLE IF NOT EXISTS t (n int); INSERT INTO t VALUES ({number}); SELECT n FROM t ORDER BY n"
        self._committed.append(str(number))
        assert sql(self.formation, "db", statement, node=self.home).split() == self._committed

    def keeps_serving(self, duration_s):
        (pid,), end_s = hypervisors_of(self.vm_id), time.monotonic() + duration_s
        while time.monotonic() < end_s:
            with socket.create_connection(("127.0.0.1", self.port), timeout=60) as connection:
                connection.sendall(SSL_REQUEST)
                assert connection.recv(1) == b"N"
            time.sleep(2)
        assert hypervisors_of(self.vm_id) == {pid}

    def start(self, *nodes):
        for node in nodes:
            self.network.start(node)
            wait_for(lambda node=node: self.formation("status", node=node, status=None).stdout, what=f"{node.name} responds")

    def cut_power(self):
        for node in self.network.nodes:
            self.network.kill(node)
        for pid in hypervisors_of(self.vm_id):
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not hypervisors_of(self.vm_id), what="the guest is gone")


def test_postgresql_keeps_every_committed_row(tmp_path):
    with local_network(read_draft(ROOT / "peers" / "demo.toml")) as network:
        formation = Commands(network)
        build_app(formation, "postgres")
        formation("vm", "create", "postgres", "db", *POSTGRES_FLAGS, timeout_s=600)
        db = Database(formation)
        db.check_and_commit()

        formation("vm", "restart", "db")
        db.check_and_commit()

        build_app(formation, "postgres", lines=["ENV VERSION=2"])
        formation("vm", "update", "db", "--image", "postgres", timeout_s=PATIENCE_S)
        db.check_and_commit()

        drained = db.home
        formation("drain", node=drained, timeout_s=600)
        formation("vm", "wait", "db")
        db.look()
        assert db.home is not drained
        db.check_and_commit()
        formation("uncordon", node=drained)

        # First the VM's node process is down. Then it returns, but the quorum is lost.
        network.kill(db.home)
        db.keeps_serving(OUTAGE_S)
        for node in db.others[:2]:
            network.kill(node)
        db.start(db.home)
        db.keeps_serving(OUTAGE_S)
        db.check_and_commit()
        db.start(*db.others[:2])

        for position in RETURN_POSITIONS:
            db.cut_power()
            db.start(*db.others[:position], db.home)
            db.check_and_commit()
            db.start(*db.others[position:])
            network.wait_until_meshed()
        formation("vm", "wait", "db")
        assert formation.json("vm", "show", "db")["node"] == db.home.name
        assert formation.json("disk", "list") == []

        assert "is running" in formation("disk", "export", "db", str(tmp_path / "db.tar"), status=6).stderr
        export_and_recover(formation, db, tmp_path)


def export_and_recover(formation, db, tmp_path):
    """Restart the VM with empty disks, export the retained disks through another node, and recover from them."""
    formation("vm", "update", "db", "--no-revert", "--entrypoint", "sleep", "--stop-timeout", "0", "--", "infinity")
    assert "--yes" in formation("vm", "recover", "db", "--to", db.others[0].name, status=2).stderr
    formation("vm", "recover", "db", "--to", db.others[0].name, "--empty", "--yes", timeout_s=PATIENCE_S)
    assert "started with empty disks" in formation("ps", "--no-trunc").stdout
    wait_for(lambda: formation.json("disk", "list"), what="the disks are retained")
    (disks,) = formation.json("disk", "list")
    formation("disk", "export", disks["id"], str(tmp_path / "db.tar"), node=db.others[1])
    with tarfile.open(tmp_path / "db.tar") as archive:
        assert archive.getnames() == ["disk.raw", "volume-data.raw"]
    # An export replays the journal, so only the original shows how the guest ended.
    original = db.home.folder / "vms/retained" / disks["id"] / "volume-data.raw"
    listing = subprocess.run(("/sbin/dumpe2fs", "-h", original), capture_output=True, text=True, check=True)
    assert "needs_recovery" not in listing.stdout, "the guest did not shut down cleanly"

    formation("vm", "recover", "db", "--disk", disks["id"], "--yes", timeout_s=PATIENCE_S)
    formation("vm", "update", "db", "--no-revert", "--reset-command", "--stop-timeout", "10")
    db.check_and_commit()
    (empty,) = formation.json("disk", "list")
    assert "--yes" in formation("disk", "remove", empty["id"], status=2).stderr
    formation("disk", "remove", empty["id"], "--yes")
    assert formation.json("disk", "list") == []
