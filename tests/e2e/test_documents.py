"""Runs the shell blocks of the README and the reference on real nodes and guests. `guide/` runs those of the guide."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.docs.documents import ROOT, blocks_for, documents, shell_blocks
from tests.e2e.guide.reader import reading
from tests.e2e.homes.internet import LAN
from tests.e2e.machines import machines
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def lab() -> Path:
    """A directory whose path is short enough for Unix sockets."""
    if os.geteuid() != 0:
        pytest.skip("stand-ins for machines need root")
    return Path(tempfile.mkdtemp(prefix="fl-"))


def test_failing_line_is_reported(lab: Path) -> None:
    """The failure includes the output, and the rest of the block is not run."""
    with machines(lab, "own") as made:
        assert "fine" in made["own"].type(["echo fine"])
        with pytest.raises(AssertionError, match=r"(?s)failed:.*no such command 'creat'"):
            made["own"].type(["formation vm creat hello", "echo never"])


@NEEDS_REGISTRY
@pytest.mark.skipif(os.geteuid() != 0, reason="stand-ins for machines need root")
def test_the_readme_ends_with_a_running_app_that_is_backed_up(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    text = (ROOT / "README.md").read_text()
    assert (ROOT / "examples/guestbook/compose.yaml").read_text() in text
    assert set(blocks_for("alone")) <= set(shell_blocks(text))
    with reading(monkeypatch, tmp_path) as reader:
        reader.boot("alone", reader.internet.home("203.0.113.10").add(f"{LAN}.11"), has_hub=True)
        printed = reader.follow_text(text)
        assert "<li>Hello from a VM</li>" in printed
        assert "guestbook.local:8080" in printed
        assert list(reader.folder.glob("usb/formation/backups/guestbook.*"))


@pytest.mark.deep("vms")
def test_a_single_vm(lab: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the VM of examples/README.md is running, this also runs the `own` blocks of the other pages."""
    # The first build downloads Debian's packages and creates the base image.
    monkeypatch.setattr("tests.e2e.machines.BLOCK_TIMEOUT_S", 600)
    ((*lines, removal),) = [block.lines for block in blocks_for("single")]
    with machines(lab, "own") as made:
        shutil.copytree(ROOT / "examples", made["own"].home / "examples")
        no_hub = """sed -i '/^\\[node\\]/a registry_mirrors = ["docker.io=none"]' /etc/formation/config.toml"""
        printed = made["own"].type(["formation init", no_hub, "formation node &", "formation status --wait 1m", *lines])
        further = "".join(made["own"].type(block.lines) for block in blocks_for("own"))
        made["own"].type([removal])
    assert "built web" in printed
    # The host fetches the page, and then another VM does.
    assert printed.count((ROOT / "examples/web/site/index.html").read_text()) == 2
    assert re.search(r"^web .* running ", printed, re.MULTILINE)
    assert "# HELP formation_" in further


# The pages in the order in which they run, each with the set-up that it assumes.
_GIVEN = {
    "vms": "formation image build examples/hello && formation image tag hello site:2 && formation cordon --host $BERLIN"
    " && formation create hello web && formation uncordon --host $BERLIN",
    "networks": "formation uncordon && formation image build examples/hello --name postgres",
    "ingress": "",
}


@pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root")
@pytest.mark.deep("vms")
def test_blocks_for_a_four_node_cluster_succeed() -> None:
    pages = {path.stem: [b for b in shell_blocks(path.read_text()) if b.machine == "four"] for path in documents()}
    assert {name for name, blocks in pages.items() if blocks} == _GIVEN.keys()
    voters = tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("node1", "berlin", "node3", "node4"))
    with local_network(Draft("four", voters)) as network:
        env = network.env | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "BERLIN": str(network.nodes[1].socket),
        }
        for name, given in _GIVEN.items():
            for line in filter(None, (given, *(line for block in pages[name] for line in block.lines))):
                done = subprocess.run(
                    ("sh", "-c", line), env=env, cwd=ROOT, input="", capture_output=True, text=True, check=False
                )
                assert done.returncode == 0, f"{name}: {line}\n{done.stdout}{done.stderr}"
