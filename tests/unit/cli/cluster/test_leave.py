"""Joining and leaving accept the user's files in any encoding, and say what they leave undone."""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from formation.cli.cluster.join import _token_text
from formation.cli.cluster.leave import _forget_cluster
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.state_answers import voters

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_leaving_edits_the_configuration_and_keeps_its_owner(tmp_path: Path, encoding: str) -> None:
    config = tmp_path / "config.toml"
    config.write_text('[node]\n# Mine.\nadmins = ["inviter", "own"]\nnetwork_key = "/key"\n', encoding=encoding)
    config.chmod(0o660)
    if os.geteuid() == 0:
        os.chown(config, 12, 34)
    before = config.stat()
    cli: Any = SimpleNamespace(config_file=config)
    _forget_cluster(cli, ["node.network_key"], {"inviter"})
    after = config.stat()
    assert config.read_text() == '[node]\n# Mine.\nadmins = ["own"]\n'
    assert (after.st_uid, after.st_gid, after.st_mode) == (before.st_uid, before.st_gid, before.st_mode)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_token_is_read_from_a_redirected_file(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("fmjoin1_abc".encode(encoding))))
    cli: Any = SimpleNamespace()
    assert _token_text(cli, ["-"]) == "fmjoin1_abc"


def test_dismissing_a_voter_says_that_it_keeps_its_vote(run: Run, node: FakeNode) -> None:
    node.answers["voters"] = voters()
    assert "n1 still votes" in run("voter", "dismiss", "n1").err
    assert "still votes" not in run("voter", "dismiss", "attic").err
