"""Operating a real node: remote commands, restoring a backup, and errors caused by the environment."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest

from formation.core.crypto.keys import KeyPair, write_key_file
from tests.e2e.conftest import ROOT, wait_for
from tests.e2e.test_client import Remote, logged_address, remote
from tests.e2e.test_mistakes import assert_clear_error
from tests.unit.cli.conftest import Run, home, run

__all__ = ["home", "remote", "run"]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

OTHER = KeyPair(b"\x02" * 32).account_id
# Commands in the order in which they run, each with text that it must print.
DAY = (
    ("status", "1 of 1"),
    ("node list", "n1"),
    ("node show n1", "live"),
    ("node log-level debug", "debug"),
    ("api GET /v1/log/level", '"debug"'),
    ("node logs -n 2000", "log.level_changed"),
    ("node logs --since 1h", "log.level_changed"),
    ("state status", "n1, votes\n"),
    ("voter list", "n1"),
    ("cluster show", "n1"),
    ("peer list -o json", "[]"),
    ("cell list -o json", "[]"),
    ("account handle alice", "alice"),
    ("account recovery paper.key", "paper.key"),
    ("account rotate", "has a new key"),
    ("account show", "rotated"),
    ("claim list", "alice"),
    ("value put answer 42", "answer"),
    ("value get answer", "42"),
    ("value remove answer", "answer"),
    (f"image build {shlex.quote(str(ROOT / 'examples' / 'hello'))}", "built hello"),
    ("image tag hello site:v1", "site:v1"),
    ("image list -o csv", "hello,site:v1,"),
    ("image history hello", "COPY"),
    ("image verify hello", "hello"),
    ("image usage", "hello"),
    ("image export hello hello.tar", "hello.tar"),
    ("image import hello.tar", "hello"),
    ("create hello web --dry-run", "n1"),
    ("create hello web --wait", "running"),
    ("ps --columns name,phase", "web   running"),
    ("vm why web", "n1"),
    ("vm port web", "127.0.0.1"),
    ("logs web", "formation"),
    ("logs web -t --since 1h", "Z formation"),
    ("net status -o json", "is_joined"),
    ("net create back", "back"),
    ("net attach web back", "back"),
    ("net show back", "web"),
    ("net detach web back", "in default."),
    ("net delete back", "back"),
    ("dns set shop 192.0.2.7", "shop"),
    ("dns list", "192.0.2.7"),
    ("dns remove shop", "shop"),
    ("vm cp note web:/www", "Copied"),
    ("vm exec web -- cat /www/note", "from afar"),
    ("vm top web --no-stream", "httpd"),
    (f"grant give web {OTHER} viewer", "viewer"),
    ("grant list web", OTHER),
    ("vm pause web", "paused"),
    ("vm resume web", "running"),
    ("vm stop web", "stopped"),
    ("vm snapshot create web before", "before"),
    ("vm resize web --memory 256MiB", "is updated"),
    ("vm rename web site", "site"),
    ("events -o csv", ",vm.ready,"),
    ("vm delete site --yes", "site"),
    ("bugreport --out report.tar.gz", "report.tar.gz"),
)


@pytest.fixture
def run_remote(run: Run, remote: Remote, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs commands that know the node only through a context, and sign with the operator's key."""
    monkeypatch.delenv("FORMATION_HOST")
    monkeypatch.setenv("FORMATION_ACCOUNT_KEY", str(remote.key_file))
    assert run("context", "add", "far", remote.address).status == 0
    return run


@pytest.mark.vm
@pytest.mark.deep("clusters")
def test_commands_work_over_tls(run_remote: Run) -> None:
    """They keep working across a key rotation. The commands that docs/reference/api.md restricts are denied."""
    Path("note").write_text("from afar")
    failed = []
    for line, printed in DAY:
        result = run_remote(*shlex.split(line))
        if result.status or printed not in result.out + result.err:
            failed.append(f"{line}: {result}")
    assert not failed, "\n".join(failed)
    with tarfile.open("report.tar.gz") as report:
        assert [name for name in report.getnames() if name.endswith(".missing")] == []
    for line in ("cordon", "drain", "dashboard", "state checkpoint", "voter withdraw"):
        result = run_remote(*line.split())
        assert_clear_error(result.err, result.status, wanted_status=4, names="own machine")


