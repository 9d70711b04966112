from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

from formation.cli.vms.secrets import read_secrets
from formation.core.errors import UsageError


def test_secrets_come_from_files_standard_input_and_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bytes are unchanged. `--secret-env` turns a secret into a variable."""
    (tmp_path / "pw").write_bytes(b"hunter2\n")
    monkeypatch.setenv("TOKEN", "t0ken")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"\xff\x00")))
    found = read_secrets([f"PW=@{tmp_path / 'pw'}", "KEY=@-"], ["TOKEN"])
    assert [(s.name, s.value, s.is_variable) for s in found] == [
        ("PW", b"hunter2\n", False),
        ("KEY", b"\xff\x00", False),
        ("TOKEN", b"t0ken", True),
    ]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (["PW=hunter2"], "--secret PW: a secret must not be on the command line"),
        (["NOT_THERE"], "--secret NOT_THERE: no such environment variable"),
        (["PW=@/nothing/there"], "--secret PW: cannot read /nothing/there: No such file"),
        (["A=@-", "B=@-"], "only one secret can be read from standard input"),
    ],
)
def test_an_unreadable_secret_is_reported_without_its_value(files: list[str], message: str) -> None:
    with pytest.raises(UsageError) as caught:
        read_secrets(files, [])
    assert caught.value.message.startswith(message)
    assert "hunter2" not in caught.value.message + caught.value.hint
