"""docs/internals/contributing.md names every package, and its examples work as written."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import trio
from typer.main import get_command

from formation.cli.framework.command import new_group
from formation.cli.vms import inspect
from formation.supervision import start_tasks
from tests.docs.documents import ROOT
from tests.unit.cli.fake_node import FakeNode
from tests.unit.node.nodes import running

COMMAND, FEATURE = re.findall(r"```python\n(.*?)```", (ROOT / "docs/internals/contributing.md").read_text(), re.DOTALL)


def test_the_layer_table_names_every_package() -> None:
    table = (ROOT / "docs/internals/contributing.md").read_text().partition("| package | contents |\n")[2].partition("\n\n")[0]
    packages = [path.parent.name for path in ROOT.glob("formation/*/__init__.py")]
    assert sorted(re.findall(r"(?m)^\| `(\w+)` ", table)) == sorted(packages)


def test_the_feature_table_has_each_directory_and_one_for_a_layer() -> None:
    page = (ROOT / "docs/internals/contributing.md").read_text()
    rows = page.partition("| feature | subject | directories |\n|---|---|---|\n")[2].partition("\n\n")[0].splitlines()
    assert len(rows) > 20
    for row in rows:
        _, name, _, listed, _ = (cell.strip(" `") for cell in row.split("|"))
        found = [path.parent.relative_to(ROOT / "formation") for path in ROOT.glob(f"formation/*/**/{name}/__init__.py")]
        # It has only `cloud.apps` and released paths.
        found = [path for path in found if not path.is_relative_to("client/apps")]
        assert listed.split("`, `") == sorted(map(str, found)), name
        assert len({path.parts[0] for path in found}) == len(found), name


def test_the_first_change_works(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    """The example runs in the namespace of the module that the page names."""
    names: dict[str, Any] = vars(inspect) | {"group": new_group("Stands in for the real one, which stays as it is.")}
    exec(COMMAND, names)
    with TemporaryDirectory(prefix="f-") as folder, FakeNode(Path(folder) / "node.sock") as node:
        monkeypatch.setenv("FORMATION_HOST", str(node.socket_path))
        node.add_vm("web", letter="a")
        node.add_vm("db", letter="b")
        get_command(names["group"]).main(["count"], standalone_mode=False)
    assert capfd.readouterr().out == "2\n"


async def test_the_first_feature_works(tmp_path, autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (0, 70, 0))
    exec(FEATURE, names := {})
    async with running(tmp_path) as nodes, trio.open_nursery() as nursery:
        nodes[0].add(feature := names["load_feature"](nodes[0].local))
        await start_tasks(nursery, feature.host_tasks)
        await trio.sleep(1)
        assert b"n0 is overloaded" in (await nodes.client().get("/v1/status")).body
        assert b"formation_host_load 70.0" in (await nodes.client().get("/metrics")).body
        nursery.cancel_scope.cancel()
