from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from formation.core.errors import HostError
from formation.pack.base.apt import PACKAGE_COUNT_MAX, read_simulation
from formation.pack.builder.cache_keys import copy_key, install_key, layer_groups, run_environment, run_key, step_text
from formation.pack.builder.log import LAST_LINE_COUNT, LINE_LENGTH_MAX, BuildLog
from formation.pack.formfile.model import Copy, Run
from formation.pack.formfile.parser import parse_formfile
from formation.pack.fs.cpio import regular_file
from formation.pack.manifest import STEP_LENGTH_MAX


def steps_of(text: str) -> tuple[object, ...]:
    return parse_formfile("NAME a\nFROM debian:bookworm\n" + text, path="F").steps


def run_of(text: str) -> Run:
    (step,) = steps_of(text)
    assert isinstance(step, Run)
    return step


def copy_of(text: str) -> Copy:
    (step,) = steps_of(text)
    assert isinstance(step, Copy)
    return step


def test_a_run_key_covers_all_inputs() -> None:
    """These are the command, network access, earlier variables and lower layers, but not the line number."""
    known = run_key(run_of("RUN make\n"), ["a"])
    assert run_key(run_of("\n# why\n\nRUN make\nENV A=1\n"), ["a"]) == known
    others = {
        run_key(run_of("RUN make\n"), ["b"]),
        run_key(run_of("RUN make\n"), ["a", "b"]),
        run_key(run_of("RUN make all\n"), ["a"]),
        run_key(run_of("RUN --network make\n"), ["a"]),
        run_key(run_of("ENV A=1\nRUN make\n"), ["a"]),
        install_key(["make"], ["a"]),
    }
    assert len(others | {known}) == 7


def test_a_copy_key_depends_on_the_copied_files() -> None:
    """Name, mode, content and owner count. The source directory does not."""
    known = copy_key(copy_of("COPY a /x\n"), [regular_file("x", b"1")], [])
    assert copy_key(copy_of("COPY b/a /x\n"), [regular_file("x", b"1")], []) == known
    others = {
        copy_key(copy_of("COPY a /x\n"), [regular_file("x", b"2")], []),
        copy_key(copy_of("COPY a /x\n"), [regular_file("y", b"1")], []),
        copy_key(copy_of("COPY a /x\n"), [regular_file("x", b"1", 0o755)], []),
        copy_key(copy_of("COPY --chown=5 a /x\n"), [regular_file("x", b"1")], []),
    }
    assert len(others | {known}) == 5


def test_earlier_variables_override_the_run_defaults() -> None:
    """SOURCE_DATE_EPOCH is set for reproducible timestamps."""
    found = run_environment(run_of("ENV PATH=/own\nENV A=1\nRUN make\n"))
    assert (found["PATH"], found["A"], found["HOME"]) == ("/own", "1", "/root")
    assert found["SOURCE_DATE_EPOCH"].isdigit()


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [
        ([], []),
        ([1] * 6, [1] * 6),
        ([1] * 10, [1, 1, 1, 1, 1, 5]),
        ([1, 1, 1, 1, 1, 1, 60, 60], [1, 1, 1, 1, 3, 1]),
        ([60, 60, 60, 60, 60, 60, 60], [1, 1, 1, 1, 1, 2]),
    ],
)
def test_the_top_layers_are_merged_to_fit_the_limit(sizes: list[int], counts: list[int]) -> None:
    """The lower layers change least, so they are kept, unless the merged layer would be too large."""
    groups = layer_groups(sizes, count_max=6, size_max_bytes=100)
    assert [len(group) for group in groups] == counts
    assert [index for group in groups for index in group] == list(range(len(sizes)))


def test_long_steps_are_truncated_in_the_history() -> None:
    assert step_text(run_of("RUN make\n")) == "RUN make"
    assert len(step_text(run_of(f"RUN {'x' * 1000}\n"))) == STEP_LENGTH_MAX


def test_apt_simulation_output_is_parsed_strictly() -> None:
    """It comes from a program inside the image, so only a limited number of valid names and versions is accepted."""
    text = (
        "Inst libc6 [2.36-9] (2.36-10 Debian:12.5/stable [amd64])\nInst vim (2:9.0.1378-2 Debian:12/stable [amd64]) []\n"
        "Conf vim (2:9.0.1378-2 Debian:12/stable [amd64])\nInst -oDir=/ (1 x)\nInst a;b (1 x)\nInst ok ($(id) x)\n"
    )
    assert read_simulation(text) == (("libc6", "2.36-10"), ("vim", "2:9.0.1378-2"))
    with pytest.raises(HostError, match="the limit is"):
        read_simulation("".join(f"Inst p{n} (1 x)\n" for n in range(PACKAGE_COUNT_MAX + 1)))


@pytest.fixture
def log(tmp_path_factory: pytest.TempPathFactory) -> Callable[[list[str]], BuildLog]:
    def make(lines: list[str]) -> BuildLog:
        return BuildLog(tmp_path_factory.mktemp("logs") / "a.log", on_line=lines.append, size_max_bytes=1000)

    return make


def test_a_line_before_a_silence_is_shown_after_the_interval(log, monkeypatch) -> None:
    now_s, told = 0.0, []
    monkeypatch.setattr("formation.pack.builder.log.time", SimpleNamespace(monotonic=lambda: now_s))
    with log(told) as build_log:
        build_log.begin_step("1/1 RUN make")
        build_log.write(b"begun\n")
        build_log.flush_if_due()
        assert told == []
        now_s += 1
        build_log.flush_if_due()
        assert told == ["begun"]


def test_the_build_log_is_bounded_and_keeps_the_last_lines(log: Callable[[list[str]], BuildLog]) -> None:
    """The limits cover line length, the number of reported lines and the file size."""
    told: list[str] = []
    with log(told) as build_log:
        build_log.begin_step("1/2 RUN make")
        build_log.write(b"one\ntw")
        build_log.write(b"o\n10 %\r20 %\r\nno end")
        assert build_log.last_lines() == "one\ntwo\n20 %\nno end"
        build_log.begin_step("2/2 RUN yes")
        for _ in range(100):
            build_log.write(b"x" * 1000)
        build_log.write(b"\n" + b"y\n" * 10_000)
        last = build_log.last_lines().split("\n")
    assert last == ["y"] * LAST_LINE_COUNT
    assert max(map(len, told)) <= LINE_LENGTH_MAX
    assert len(told) < 100
    assert build_log.path.read_bytes().startswith(b"\n--- 1/2 RUN make\none\ntwo\n10 %")
    assert build_log.path.stat().st_size < 2500
