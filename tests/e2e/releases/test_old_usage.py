"""Usage of a release that a later one could break without removing any name, with today's command line and node."""

import csv
import json
import shutil
import tarfile

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import read_draft
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.releases.test_releases import DRAFT

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("releases"), pytest.mark.timeout(600)]

HELLO = ROOT / "examples" / "hello"


@pytest.fixture(scope="module")
def formation(tmp_path_factory):
    draft = tmp_path_factory.mktemp("draft") / "draft.toml"
    draft.write_text(DRAFT)
    with local_network(read_draft(draft)) as network:
        commands = Commands(network)
        commands("image", "build", str(HELLO))
        yield commands


def retained(formation, name):
    return [disks for disks in formation.json("disk", "list") if disks["name"] == name]


def test_a_script_deletes_a_stopped_vm_and_its_disks_are_retained(formation, tmp_path):
    formation("create", "hello", "db", "--volume", "data=1GiB:/data")
    formation("vm", "exec", "db", "--", "sh", "-c", "echo precious >/data/rows")
    formation("vm", "delete", "db", status=6)
    formation("vm", "stop", "db")
    formation("vm", "delete", "db")
    formation("vm", "show", "db", status=5)
    (disks,) = retained(formation, "db")
    formation("disk", "export", disks["id"], str(tmp_path / "db.tar"))
    with tarfile.open(tmp_path / "db.tar") as archive:
        volume = archive.extractfile("volume-data.raw")
        assert any(b"precious" in block for block in iter(lambda: volume.read(1 << 20), b""))


def test_a_script_scales_in_a_service_with_volumes_and_their_disks_are_retained(formation):
    formation("create", "hello", "pool", "--replicas", "2", "--volume", "data=1GiB:/data")
    formation("vm", "scale", "pool", "--replicas", "1")
    wait_for(lambda: retained(formation, "pool-2"), what="the replica's disks are retained")


def test_the_phase_column_of_csv_and_piped_tables_has_the_phase(formation):
    formation("create", "hello", "sick", "--health", "tcp:81", "--health-start-period", "10m", "--no-wait", status=8)
    wait_for(lambda: formation.json("vm", "show", "sick")["reason"], what="the VM waits for its health check", timeout_s=180)
    phase = formation.json("vm", "show", "sick")["phase"]
    rows = csv.DictReader(formation("ps", "-o", "csv").stdout.splitlines())
    assert {row["NAME"]: row["PHASE"] for row in rows}["sick"] == phase
    assert ["sick", phase] in [line.split()[:2] for line in formation("ps").stdout.splitlines()]


def test_a_script_builds_with_an_encrypted_key_and_an_unclosed_bracket(formation, tmp_path):
    locked = Commands(formation.network, {"FORMATION_ACCOUNT_KEY": str(tmp_path / "locked.key")})
    shutil.copy(formation.network.folder / "account.key", tmp_path / "locked.key")
    (tmp_path / "passphrase").write_text("a long passphrase")
    locked("key", "encrypt", "--passphrase-file", str(tmp_path / "passphrase"))
    assert "is encrypted" in locked("value", "put", "color", "blue", status=2).stderr
    context = shutil.copytree(HELLO, tmp_path / "hello")
    digests = []
    for hidden in ("one", "two"):
        (context / ".formignore").write_text("draft[*\nbuild\\\n")
        (context / "www" / f"draft[{hidden}").write_text(hidden)
        digests.append(json.loads(locked("image", "build", str(context), "--name", "locked", "-o", "json").stdout)["digest"])
    assert digests == [locked.json("image", "show", "locked")["digest"]] * 2
