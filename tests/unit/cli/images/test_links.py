"""Symbolic links and odd files in a build, from the command line to the entries of the layer."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from formation.pack.builder.plan import build_layer
from formation.pack.service import read_inputs
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode

LINKS = {
    "app.conf": "v2/a.conf",
    "current": "v2",
    "chain": "current",
    "rooted": "/v2/a.conf",
    "above": "../../v2/a.conf",
    "v2/absolute": "/etc/hosts",
    "v2/dangling": "../../none",
    "loop": "loop",
    "escape": "../secret",
}
DIRECTORY = {"out/a.conf": "content", "out/absolute": "-> /etc/hosts", "out/dangling": "-> ../../none"}


@pytest.fixture
def app(home: Path) -> Path:
    """A build directory with links, and with files that could not be copied."""
    app = home / "app"
    (app / "v2").mkdir(parents=True)
    (app / "v2" / "a.conf").write_text("content")
    (home / "secret").write_text("secret")
    for name, target in LINKS.items():
        (app / name).symlink_to(target)
    os.mkfifo(app / "v2" / "pipe")
    (app / os.fsdecode(b"odd\xff")).touch()
    return app


def built(node: FakeNode, home: Path) -> dict[str, str]:
    """Lay out the last upload as a node does, and return the files and links below /out."""
    for item in node.context:
        place = home / "uploaded" / item.path
        (place if item.kind == "directory" else place.parent).mkdir(parents=True, exist_ok=True)
        if item.kind == "link":
            place.symlink_to(item.content)
        elif item.kind == "file":
            place.write_bytes(node.contents[item.content])
    entries = build_layer(*read_inputs(home / "uploaded", home / "uploaded" / "Formfile", None))
    return {
        entry.name: ("-> " if stat.S_ISLNK(entry.mode) else "") + entry.data.decode()
        for entry in entries
        if entry.name.startswith("out/")
    }


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("app.conf", {"out/app.conf": "content"}),
        ("rooted", {"out/rooted": "content"}),
        ("above", {"out/above": "content"}),
        ("chain/a.conf", {"out/a.conf": "content"}),
        ("v2", DIRECTORY),
        ("chain", DIRECTORY),
    ],
)
def test_links_in_the_source_are_followed_and_links_below_it_are_kept(
    source: str, expected: dict[str, str], run: Run, node: FakeNode, app: Path, home: Path
) -> None:
    (app / "Formfile").write_text(f"NAME a\nFROM busybox\nCOPY {source} /out/\n")
    result = run("image", "build", "app")
    assert result.status == 0, result.err
    assert built(node, home) == expected
    assert ("v2/pipe is not copied" in result.err) == (expected is DIRECTORY)


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("escape", "a link to 'secret', which is not there"),
        ("loop", "a loop of links"),
        ("v2/pipe", "a device, pipe or socket"),
    ],
)
def test_a_source_that_cannot_be_copied_is_named(source: str, found: str, run: Run, app: Path) -> None:
    (app / "Formfile").write_text(f"NAME a\nFROM busybox\nCOPY {source} /out/\n")
    assert f"found {found}" in run("image", "build", "app").err


def test_a_link_does_not_bring_back_an_ignored_file(run: Run, app: Path) -> None:
    (app / "Formfile").write_text("NAME a\nFROM busybox\nCOPY app.conf /out/\n")
    (app / ".formignore").write_text("v2/\n")
    assert "found a link to 'v2/a.conf', which is not there" in run("image", "build", "app").err


def test_the_directory_and_the_formfile_may_be_links(run: Run, node: FakeNode, app: Path, home: Path) -> None:
    (home / "shared.form").write_text("NAME a\nFROM busybox\nCOPY v2 /out/\n")
    (app / "Formfile").symlink_to("../shared.form")
    (home / "linked").symlink_to("app")
    result = run("image", "build", "linked")
    assert result.status == 0, result.err
    assert built(node, home) == DIRECTORY
