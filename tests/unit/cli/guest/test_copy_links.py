"""`vm cp` treats symbolic links as `docker cp` does. The fake guest is a directory on this machine."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.guest.test_commands import OWN

SOURCE = {"v2": "new", "link": "-> v2", "dir/a": "a", "dir/up": "-> ../../x", "dir/root": "-> /etc/hosts", "dirlink": "-> dir"}
TARGET = {"v2": "precious", "v1": "old", "conf": "-> v1", "sub/b": "b", "sublink": "-> sub", "later": "-> sub/c"}


def below(name: str) -> dict[str, str]:
    return {name + path.removeprefix("dir/"): text for path, text in SOURCE.items() if path.startswith("dir/")}


def make(root: Path, tree: dict[str, str]) -> None:
    for name, text in tree.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).symlink_to(text[3:]) if text.startswith("-> ") else (root / name).write_text(text)


def read(root: Path) -> dict[str, str]:
    paths = (Path(parent, name) for parent, directories, files in os.walk(root) for name in (*directories, *files))
    return {
        str(path.relative_to(root)): f"-> {path.readlink()}" if path.is_symlink() else path.read_text()
        for path in paths
        if path.is_symlink() or path.is_file()
    }


@pytest.fixture
def copy(run: Run, node: FakeNode, home: Path) -> Callable[[str, str], None]:
    node.add_vm("web", owner=OWN)
    make(home / "from", SOURCE)
    make(home / "to", TARGET)

    def call(direction: str, line: str) -> None:
        *flags, source, target = line.split()
        prefixes = ("", "web:") if direction == "in" else ("web:", "")
        result = run("vm", "cp", *flags, f"{prefixes[0]}{home}/from/{source}", f"{prefixes[1]}{home}/to/{target}")
        assert result.status == 0, result.err

    return call


@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize(
    ("line", "changes"),
    [
        ("link .", {"link": "-> v2"}),
        ("-L link .", {"link": "new"}),
        ("dir new/", below("new/")),
        ("dir/. sublink", below("sub/dir/")),
        ("dirlink/ .", below("dirlink/")),
        ("v2 conf", {"v1": "new"}),
        ("v2 later", {"sub/c": "new"}),
        ("link conf", {"conf": "-> v2"}),
    ],
)
def test_only_the_expected_files_change(
    direction: str, line: str, changes: dict[str, str], copy: Callable[[str, str], None], home: Path
) -> None:
    copy(direction, line)
    assert read(home / "to") == TARGET | changes


def test_a_link_from_a_guest_is_never_written_through(copy: Callable[[str, str], None], home: Path) -> None:
    """Otherwise a guest could answer one copy with a link to any local file, and the next with new content for it."""
    copy("out", "link got")
    copy("out", "v2 got")
    assert read(home / "to") == TARGET | {"got": "new"}


def test_a_path_through_a_link_from_a_guest_is_refused(run: Run, copy: Callable[[str, str], None], home: Path) -> None:
    (home / "from" / "out").symlink_to(home / "to" / "sub")
    copy("out", "out got")
    result = run("vm", "cp", f"web:{home}/from/v2", f"{home}/to/got/b")
    assert "came from a guest" in result.err
    assert (home / "to" / "sub" / "b").read_text() == "b"


def test_a_stream_or_the_users_own_link_is_not_replaced(run: Run, copy: Callable[[str, str], None], home: Path) -> None:
    os.mkfifo(home / "pipe")
    with (home / "to" / "v1").open("a") as redirected:
        for target in (f"/dev/fd/{redirected.fileno()}", f"{home}/pipe"):
            assert "a stream or a device" in run("vm", "cp", f"web:{home}/from/v2", target).err
    make(home / "from", {"sublink/new": "new"})
    assert "would replace the symbolic link" in run("vm", "cp", f"web:{home}/from/sublink", f"{home}/to").err
    assert read(home / "to") == TARGET


def test_a_directory_can_be_copied_out_again(copy: Callable[[str, str], None], home: Path) -> None:
    copy("out", "dir .")
    (home / "from" / "dir" / "up").unlink()
    (home / "from" / "dir" / "up").write_text("file")
    copy("out", "dir .")
    assert read(home / "to") == TARGET | below("dir/") | {"dir/up": "file"}


def test_several_sources_need_a_directory(run: Run, copy: Callable[[str, str], None], home: Path) -> None:
    assert run("vm", "cp", f"web:{home}/from/v2", f"web:{home}/from/dir/a", "to/v1").status == 5
    assert read(home / "to") == TARGET
