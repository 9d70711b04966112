"""Restore drills of a real PostgreSQL that has neither a health check nor a published port."""

import json
import os
from contextlib import closing

import pytest

from formation.cli.demo.machines import Machines
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands
from tests.e2e.test_compose import NEEDS_REGISTRY, PATIENCE_S

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    NEEDS_REGISTRY,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

COMPOSE = """
name: ledger
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["data:/var/lib/postgresql/data"]
volumes:
  data:
"""


def test_a_drill_finds_an_intact_backup_whose_database_does_not_start(tmp_path):
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    with hub_mirror(tmp_path / "registry", "postgres:15") as registry:
        mirrors = f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'
        with closing(Machines(node_settings=(mirrors,))) as machines:
            machines.found("home", "attic")
            commands = Commands(machines.cluster)

            def formation(*arguments, **options):
                done = commands(*arguments, timeout_s=PATIENCE_S, **options)
                print("$", *arguments, f"\n{done.stderr}{done.stdout}", flush=True)
                return done

            def in_db(script):
                return formation("vm", "exec", "ledger-db", "--", "sh", "-ec", script).stdout

            formation("up", "-f", str(tmp_path / "compose.yaml"))
            in_db("until pg_isready -qh 127.0.0.1; do sleep 1; done; psql -U postgres -c 'create table t as select 42 as n'")
            assert "a drill will test" in formation("backup", "target", "add", "usb", str(tmp_path / "usb")).stdout
            formation("app", "backup", "ledger")
            assert "passed" in formation("app", "drill").stdout
            assert "ledger from usb: a restore worked" in formation("status").stdout

            # Somebody frees space. The running server does not notice, but no other one can recover without its log.
            in_db("rm /var/lib/postgresql/data/pg_wal/0*; sync")
            formation("app", "backup", "ledger")
            formation("backup", "target", "check")
            failed = formation("app", "drill", "-o", "json", status=1)
            (row,) = json.loads(failed.stdout)
            assert (row["outcome"], "works with empty volumes" in row["cause"]) == ("failed", True)
            assert "could not locate a valid checkpoint record" in failed.stderr
            assert "the restore drill of ledger from usb failed" in formation("status").stderr
            assert "failed its restore drill" in formation("backup", "target", "list", "-o", "wide").stdout
            assert [app["name"] for app in commands.json("app", "list")] == ["ledger"]
            assert len(commands.json("volume", "list")) == 1
            assert in_db("psql -U postgres -Atc 'select n from t'").strip() == "42"
