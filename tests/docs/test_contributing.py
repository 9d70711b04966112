"""docs/internals/contributing.md names every package, and its example works as written."""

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


def test_the_layer_table_names_every_package() -> None:
    table = (ROOT / "docs/internals/contributing.md").read_text().partition("| package | contents |\n")[2].partition("\n\n")[0]
    packages = [path.parent.name for path in ROOT.glob("formation/*/__init__.py")]
    assert sorted(re.findall(r"(?m)^\| `(\w+)` ", table)) == sorted(packages)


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
