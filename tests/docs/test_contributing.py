"""The example in docs/internals/contributing.md works as written."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from typer.main import get_command

from formation.cli.framework.command import new_group
from formation.cli.vm import inspect
from tests.docs.documents import ROOT
from tests.unit.cli.fake_node import FakeNode


def test_the_first_change_works(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    """The example runs in the namespace of the module that the page names."""
    text = (ROOT / "docs/internals/contributing.md").read_text()
    (code,) = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    names: dict[str, Any] = vars(inspect) | {"group": new_group("Stands in for the real one, which stays as it is.")}
    exec(code, names)
    with TemporaryDirectory(prefix="f-") as folder, FakeNode(Path(folder) / "node.sock") as node:
        monkeypatch.setenv("FORMATION_HOST", str(node.socket_path))
        node.add_vm("web", letter="a")
        node.add_vm("db", letter="b")
        get_command(names["group"]).main(["count"], standalone_mode=False)
    assert capfd.readouterr().out == "2\n"
