"""A real PostgreSQL starts on a new machine before its data has arrived, and survives kills and outages of the backup disk.

`FORMATION_TEST_DATABASE_GIB=20` sets its size. An emulated guest would take hours to write and check that much, so the image's
PostgreSQL does both on the host, in the volume of the stopped app.
"""

import os
import random
import shlex
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from formation.backup.incomplete_disk import IncompleteDisk, trailer_of
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.cli.demo.machines import Machines
from formation.core.units import GIB, MIB
from formation.vmm.hypervisor.interface import DATA_LATE_REASON
from tests.e2e.app_images import PATH, hub_mirror, stand_in_layers
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_compose import NEEDS_REGISTRY

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(5400),
    NEEDS_REGISTRY,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts a file system"),
]

SIZE_GIB = int(os.environ.get("FORMATION_TEST_DATABASE_GIB", "2"))
# A row fills a page.
ROW_COUNT = SIZE_GIB * GIB // 8192
SAMPLE_COUNT = 200
BULK_TIMEOUT_S, PATIENCE_S = 1800, 240
KILLS = ("node", "guest", "both", "node", "both", "node", "guest", "node", "both", "node")
COMPOSE = """
name: ledger
x-formation: {copies: 0}
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: secret, POSTGRES_INITDB_ARGS: --data-checksums}
    volumes: ["data:/var/lib/postgresql/data"]
volumes:
  data:
"""
FILL = f"""
create extension amcheck;
create table accounts (id int primary key, balance int, text text) with (autovacuum_enabled = off);
create table payments (id serial primary key, account int);
alter table accounts alter text set storage plain;
insert into accounts select n, 0, repeat(md5(n::text), 200) from generate_series(1, {ROW_COUNT}) n;
"""
PAY = f"""
with paid as (update accounts set balance = balance + 1 where id = (select 1 + floor(random() * {ROW_COUNT})::int) returning id)
insert into payments (account) select id from paid returning id;
"""
IS_INTACT = "starts_with(text, md5(id::text))"
# A page of zeros is valid, so the rows are counted too.
TOTALS = f"select count(*), sum(balance) = (select count(*) from payments) from accounts where {IS_INTACT}"


def psql(statement):
    return f"psql -U postgres -v ON_ERROR_STOP=1 -qAtc {shlex.quote(statement)}"


class Machine:
    def __init__(self, machines, name):
        self.node = machines.found("home", name)
        self.cluster, self.commands = machines.cluster, Commands(machines.cluster)

    def __call__(self, *arguments, **options):
        return self.commands(*arguments, timeout_s=BULK_TIMEOUT_S, **options).stdout.strip()

    def in_db(self, script, **options):
        return self("vm", "exec", "ledger-db", "--", "sh", "-ec", script, **options)

    def await_db(self):
        wait_for(
            lambda: "accepting" in self.in_db("pg_isready -h 127.0.0.1", status=None), what="PostgreSQL", timeout_s=PATIENCE_S
        )

    def volume(self, folder="**"):
        return next(self.node.folder.glob(f"vms/{folder}/volume-ledger-data.raw"), None)

    def on_host(self, root, script):
        """Take the app down, and run a script beside a server that has its volume."""
        self("down", "-p", "ledger")
        wait_for(lambda: self.volume("retained/*"), what="the release of the volume")
        options = "-c listen_addresses= -c wal_level=minimal -c max_wal_senders=0 -c jit=off"
        inside = f"pg_ctl -s -t 900 -l /tmp/log -o '{options}' start; {script}; pg_ctl -s -t 900 stop"
        outside = (
            'mount -o loop "$1" "$2$PGDATA"; mount --rbind /dev "$2/dev"; chroot --userspec=postgres:postgres "$2" sh -ec "$3"'
        )
        command = ("unshare", "-mpif", "sh", "-ec", outside, "sh", self.volume(), root, inside)
        env = {"PATH": f"/usr/lib/postgresql/15/bin:{PATH}", "PGDATA": "/var/lib/postgresql/data", "LANG": "C.UTF-8"}
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=BULK_TIMEOUT_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr + (root / "tmp/log").read_text()
        return done.stdout.split()

    def pace_transfers(self):
        self.hold_back(1)
        self.cluster.stop()
        self.node.launcher = (sys.executable, str(Path(__file__).with_name("paced_node.py")), str(self.cluster.folder / "pace"))
        self.cluster.start(self.node)
        self.cluster.wait_until_meshed()

    def hold_back(self, share):
        (temporary := self.cluster.folder / "pace.tmp").write_text(str(int(share * SIZE_GIB * GIB / BLOCK_SIZE_BYTES)))
        temporary.replace(self.cluster.folder / "pace")

    def missing_mib(self):
        with closing(IncompleteDisk(self.volume(), trailer_of(self.volume()))) as disk:
            return disk.missing_count * BLOCK_SIZE_BYTES // MIB

    def kill(self, what):
        assert trailer_of(self.volume()), "the transfer has ended"
        if what != "guest":
            self.cluster.kill(self.node)
        if what != "node":
            (pid,) = hypervisors_of(self.volume().parent.name)
            os.kill(pid, signal.SIGKILL)
        if what != "guest":
            self.cluster.start(self.node)

    def copies(self):
        return self.commands.json("vm", "show", "ledger-db")["copies"]