def test_an_admin_may_run_restricted_commands_remotely(run_remote: Run, remote: Remote) -> None:
    network, peer = remote.formation.network, KeyPair.generate().node_id
    (node,) = network.nodes
    config = node.folder / "config.toml"
    network.stop()
    config.write_text(config.read_text().replace("operators =", "admins ="))
    (node.folder / "node.log").unlink()
    network.start(node)
    network.wait_until_meshed()
    address = logged_address(node)
    for line in ("cordon", "drain", "uncordon", f"peer ban {peer}", f"peer unban {peer}", f"voter admit {peer}"):
        result = run_remote(*line.split(), "--host", address)
        assert result.status == 0, result
    assert run_remote("node", "logs", "--since", "2999-01-01T00:00:00Z", "--host", address).out == ""
    assert run_remote("dashboard", "--host", address).status == 4


@pytest.mark.deep("clusters")
def test_environment_errors_are_reported_clearly(run_remote: Run, remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    """Name taken, port in use, disk full, wrong clock, no permission: each gives one error, a hint and its exit status."""

    def refused(line: str, status: int, names: str) -> None:
        result = run_remote(*line.split())
        assert_clear_error(result.err, result.status, wanted_status=status, names=names)

    network = remote.formation.network
    (node,) = network.nodes
    assert run_remote("image", "build", str(ROOT / "examples" / "hello")).status == 0
    assert run_remote("create", "hello", "web", "--no-start").status == 0
    refused("create hello web", 6, "already exists")
    second = remote.formation("node", "--config", str(node.folder / "config.toml"), "--data-dir", "second", status=None)
    assert_clear_error(second.stderr, second.returncode, wanted_status=1, names="already in use")
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            (sys.executable, "-m", "formation", "ps"), stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    assert_clear_error(done.stderr, done.returncode, wanted_status=1, names="cannot write: No space")
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: time.time_ns() / 1e9 - 3600)
        refused("ps", 4, "clock")
    write_key_file(Path("outsider.key"), KeyPair.generate())
    monkeypatch.setenv("FORMATION_ACCOUNT_KEY", "outsider.key")
    refused("ps", 4, "node.users")
    refused(f"vm delete web --yes --host {node.socket}", 4, "another account")


def test_the_node_log_can_be_followed(remote: Remote) -> None:
    """With `tail=0`, only lines written after the request arrive."""
    client = remote.formation.network.nodes[0].client
    pieces = client.stream("/v1/log", {"tail": "0", "follow": "1"})
    seen = next(pieces)
    client.post_json("/v1/log/level", {"level": "error"})
    while b"log.level_changed" not in seen:
        seen += next(pieces)
    assert b"p2p.listening" not in seen


@pytest.mark.deep("clusters")
def test_a_backup_restores_account_and_state(remote: Remote, tmp_path: Path) -> None:
    """A one-node cluster has no peer to sync from, and accepts new writes after the restore."""
    formation, network = remote.formation, remote.formation.network
    (node,) = network.nodes
    words, export = str(tmp_path / "words"), str(tmp_path / "export")
    formation("value", "put", "answer", "42")
    wait_for(lambda: formation("state", "checkpoint", status=None).returncode == 0, what="a checkpoint")
    formation("state", "export", export)
    formation("key", "backup", words)
    network.stop()
    shutil.rmtree(node.folder / "state")
    remote.key_file.unlink()

    formation("key", "restore", words)
    formation("state", "import", export, "--config", str(node.folder / "config.toml"))
    network.start(node)
    network.wait_until_meshed()
    assert formation("value", "get", "answer").stdout.strip() == "42"
    formation("account", "handle", "alice")
