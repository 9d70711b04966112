from __future__ import annotations

import json
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Run

WRONG = "NAME  web\nFORM busybox\nCOPY wwww /www\nMEM 200.5M\n"
RIGHT = "NAME  web\nFROM busybox\n# pages\nCOPY www /www\n"


@pytest.fixture
def web(home: Path) -> Path:
    (home / "web" / "www").mkdir(parents=True)
    (home / "web" / "www" / "index.html").write_text("hello")
    (home / "web" / "notes.txt").write_text("not copied")
    (home / "web" / "Formfile").write_text(RIGHT)
    return home / "web"


def test_check_needs_no_node_and_lists_each_error(run: Run, web: Path) -> None:
    """Each error has the file:line:column form that editors understand."""
    (web / "Formfile").write_text(WRONG)
    result = run("image", "build", "web", "--check")
    assert result.out.splitlines() == [
        "web/Formfile:2:1: expected a directive, found 'FORM' (did you mean FROM?)",
        "web/Formfile:4:5: expected a whole number of MiB from 128 to 256000, found '200.5M' (write MEM 201)",
    ]
    assert (result.status, result.err.splitlines()[0]) == (2, "Error: 2 errors in web/Formfile")


def test_a_build_reports_errors_before_contacting_a_node(run: Run, web: Path) -> None:
    (web / "Formfile").write_text(WRONG.replace("FORM", "FROM").replace("200.5M", "512"))
    result = run("image", "build", "web")
    assert (result.status, result.out) == (2, "")
    assert result.err.splitlines() == [
        "Error: web/Formfile:3:6: expected 'wwww' in the build context, found none",
        "Hint: did you mean www?",
    ]


def test_an_oversized_copy_is_rejected_before_the_upload(run: Run, web: Path) -> None:
    with (web / "www" / "disk.img").open("wb") as file:
        file.truncate(5 << 30)
    result = run("image", "build", "web")
    assert result.err.startswith("Error: web/Formfile:4:6: expected at most 3.9GiB of files in one COPY, found 5GiB\n")


def test_a_check_shows_what_would_be_built(run: Run, web: Path) -> None:
    """Text output is one line. JSON has the parsed Formfile, the errors and the copied files."""
    assert run("image", "build", "web", "--check").out == "web/Formfile is valid: web from busybox, 1 step, 1 file of 5B\n"
    shown = json.loads(run("image", "build", "web", "--check", "-o", "json").out)
    assert (shown["mistakes"], shown["formfile"]["steps"][0]["source"]) == ([], "www")
    assert [file["path"] for file in shown["files"]] == ["www", "www/index.html"]


def test_copying_the_whole_context_skips_the_formfile_and_formignore(run: Run, web: Path) -> None:
    """A dangling link is copied like any other link."""
    (web / "Formfile").write_text("NAME web\nFROM busybox\nCOPY . /\n")
    (web / ".formignore").write_text("notes.txt\n")
    (web / "later").symlink_to("www/later")
    shown = json.loads(run("image", "build", "web", "--check", "-o", "json").out)
    assert [file["path"] for file in shown["files"]] == ["later", "www", "www/index.html"]


def test_fmt_is_idempotent_and_keeps_the_file_mode(run: Run, web: Path) -> None:
    """`--check` reports through its exit status and writes nothing."""
    (web / "Formfile").chmod(0o640)
    result = run("image", "fmt", "--check", "web")
    assert (result.status, result.out, (web / "Formfile").read_text()) == (1, "web/Formfile\n", RIGHT)
    assert run("image", "fmt", "web").out == "web/Formfile\n"
    assert (web / "Formfile").read_text() == RIGHT.replace("NAME  web", "NAME web")
    assert (web / "Formfile").stat().st_mode & 0o777 == 0o640
    again = run("image", "fmt", "--check", "web/Formfile")
    assert (again.status, again.out) == (0, "")


def test_fmt_is_a_filter_for_editors(run: Run, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`-` reads stdin and writes stdout. After an error, stdout stays empty."""
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(RIGHT.encode())))
    assert run("image", "fmt", "-").out == RIGHT.replace("NAME  web", "NAME web")
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(WRONG.encode())))
    result = run("image", "fmt", "-")
    assert (result.status, result.out, result.err.splitlines()[0][:18]) == (2, "", "Error: <stdin>:2:1")


def copied_paths(run: Run) -> list[str]:
    shown = json.loads(run("image", "build", "web", "--check", "-o", "json").out)
    return [file["path"] for file in shown["files"] if file["kind"] == "file" and not file["path"].startswith(".")]


def test_dockerignore_applies_only_without_a_formignore(run: Run, web: Path) -> None:
    """The command says that it applies."""
    (web / "Formfile").write_text("NAME web\nFROM busybox\nCOPY . /app\n")
    (web / ".dockerignore").write_text("notes.txt\n")
    assert copied_paths(run) == ["www/index.html"]
    assert ".dockerignore applies" in run("image", "build", "web", "--check").err
    (web / ".formignore").write_text("www\n")
    assert copied_paths(run) == ["notes.txt"]


def test_a_linked_formignore_is_obeyed_or_rejected(run: Run, web: Path) -> None:
    """A link is followed, even out of the context. A dangling one is an error, because the excluded files may be secret."""
    (web / "Formfile").write_text("NAME web\nFROM busybox\nCOPY . /app\n")
    (web / ".gitignore").write_text("notes.txt\n")
    (web / ".formignore").symlink_to(".gitignore")
    assert copied_paths(run) == ["www/index.html"]
    (web / ".gitignore").rename(web.parent / "outside")
    (web / ".gitignore").symlink_to("../outside")
    assert copied_paths(run) == ["www/index.html"]
    (web.parent / "outside").unlink()
    result = run("image", "build", "web", "--check")
    assert result.status == 2
    assert ".formignore is not a file, nor a link to one" in result.err
