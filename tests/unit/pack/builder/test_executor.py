"""Formfile steps run in the real sandbox on the busybox base. No step needs a network."""

from __future__ import annotations

import re
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from formation.core.errors import FormationError, UsageError
from formation.pack.base.apt import DebianSuite
from formation.pack.base.rootfs import prepare_base
from formation.pack.builder.cache import BuildCache, StepResult
from formation.pack.builder.context import read_context
from formation.pack.builder.executor import BuildStep, StepBuilder
from formation.pack.builder.image import busybox_entries
from formation.pack.builder.log import BuildLog
from formation.pack.builder.plan import BUSYBOX_DIRECTORIES, ContextFile, copied_entries, plan_build
from formation.pack.builder.sandbox.job import DEFAULT_LIMITS, Limits
from formation.pack.formfile.parser import parse_formfile
from formation.pack.fs.cpio import CpioEntry
from formation.pack.fs.erofs_reader import ErofsEntry, read_erofs
from formation.pack.manifest import HistoryStep
from tests.cache import CACHE
from tests.processes import command_lines

HEAD = "NAME a\nFROM busybox\n"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def busybox() -> tuple[CpioEntry, ...]:
    return busybox_entries(prepare_base(CACHE, report=print).initramfs_path)


class BuildDirectory:
    """A node's build directory, with a method to run builds in it."""

    def __init__(self, root: Path, busybox: tuple[CpioEntry, ...]) -> None:
        self.cache, self._busybox = BuildCache(root), busybox
        self.cache.prepare()
        self.steps: list[BuildStep] = []
        self.lines: list[str] = []

    def build(
        self,
        text: str,
        files: tuple[ContextFile, ...] = (),
        limits: Limits = DEFAULT_LIMITS,
        keep_going: Callable[[], None] = lambda: None,
    ) -> tuple[tuple[StepResult, ...], tuple[HistoryStep, ...]]:
        self.steps.clear()
        self.lines.clear()
        plan = plan_build(parse_formfile(HEAD + text, path="F"))
        with BuildLog(self.cache.root / "logs" / "a.log", on_line=self.lines.append, size_max_bytes=1 << 20) as log:
            builder = StepBuilder(
                self.cache,
                suite_of=lambda suite: DebianSuite(self.cache.root, suite),
                log=log,
                report=self.steps.append,
                note=print,
                keep_going=keep_going,
                limits=limits,
            )
            builder.use_busybox_base(self._busybox)
            return builder.build(plan.steps, plan.config, entries_of=lambda copy: tuple(copied_entries(copy, files)))

    def files(self, layers: tuple[StepResult, ...]) -> dict[str, ErofsEntry]:
        return {e.path: e for step in layers for e in read_erofs(self.cache.layer_path(step.layer))}

    def cached(self) -> list[bool]:
        return [step.is_cached for step in self.steps]


@pytest.fixture
def builds(tmp_path: Path, busybox: tuple[CpioEntry, ...]) -> BuildDirectory:
    return BuildDirectory(tmp_path / "build", busybox)


def page(text: bytes) -> tuple[ContextFile, ...]:
    return (ContextFile(path="page", kind="file", data=text),)


