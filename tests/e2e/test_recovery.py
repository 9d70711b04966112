"""Two of three voters are lost for good. PostgreSQL on the third keeps its rows, and the cluster grows again."""

from __future__ import annotations

import shutil
from contextlib import closing
from urllib.request import urlopen

import pytest

from formation.cli.demo.local_network import LocalNode
from formation.cli.demo.machines import Machines
from tests.e2e.app_images import PASSWORD, build_app, sql
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1800)]

PATIENCE_S = 300
TRUST = ("--trust-inviter",)


def rows_of(formation: Commands) -> list[str]:
    ready = ("vm", "exec", "db", "--", "pg_isready", "-q", "-h", "127.0.0.1")
    wait_for(lambda: formation(*ready, status=None).returncode == 0, what="PostgreSQL accepts queries", timeout_s=PATIENCE_S)
    return sql(formation, "db", "CREATE TABLE IF NOT EXISTS t (n int); SELECT n FROM t ORDER BY n").split()


def status_of(formation: Commands, node: LocalNode) -> str:
    result = formation("status", node=node, status=None)
    return result.stdout + result.stderr


def voters_of(node: LocalNode) -> set[str]:
    return {voter["name"] for voter in node.client.get("/v1/status")["state"]["voters"]}


def tunnels_of(node: LocalNode) -> set[str]:
    return {peer["name"] for peer in node.client.get("/v1/net/mesh")["peers"]}


def test_postgresql_outlives_its_cluster(tmp_path) -> None:
    with closing(Machines()) as machines:
        survivor = machines.found("home", "n1")
        lost = [machines.join(name, is_voter=True, options=TRUST) for name in ("n2", "n3")]
        cluster, formation = machines.cluster, Commands(machines.cluster)
        build_app(formation, "postgres")
        formation("image", "build", str(ROOT / "examples" / "hello"))
        for node in lost:
            machines.wait_joined(node, is_voter=True)
        wait_for(lambda: all(voters_of(node) == {"n1", "n2", "n3"} for node in cluster.nodes), what="three voters")
        (tmp_path / "password").write_text(PASSWORD)
        secret = ("--secret-env", f"POSTGRES_PASSWORD=@{tmp_path / 'password'}")
        volume = ("--volume", "data=1GiB:/var/lib/postgresql/data")
        formation("vm", "create", "postgres", "db", "--only-on", "n1", *secret, *volume, timeout_s=600)
        formation("vm", "create", "hello", "notes", "--only-on", "n2", "--volume", "notes=1GiB:/notes")
        formation("vm", "exec", "notes", "--", "sh", "-c", "echo kept > /notes/note; sync", node=lost[0])
        formation("vm", "stop", "notes")
        assert rows_of(formation) == []
        sql(formation, "db", "INSERT INTO t VALUES (1), (2)")
        formation("value", "put", "colour", "blue")
        db = formation.json("vm", "show", "db")
        guest = hypervisors_of(db["vm_id"])
        assert "quorum of its voters is reachable" in formation("cluster", "recover", "--yes", status=6).stderr

        for node in lost:
            cluster.kill(node)
        wait_for(lambda: "NO QUORUM" in status_of(formation, survivor), what="the quorum is lost")
        assert "formation recover" in status_of(formation, survivor)
        sql(formation, "db", "INSERT INTO t VALUES (3)")
        plan = formation("cluster", "recover", status=2)
        assert "n2, n3" in plan.stdout
        assert "notes on n2: waits" in plan.stdout
        assert "--yes" in plan.stderr
        # As the Debian package does after it has started the node.
        survivor.socket.chmod(0o660)
        successor_id = formation.json("cluster", "recover", "--yes")["network_id"]
        assert successor_id != cluster.manifest.network_id.hex()
        assert formation.json("cluster", "recover")["action"] == "none"
        assert survivor.socket.stat().st_mode & 0o777 == 0o660

        assert rows_of(formation) == ["1", "2", "3"]
        assert hypervisors_of(db["vm_id"]) == guest
        after = formation.json("vm", "show", "db")
        assert (after["mesh_address"], after["mesh_ipv4"]) == (db["mesh_address"], db["mesh_ipv4"])
        assert formation("value", "get", "colour").stdout.strip() == "blue"
        formation("vm", "restart", "db", timeout_s=PATIENCE_S)
        assert rows_of(formation) == ["1", "2", "3"]
        assert formation("vm", "exec", "db", "--", "cat", "/run/secrets/POSTGRES_PASSWORD").stdout == PASSWORD
        formation("vm", "create", "hello", "web")
        web = formation.json("vm", "show", "web")["status"]
        with urlopen(f"http://{web['address']}:{web['ports'][0][2]}/", timeout=60) as response:
            assert b"<html" in response.read().lower()
        formation("vm", "delete", "web", "--yes")

        old_quorum_returns(formation, survivor, lost)
        cluster.kill(lost[1])
        wait_for(lambda: "NO QUORUM" in status_of(formation, lost[0]), what="the old cluster has no quorum")
        followed = formation("cluster", "recover", "--yes", node=lost[0])
        assert f"formation voter admit {lost[0].key.node_id}" in followed.stderr
        formation("voter", "admit", lost[0].key.node_id)
        formation("vm", "start", "notes")
        assert formation("vm", "exec", "notes", "--", "cat", "/notes/note", node=lost[0]).stdout == "kept\n"
        formation("vm", "stop", "notes")

        formation("voter", "add", "n2")
        # `Machines` starts all nodes with this manifest, not with the one that `join` writes.
        shutil.copy(survivor.folder / "recovered" / "current" / "network.toml", cluster.folder / "network.toml")
        new = machines.join("n4", is_voter=True, options=TRUST)
        machines.wait_joined(new, is_voter=True)
        wait_for(lambda: voters_of(survivor) == {"n1", "n2", "n4"}, what="three voters again", timeout_s=PATIENCE_S)
        assert formation("value", "get", "colour", node=new).stdout.strip() == "blue"
        assert rows_of(formation) == ["1", "2", "3"]
        assert formation.json("disk", "list") == []


def old_quorum_returns(formation: Commands, survivor: LocalNode, lost: list[LocalNode]) -> None:
    """The old voters can write to their own cluster, and are told that it was replaced."""
    for node in lost:
        formation.network.start(node)
    formation.network.wait_until_meshed(lost)
    wait_for(lambda: "replaced by a successor on n1" in status_of(formation, lost[0]), what="the old voter is told")
    formation("value", "put", "colour", "red", node=lost[0])
    assert "--follow n1" in formation("cluster", "recover", "--yes", node=lost[0], status=6).stderr
    assert formation("value", "get", "colour").stdout.strip() == "blue"
    assert (voters_of(survivor), tunnels_of(survivor)) == ({"n1"}, set())