def note(*words):
    print(time.strftime("%X"), *words, flush=True)


def make_backup(folder, root):
    """Return the account's key."""
    (folder / "compose.yaml").write_text(COMPOSE)
    with hub_mirror(folder / "registry", "postgres:15") as registry:
        mirrors = f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'
        with closing(Machines(node_settings=(mirrors,))) as machines:
            old = Machine(machines, "attic")
            old("up", "-f", str(folder / "compose.yaml"))
            old.await_db()
            old("backup", "target", "add", "usb", str(folder / "usb"), "--drill-every", "none")
            note("filling the database")
            old.on_host(root, psql(FILL))
            old("up", "-f", str(folder / "compose.yaml"))
            note("backing up")
            old("app", "backup", "ledger")
            return (old.node.folder / "account.key").read_bytes()


def pay_through_kills(new):
    """Return the payments that the database has confirmed. Each kill comes while blocks are arriving at full speed."""
    confirmed = []
    for number, what in enumerate(KILLS):
        # The payments end by themselves if the guest survives.
        script = f"yes {shlex.quote(PAY)} | timeout 30 psql -U postgres -v ON_ERROR_STOP=1 -qAt"
        with new.commands.start("vm", "exec", "ledger-db", "--", "sh", "-c", script) as payer:
            confirmed += [int(payer.stdout.readline()) for _ in range(3)]
            new.hold_back(1 - 0.07 * (number + 1))
            time.sleep(random.uniform(0.1, 0.1 + SIZE_GIB / 10))
            new.kill(what)
            confirmed += map(int, payer.stdout.read().split("\n")[:-1])
        note(f"killed {what}: {new.missing_mib()} MiB missing, {len(confirmed)} payments")
        new.await_db()
    return confirmed


def read_through_outage(new, usb):
    usb.rename(away := usb.with_name("away"))
    new.hold_back(0)
    ids = ", ".join(map(str, random.sample(range(1, ROW_COUNT), SAMPLE_COUNT)))
    with ThreadPoolExecutor() as pool:
        counted = pool.submit(new.in_db, psql(f"select count(*) from accounts where id in ({ids}) and {IS_INTACT}"))
        try:
            wait_for(lambda: DATA_LATE_REASON in new("vm", "show", "ledger-db", "-o", "json"), what="the guest waits")
            time.sleep(30)
            note(new("ps"), new.commands("status", status=None).stderr)
            assert (counted.done(), new.copies()["activity"]) == (False, "restoring")
        finally:
            away.rename(usb)
        assert counted.result() == str(SAMPLE_COUNT)


def restore(new, folder, key):
    """Start the database from the backup, and kill the command that follows the transfer."""
    (folder / "old.key").write_bytes(key)
    (folder / "old.key").chmod(0o600)
    note("restoring")
    arguments = ("app", "restore", "ledger", "--from", str(folder / "usb"), "--key", str(folder / "old.key"), "--yes")
    with new.commands.start(*arguments) as command:
        try:
            new.await_db()
            assert command.poll() is None
        finally:
            command.kill()
            note(*command.communicate())


def test_a_database_that_starts_early_is_intact_after_ten_kills_and_an_outage(tmp_path):
    (root := tmp_path / "root").mkdir()
    for layer in stand_in_layers("postgres:15"):
        subprocess.run(("tar", "-x", "--numeric-owner", "-C", root), input=layer, check=True)
    key = make_backup(tmp_path, root)
    with closing(Machines()) as machines:
        new = Machine(machines, "cellar")
        new.pace_transfers()
        restore(new, tmp_path, key)
        confirmed = pay_through_kills(new)
        read_through_outage(new, tmp_path / "usb")
        wait_for(lambda: not new.copies()["activity"], what="the end of the transfer", timeout_s=BULK_TIMEOUT_S)
        assert trailer_of(new.volume()) is None
        confirmed.append(int(new.in_db(psql(PAY))))
        note("checking")
        check = f"pg_amcheck -U postgres postgres; {psql(TOTALS)}; {psql('select id from payments')}"
        totals, *payments = new.on_host(root, check)
        assert totals == f"{ROW_COUNT}|t"
        assert len(set(confirmed)) == len(confirmed)
        assert set(confirmed) <= set(map(int, payments))
        subprocess.run(("e2fsck", "-fn", new.volume()), check=True)