def test_builds_are_incremental_and_reproducible(
    builds: BuildDirectory, tmp_path: Path, busybox: tuple[CpioEntry, ...]
) -> None:
    """Steps see earlier results, a second node gets the same layers, and a changed file rebuilds only later steps."""
    text = (
        "USER username:ada\nENV WHO=me\nRUN echo $WHO >/who; date >/var/now; rm /var/now; ln -s /etc /link; id -u ada >/uid\n"
        "COPY --chown=ada --chmod=600 page /link/page\nRUN sort /etc/page /who >/both; stat -c %U /etc/page >>/both\n"
        "RUN test -e /both\nENV LATER=1\n"
    )
    layers, history = builds.build(text, page(b"b\n"))
    assert builds.cached() == [False] * 4
    files = builds.files(layers)
    assert (oct(files["etc/page"].mode), files["etc/page"].user_id) == ("0o100600", 1000)
    assert "link/page" not in files
    assert "var/now" not in files
    assert "dev/null" not in files
    both = builds.cache.tree_path(layers[-2].layer) / "both"
    assert both.read_text() == "b\nme\nada\n"
    assert [step.text[:6] for step in history] == ["RUN ec", "COPY p", "RUN so", "RUN te"]
    assert history[-1].layer is None

    assert builds.build(text, page(b"b\n")) == (layers, history)
    assert builds.cached() == [True] * 4
    other = BuildDirectory(tmp_path / "other", busybox)
    assert other.build(text, page(b"b\n")) == (layers, history)

    changed, _ = builds.build(text, page(b"c\n"))
    assert builds.cached() == [True, False, False, False]
    assert changed[:2] == layers[:2]
    assert changed[2] != layers[2]
    # A step that runs again with the same output does not invalidate later steps.
    builds.build(text.replace("sort /etc", "sort  /etc"), page(b"b\n"))
    assert builds.cached() == [True, True, False, True]


def test_a_file_is_copied_into_a_directory_created_by_an_earlier_step(builds: BuildDirectory, tmp_path: Path) -> None:
    """The file is large enough to be streamed from disk."""
    (tmp_path / "context").mkdir()
    (tmp_path / "context" / "page").write_bytes(b"x" * 1_000_001)
    files = read_context(tmp_path / "context", formfile_path=tmp_path / "F", sources=["."])
    assert files[0].on_disk is not None
    builds.build("RUN mkdir /made\nCOPY page /made\nRUN wc -c </made/page\n", files)
    assert "1000001" in builds.lines


def test_the_plan_knows_the_directories_of_busybox(busybox: tuple[CpioEntry, ...]) -> None:
    """A build without steps decides by this list whether a COPY's target is a directory."""
    assert {entry.name for entry in busybox if stat.S_ISDIR(entry.mode)} == set(BUSYBOX_DIRECTORIES)


def test_a_failed_run_names_the_working_directory(builds: BuildDirectory) -> None:
    """RUN starts in /, unlike in a Dockerfile."""
    with pytest.raises(FormationError) as caught:
        builds.build("WORKDIR /code\nCOPY page .\nRUN cat page\n", page(b"text"))
    assert caught.value.hint.startswith("RUN starts in /, not in WORKDIR; to run there, write RUN cd /code &&")


@pytest.mark.deep("guests")
def test_merged_top_layers_keep_their_deletions(builds: BuildDirectory) -> None:
    steps = [
        "mkdir -p /d/deep; echo 1 >/d/one; echo 1 >/d/deep/one; echo 1 >/gone",
        "echo 2 >/d/two",
        "echo 3 >/three",
        "rm -r /d /gone",
        "mkdir /d; echo 5 >/d/five",
        "mv /three /d/three",
        "echo 7 >/seven",
        "ls -R /d >/seen",
    ]
    layers, history = builds.build("".join(f"RUN {step}\n" for step in steps))
    assert len(layers) == 6
    assert [step.layer for step in history] == [0, 1, 2, 3, 4, 5, 5, 5]
    top = builds.cache.tree_path(layers[-1].layer)
    assert (top / "seen").read_text() == "/d:\nfive\nthree\n"
    again, _ = builds.build(
        "".join(f"RUN {step}\n" for step in steps) + "RUN ls -R /d | diff - /seen; ls /gone /three && exit 1; :\n"
    )
    assert again[:5] == layers[:5]


def test_a_failed_step_reports_its_position_and_cause(builds: BuildDirectory) -> None:
    """The error has the exit status, the last output and the log's path. A failure is not cached."""
    for _ in range(2):
        with pytest.raises(FormationError) as caught:
            builds.build("RUN echo hello; echo wrong >&2; exit 3\n")
        assert re.match(r"F:3:1: the command exited with status 3.*\nhello\nwrong$", caught.value.message, re.DOTALL)
        assert f"{builds.cache.root}/logs/a.log" in caught.value.hint
    assert "hello\nwrong\n" in (builds.cache.root / "logs/a.log").read_text()
    with pytest.raises(UsageError, match=r"^F:3:18: the image has no user named 'bob' at this step$"):
        builds.build("COPY --chown=bob page /page\n", page(b""))
    with pytest.raises(UsageError, match=r"^F:4:6: expected /d to be a file or a directory, not both$"):
        builds.build("RUN touch /d\nCOPY page /d/\n", page(b""))
    with pytest.raises(UsageError, match=r"^F:3:1: expected no INSTALL: busybox has no packages$"):
        builds.build("INSTALL nginx\n")


