"""Which version runs: the launcher's choice, the hand-over of the clone's command, and what pruning keeps."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from formation.core.errors import ConflictError
from formation.core.files.formats import encode_file
from formation.packaging.installation import (
    CANDIDATE,
    LOCK_FILE,
    PREVIOUS,
    VERSION_FILE,
    Copy,
    Identity,
    Installation,
    Origin,
    UpgradeRecord,
)
from formation.packaging.location import CURRENT, UPGRADE_MARK, VARIABLE, installed_command


def add(installation: Installation, version: str) -> Copy:
    """Its Python prints the version and the arguments."""
    path = installation.versions / version
    (path / "bin").mkdir(parents=True)
    (path / "bin/python").write_text(f'#!/bin/sh\nshift 3; echo {version} "$@" "$PYTHONPATH"\n')
    (path / "bin/python").chmod(0o755)
    (path / UPGRADE_MARK).touch()
    (path / VERSION_FILE).write_bytes(encode_file(Identity(version=version, digest="0")))
    return Copy.at(path)


def launch(installation: Installation, *words: str) -> str:
    return subprocess.check_output((installation.launcher, *words), env={"PYTHONPATH": "/clone"}, text=True).strip()


@pytest.fixture
def installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    monkeypatch.setenv(VARIABLE, str(tmp_path / "it's $mine"))
    made = Installation.of_user()
    with made.locked():
        made.make_current(add(made, "1.0.0"))
    return made


def test_the_candidate_runs_only_the_node_and_only_while_it_is_checked(installation: Installation) -> None:
    new = add(installation, "2.0.0")
    with installation.locked():
        installation.point(CANDIDATE, new.path)
        installation.note_upgrade(UpgradeRecord(old=None, new=new.identity, at_ms=0, outcome="checking"))
        assert (launch(installation, "node"), launch(installation, "status")) == ("2.0.0 node", "1.0.0 status")
        assert installation.last_upgrade().outcome == "checking"
        with pytest.raises(ConflictError), installation.locked():
            pass
    assert (launch(installation, "node"), installation.last_upgrade().outcome) == ("1.0.0 node", "interrupted")
    with installation.locked():
        assert (launch(installation, "node"), installation.last_upgrade().outcome) == ("1.0.0 node", "interrupted")
        installation.point(CURRENT, new.path)
    assert (launch(installation, "node"), installation.last_upgrade().outcome) == ("2.0.0 node", "done")


def test_only_the_origin_hands_over(installation: Installation, tmp_path: Path) -> None:
    current = installation.copy()
    installation.note_origin(Origin(prefix=str(tmp_path)))
    assert installed_command(["status"]) is None
    installation.note_origin(Origin(prefix=sys.prefix))
    assert installed_command(["node", "list"]) == [*current.command, "node", "list"]
    (current.path / UPGRADE_MARK).unlink()
    assert installed_command(["upgrade"]) is None
    assert installed_command(["node", "--config", "x"]) == [str(installation.launcher), "node", "--config", "x"]
    (current.path / "bin/python").unlink()
    assert installed_command(["node"]) is installation.copy() is None


def test_pruning_deletes_only_copies(installation: Installation) -> None:
    """The variable may name a directory that has `versions` for another purpose, as pyenv's does."""
    for name in ("3.12.1", "drafts", "0.5.0-0123456789ab", "0.5.0-0123456789ab-1"):
        (installation.versions / name).mkdir()
    installation.prune()
    assert sorted(path.name for path in installation.versions.iterdir()) == ["1.0.0", "3.12.1", "drafts"]


def test_pruning_keeps_what_is_linked_or_in_use(installation: Installation) -> None:
    previous, used, _ = (add(installation, version) for version in ("0.3.0", "0.2.0", "0.1.0"))
    installation.point(PREVIOUS, previous.path)
    with subprocess.Popen(("sh", "-c", "echo; read line", used.path / "guard.py"), stdin=-1, stdout=-1) as helper:
        helper.stdout.readline()
        installation.prune()
    assert sorted(path.name for path in installation.versions.iterdir()) == ["0.2.0", "0.3.0", "1.0.0"]


@pytest.mark.parametrize("content", [b"", bytes(100), b'{"format": 99}', None], ids=range(4))
def test_lost_records_stop_nothing(installation: Installation, tmp_path: Path, content: bytes | None) -> None:
    origin = Origin(prefix=str(tmp_path / ".venv"), clone=str(tmp_path))
    (tmp_path / LOCK_FILE).touch()
    assert installation.origin() is None
    installation.note_origin(origin)
    installation.note_upgrade(UpgradeRecord(old=None, new=installation.copy().identity, at_ms=0, outcome="done"))
    for path in (installation.root / "origin.json", installation.root / "last-upgrade.json"):
        path.unlink() if content is None else path.write_bytes(content)
    assert (installation.origin(), installation.last_upgrade()) == (origin, None)
