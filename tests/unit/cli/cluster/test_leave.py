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
from formation.cli.cluster.leave import _forget_cluster, _hand_over_backups
from formation.cli.node import cordon
from formation.core.errors import ConflictError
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


def test_leaving_waits_for_a_handover_of_backups_and_names_those_that_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    def leave(*polls: str, deadline_s: float) -> list[str]:
        rows = ([{"set_id": "vm-a", "name": "db", "handover": handover}] if handover else [] for handover in polls)
        warnings: list[str] = []
        cli: Any = SimpleNamespace(
            client=SimpleNamespace(fetch=lambda _: {"sole_backups": next(rows)}),
            out=SimpleNamespace(warn=warnings.append, remark=lambda _: None),
        )
        _hand_over_backups(cli, deadline_s=deadline_s)
        assert next(rows, None) is None
        return warnings

    monkeypatch.setattr(cordon, "_POLL_S", 0)
    monkeypatch.setattr(cordon, "_CHOICE_WAIT_S", float("inf"))
    assert leave("possible", "running", "", deadline_s=float("inf")) == []
    assert "only this node holds backups of db" in leave("none", deadline_s=float("inf"))[0]
    assert "only this node holds backups of db" in leave("possible", deadline_s=0)[0]
    with pytest.raises(ConflictError, match="backups of db have not reached"):
        leave("running", deadline_s=0)