@pytest.mark.parametrize(
    ("command", "limit", "said"),
    [
        ("f() { f | f & }; f 2>/dev/null; sleep 60", {}, "started more than 200 processes"),
        ("i=0; while :; do dd if=/dev/zero of=/f$i bs=1M count=9 2>/dev/null; i=$((i+1)); done", {}, "wrote more than 60MiB"),
        ("i=0; while :; do : >/f$i; i=$((i+1)); done", {}, "created more than 3,000 files"),
        ("x=$(dd if=/dev/zero bs=1M count=300 2>/dev/null | tr '\\0' x); sleep 60", {}, "used more than 100MiB of memory"),
        ("sleep 60 & sleep 60", {"time_s": 1.0}, "took longer than 1.0s"),
    ],
)
def test_a_step_that_exceeds_a_limit_is_killed(
    builds: BuildDirectory, command: str, limit: dict[str, float], said: str
) -> None:
    known = {"process_count": 200, "disk_bytes": 60 << 20, "file_count": 3000, "memory_bytes": 100 << 20}
    with pytest.raises(FormationError, match=f"F:3:1: the step {said}"):
        builds.build(f"RUN {command}\n", limits=Limits(**(known | limit)))  # type: ignore[arg-type]


def test_a_copy_cannot_escape_the_image_through_links(builds: BuildDirectory, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    layers, _ = builds.build(
        f"RUN mkdir -p {outside}; ln -s /../../../..{outside} /way; ln -s {outside}/page /file\n"
        "COPY page /way/page\nCOPY page /file\n",
        page(b"hello"),
    )
    assert not list(outside.iterdir())
    files = builds.files(layers)
    assert {str(outside / "page")[1:], "file"} <= files.keys()
    assert "way/page" not in files


def test_a_command_is_isolated_from_the_host(builds: BuildDirectory) -> None:
    """It gets no host mounts, devices, processes, network or privileges. On the host, an unmapped user owns its
    setuid files.
    """
    layers, _ = builds.build(
        "RUN ! mknod /disk b 8 0 && ! mount -t tmpfs x /tmp && ! unshare -U true && ! unshare -m true && ! chroot /proc/1/root"
        " && ! cat /proc/1/environ && kill -9 1\n"
        "RUN test $(wc -l </proc/net/route) = 1 && grep 'CapEff:.00000000800400fb$' /proc/self/status\n"
        "RUN ls /proc | grep -c '^[0-9]' >/count; ls / >/names; cut -d' ' -f5 /proc/self/mountinfo >/mounts\n"
        "RUN cp /bin/busybox /su; chmod 4755 /su; ln -s /../../../../etc/hostname /out\n"
    )
    files = builds.files(layers)
    assert oct(files["su"].mode) == "0o104755"
    assert files["su"].user_id == 0
    tree = builds.cache.tree_path(layers[0].layer)
    assert int((tree / "count").read_text()) < 8
    assert not {"home", "work", "root"} & set((tree / "mounts").read_text().replace("/", "").split())
    assert (builds.cache.tree_path(layers[1].layer) / "su").stat().st_uid not in (0, 1000)


def test_a_cancelled_build_kills_its_processes(builds: BuildDirectory) -> None:

    class EnoughError(Exception):
        pass

    def stop_when_it_runs() -> None:
        if "begun" in builds.lines:
            raise EnoughError

    with pytest.raises(EnoughError):
        builds.build("RUN echo begun; sleep 543210\n", keep_going=stop_when_it_runs)
    assert not [command for command in command_lines().values() if b"543210" in command]
