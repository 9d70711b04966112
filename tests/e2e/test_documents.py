"""Runs the shell blocks of the README, the tutorial and other pages on real nodes and guests."""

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
from tests.e2e.app_images import hub_mirror
from tests.e2e.machines import lan, machines
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

_TOKEN = re.compile(r"^fmjoin1_\S+$", re.MULTILINE)
# Lines that the test skips, each with its reason.
_SET_UP = "./bootstrap "  # It made the environment in which this runs.
_SHELL_IN_GUEST = "formation exec -it "  # Needs a person at a terminal.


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
def test_readme_examples(lab: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the README's VM is running, this also runs the `own` blocks of the other pages."""
    # The first build downloads Debian's packages and creates the base image.
    monkeypatch.setattr("tests.e2e.machines.BLOCK_TIMEOUT_S", 600)
    written = [line for block in blocks_for("alone") for line in block.lines]
    lines = [line for line in written if not line.startswith((_SET_UP, _SHELL_IN_GUEST))]
    assert len(written) - len(lines) == 2
    assert (ROOT / "examples/guestbook/compose.yaml").read_text() in (ROOT / "README.md").read_text()
    with hub_mirror(lab / "hub", "python:3.11-slim", "redis:7") as hub, machines(lab, "own") as made:
        # The node must use the mirror, and never Docker Hub itself.
        setting, config = f'registry_mirrors = ["docker.io={hub.host}", "docker.io=none"]', "/etc/formation/config.toml"
        assert lines[0].startswith("formation init")
        lines[1:1] = [f"sed -i '/^\\[node\\]/a {setting}' {config}", f"grep -qxF '{setting}' {config}"]
        shutil.copytree(ROOT / "examples", made["own"].home / "examples")
        end = lines.index("formation rm --force web client")
        printed = made["own"].type(lines[:end])
        further = "".join(made["own"].type(block.lines) for block in blocks_for("own"))
        made["own"].type(lines[end:])
    assert "<li>Hello from a VM</li>" in printed
    assert "built web" in printed
    # The host fetches the page, and then another VM does.
    assert printed.count((ROOT / "examples/web/site/index.html").read_text()) == 2
    assert re.search(r"^web .* running ", printed, re.MULTILINE)
    assert "# HELP formation_" in further


@pytest.mark.deep("vms")
def test_the_tutorial(lab: Path) -> None:
    """The page is served by name to a host and to a VM, and again after the update. In the end, three nodes vote."""
    text = (ROOT / "docs/guide/add-machines.md").read_text()
    assert {*blocks_for("attic"), *blocks_for("cellar"), *blocks_for("shed")} <= set(shell_blocks(text))
    printed, token = "", ""
    with lan("attic", "cellar", "shed") as spaces, machines(lab, *spaces, spaces=spaces) as made:
        for block in shell_blocks(text):
            if not block.machine:
                continue
            # The reader pastes the token that the previous block printed.
            said = made[block.machine].type([line.replace("TOKEN", token) for line in block.lines])
            token = (_TOKEN.findall(said) or [token])[-1]
            printed += said
    assert printed.count("Served by my own cloud") == 2
    assert printed.index("Served by my own cloud") < printed.index("Second edition")
    assert "3 of 3 voters online" in printed


# The pages in the order in which they run, each with the set-up that it assumes.
_GIVEN = {
    "services": "formation image build examples/hello && formation image tag hello web:2",
    "migration": "formation vm delete web --yes --force && formation cordon --host $BERLIN && formation create hello web"
    " && formation uncordon --host $BERLIN",
    "networks": "formation uncordon && formation image build examples/hello --name postgres",
    "mesh": "",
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
