from __future__ import annotations

import shutil
import stat
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.core.errors import DecodeError, UsageError
from formation.pack.formfile.directives import DIRECTIVES
from formation.pack.formfile.formatter import format_formfile
from formation.pack.formfile.model import formfile_json
from formation.pack.formfile.parser import decode_formfile, parse_formfile
from formation.pack.fs.cpio import CpioEntry, directory, read_cpio, regular_file, symbolic_link, with_parents, write_cpio
from formation.pack.manifest import parse_manifest


def mistake_of(read: Callable[[], object]) -> UsageError | None:
    """Return the UsageError that `read` raises, if any. Other exceptions propagate."""
    try:
        read()
    except UsageError as error:
        return error
    return None


_words = st.sampled_from(
    [
        *DIRECTIVES,
        "web",
        "busybox",
        "/www",
        "..",
        "80/tcp",
        "--scope=user:x",
        "A=b",
        "'",
        '"',
        "\\",
        "[",
        '["a"]',
        "#",
        "username:a",
        "passwd:x",
        "512",
    ]
) | st.text(max_size=8)
_lines = st.lists(_words, max_size=6).map(" ".join)


@given(
    st.text()
    | st.lists(_lines, max_size=12).map("\n".join)
    | st.lists(_lines, max_size=8).map(lambda x: "NAME a\nFROM busybox\n" + "\n".join(x))
)
@settings(max_examples=300, deadline=None)
@pytest.mark.slow
def test_any_text_parses_or_raises_a_usage_error_with_position_and_hint(text: str) -> None:
    error = mistake_of(lambda: parse_formfile(text, path="F"))
    if error is not None:
        path, line, column, _ = error.message.split(":", 3)
        assert path == "F"
        assert int(line) >= 1
        assert int(column) >= 1
        assert error.hint


def meaning_of(text: str) -> dict[str, Any]:
    """Return the parsed Formfile without source positions."""
    shown = formfile_json(parse_formfile(text, path="F"))
    places = {"base_place", "env_places"}
    steps = [{k: v for k, v in step.items() if k != "place"} for step in shown["steps"]]
    return {k: v for k, v in shown.items() if k not in places} | {"steps": steps}


_gaps = st.sampled_from([" ", "  ", " \t", " \\\n", "  \\ \n\t ", " \\\n# no\n  "])
_values = st.sampled_from(["a", "'b  c'", '"d  \\"e"', "f\\ g", "h\\\\", "--x"])
_right_lines = st.one_of(
    st.builds(lambda gap, gap2, value: f"RUN{gap}{value}{gap2}x", _gaps, _gaps, _values.filter(lambda v: v != "--x")),
    st.builds(lambda gap, gap2, value: f"COPY{gap}{value}{gap2}/x", _gaps, _gaps, _values.filter(lambda v: v != "--x")),
    st.builds(lambda gap, gap2, value: f"ENTRYPOINT{gap}p{gap2}{value}", _gaps, _gaps, _values),
    st.builds(lambda gap, gap2: f"INSTALL{gap}a{gap2}b", _gaps, _gaps),
    st.builds(lambda gap, gap2: f'ENTRYPOINT ["a",{gap}"b  c"{gap2}]', _gaps, _gaps),
    st.sampled_from(["", "  ", "# a  comment", "   #x"]),
)


@given(st.lists(_right_lines, max_size=8))
def test_formatting_keeps_the_meaning_and_is_idempotent(lines: list[str]) -> None:
    once = [line for i, line in enumerate(lines) if not line.startswith("ENTRYPOINT") or "ENTRYPOINT" not in "".join(lines[:i])]
    text = "\n".join(["NAME a", "FROM debian:trixie", *once])
    formatted = format_formfile(text, path="F")
    assert meaning_of(formatted) == meaning_of(text)
    assert format_formfile(formatted, path="F") == formatted


@given(st.binary(max_size=200))
def test_any_bytes_decode_or_are_a_usage_error(data: bytes) -> None:
    error = mistake_of(lambda: decode_formfile(data, path="F"))
    assert error is None or error.message.startswith("F:")


@given(st.binary(max_size=400))
def test_any_bytes_are_a_manifest_or_a_decode_error(data: bytes) -> None:
    with pytest.raises(DecodeError):
        parse_manifest(data)


_part = st.text(st.characters(exclude_characters="/\0", exclude_categories=["Cs"]), min_size=1, max_size=6).filter(
    lambda part: part not in (".", "..")
)
_name = st.lists(_part, min_size=1, max_size=3).map("/".join)
_entries = st.dictionaries(_name, st.binary(max_size=40), max_size=6).map(
    lambda files: tuple(regular_file(name, data, 0o755) for name, data in files.items())
)


@given(_entries, _entries)
def test_cpio_round_trips_also_when_concatenated(first: tuple[CpioEntry, ...], second: tuple[CpioEntry, ...]) -> None:
    data = write_cpio(first)
    assert len(data) % 4 == 0
    assert read_cpio(data + write_cpio(second)) == first + second


@given(_entries)
def test_parent_directories_precede_their_entries(entries: tuple[CpioEntry, ...]) -> None:
    seen: set[str] = set()
    for entry in with_parents(entries):
        parent = entry.name.rpartition("/")[0]
        assert not parent or parent in seen
        seen.add(entry.name)


@pytest.mark.skipif(shutil.which("bsdtar") is None and shutil.which("cpio") is None, reason="needs cpio or bsdtar")
def test_external_cpio_tool_reads_our_archive() -> None:
    data = write_cpio((directory("d"), regular_file("d/f", b"x" * 5), symbolic_link("d/l", "f")))
    command = ["cpio", "-t", "--quiet"] if shutil.which("cpio") else ["bsdtar", "-tf", "-"]
    listed = subprocess.run(command, input=data, capture_output=True, check=True).stdout.decode().split()
    assert [name.rstrip("/") for name in listed] == ["d", "d/f", "d/l"]
    assert stat.S_ISLNK(read_cpio(data)[2].mode)
