"""`formation vm exec`, `cp` and `top`, with programs that run on this machine instead of in a guest."""

from __future__ import annotations

import io
import os
import queue
import signal
import subprocess
import sys
import tarfile
import threading
from base64 import urlsafe_b64decode
from pathlib import Path
from typing import Protocol

import pytest

from formation.cli.guest.copy import GuestPath, parse_copy_path
from formation.cli.guest.exec import _forwarded
from formation.cli.guest.usage import Sample, parse_sample, usage_between
from formation.client.vms.copy import _unpack
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError
from formation.core.files.safe_tar import Unpacker
from formation.core.intent import parse_intent
from tests.unit.cli.fake_node import FakeNode

OWN = KeyPair(b"\x01" * 32).account_id
"""The account of the `home` fixture."""


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


def test_exec_passes_on_the_programs_output_and_exit_status(run: _Run, node: FakeNode) -> None:
    """stdout and stderr stay separate, and the permit is for `vm.exec`."""
    vm = node.add_vm("web", owner=OWN)
    result = run("vm", "exec", "web", "--", "sh", "-c", 'echo "$A"; echo err >&2; exit 42', "-e")
    assert (result.status, result.out, result.err) == (42, "\n", "err\n")
    assert run("vm", "exec", "-e", "A=x y", "web", "--", "sh", "-c", 'echo "$A"').out == "x y\n"
    permit = parse_intent(urlsafe_b64decode(node.permits[0])).intent
    assert (permit.verb, permit.object_id) == ("vm.exec", vm["vm_id"])


def test_a_name_resolves_only_to_the_accounts_own_vm(run: _Run, node: FakeNode) -> None:
    """Otherwise another account could reuse the name, grant a role on its VM, and receive the user's input."""
    theirs = node.add_vm("web", letter="b")
    refused = run("vm", "exec", "web", "--", "true")
    assert (refused.status, theirs["vm_id"] in refused.err) == (125, True)
    assert run("vm", "exec", theirs["vm_id"], "--", "true").status == 0
    node.add_vm("web", owner=OWN)
    assert run("vm", "exec", "web", "--", "true").status == 0
    assert parse_intent(urlsafe_b64decode(node.permits[-1])).intent.object_id == "vm-" + "a" * 16


def test_exec_failures_have_their_own_exit_status(run: _Run, node: FakeNode) -> None:
    """A lost node or a missing VM must not look like the program's exit status."""
    node.add_vm("web", owner=OWN)
    result = run("vm", "exec", "web", "--", "lost")
    assert (result.status, result.err) == (125, "Error: node n2 is unreachable\nHint: formation status\n")
    assert run("vm", "exec", "none", "--", "true").status == 125
    assert run("vm", "exec", "web").status == 2
    assert run("vm", "exec", "-t", "web", "--", "true").status == 2


def formation(*arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "formation", *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )


def test_large_data_is_piped_in_both_directions(node: FakeNode) -> None:
    """The data is larger than any flow-control window."""
    node.add_vm("web", owner=OWN)
    data = os.urandom(3_000_000)
    process = formation("vm", "exec", "-i", "web", "--", "cat")
    assert process.communicate(data) == (data, b"")
    assert process.returncode == 0


@pytest.mark.slow
def test_ctrl_c_is_forwarded_to_the_program(node: FakeNode) -> None:
    """A second Ctrl-C ends the command itself."""
    node.add_vm("web", owner=OWN)
    process = formation("vm", "exec", "web", "--", "sh", "-c", "trap 'exit 9' INT; echo on; while :; do sleep 0.1; done")
    assert process.stdout is not None
    assert process.stdout.readline() == b"on\n"
    process.send_signal(signal.SIGINT)
    assert process.wait() == 9
    process = formation(
        "vm", "exec", "web", "--", "sh", "-c", "trap 'echo got' INT; echo on; for i in $(seq 100); do sleep 0.1; done"
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"on\n"
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == b"got\n"
    process.send_signal(signal.SIGINT)
    assert process.wait() == 130


def test_a_signal_is_forwarded_while_the_main_thread_holds_the_connections_lock() -> None:
    """The reading thread of a TLS connection holds a lock that sending needs."""
    lock, sent = threading.Lock(), queue.SimpleQueue[bool]()
    with _forwarded(signal.SIGWINCH, lambda: sent.put(lock.acquire(timeout=10))):
        with lock:
            signal.raise_signal(signal.SIGWINCH)
        assert sent.get(timeout=30)


@pytest.mark.slow
def test_input_that_cannot_be_read_ends_the_command_with_an_error(node: FakeNode) -> None:
    """Reading the start of a process's memory fails as a damaged disk does."""
    node.add_vm("web", owner=OWN)
    with open("/proc/self/mem", "rb") as unreadable:
        command = [sys.executable, "-m", "formation", "vm", "exec", "-i", "web", "--", "timeout", "20", "cat"]
        done = subprocess.run(command, stdin=unreadable, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.splitlines()[0]) == (125, "Error: cannot read the standard input: Input/output error")


def test_cp_copies_in_both_directions(run: _Run, node: FakeNode, home: Path) -> None:
    """Files keep their names in a target directory. Modes and links are kept."""
    node.add_vm("web", owner=OWN)
    site, there, back = home / "site", home / "there", home / "back"
    for directory in (site / "css", there, back):
        directory.mkdir(parents=True)
    (site / "css" / "a.css").write_text("a")
    (site / "run").write_text("#!/bin/sh\n")
    (site / "run").chmod(0o755)
    (site / "inner").symlink_to("css/a.css")
    (site / "outer").symlink_to("/etc/passwd")
    assert run("vm", "cp", "site", f"web:{there}").status == 0
    assert run("vm", "cp", "site/run", f"web:{there}/new").status == 0
    assert (there / "new").read_text() == "#!/bin/sh\n"
    result = run("vm", "cp", f"web:{there}/site", "back")
    assert result.status == 0, result.err
    assert (back / "site" / "inner").read_text() == "a"
    assert (back / "site" / "run").stat().st_mode & 0o777 == 0o755
    assert (back / "site" / "outer").readlink() == Path("/etc/passwd")
    assert run("vm", "cp", f"web:{there}/new", "back/renamed").status == 0
    assert (back / "renamed").read_text() == "#!/bin/sh\n"


def test_cp_ends_after_any_failure_to_read(run: _Run, node: FakeNode, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The guest's tar would otherwise wait for the rest of the archive."""
    node.add_vm("web", owner=OWN)
    (home / "site").mkdir()

    def fail(*_: object, **__: object) -> None:
        raise RecursionError("too deep")

    monkeypatch.setattr(tarfile.TarFile, "addfile", fail)
    result = run("vm", "cp", "site", f"web:{home / 'there'}")
    assert (result.status, result.err.splitlines()[0]) == (1, "Error: cannot read the files to copy: too deep")


def test_a_link_is_copied_under_its_own_name(run: _Run, node: FakeNode, home: Path) -> None:
    """The guest's file with the name of the link's target stays as it is."""
    node.add_vm("web", owner=OWN)
    (home / "there").mkdir()
    (home / "there" / "v2.conf").write_text("precious")
    (home / "v2.conf").write_text("new")
    (home / "app.conf").symlink_to("v2.conf")
    assert run("vm", "cp", "app.conf", f"web:{home / 'there'}").status == 0
    assert (home / "there" / "app.conf").readlink() == Path("v2.conf")
    assert (home / "there" / "v2.conf").read_text() == "precious"


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("web:/no/such/file .", 1, "copy failed in the guest"),
        ("none web:/tmp", 5, "none does not exist"),
        ("site web:/no/such/folder/", 5, "directory /no/such/folder/ does not exist"),
        ("site web:/no/such/folder/x", 1, "copy failed in the guest"),
        ("web:/ .", 2, "no file name"),
        ("web:/etc/hostname none/x", 5, "directory none does not exist"),
        ("site back", 2, "the target must be in a guest"),
        ("web:/a web:/b", 2, "the target must be in a guest"),
        ("site", 2, "the target must be in a guest"),
    ],
)
def test_cp_errors_name_their_cause(line: str, status: int, text: str, run: _Run, node: FakeNode, home: Path) -> None:
    node.add_vm("web", owner=OWN)
    (home / "site").mkdir()
    result = run("vm", "cp", *line.split())
    assert (result.status, text in result.err) == (status, True), result.err


def test_only_a_name_and_a_colon_start_a_guest_path() -> None:
    assert parse_copy_path("web:/a:b") == GuestPath("web", "/a:b")
    assert parse_copy_path("web:") == GuestPath("web", ".")
    assert parse_copy_path("./a:b") == Path("a:b")
    assert parse_copy_path("/a:b") == Path("/a:b")
    assert parse_copy_path(":a") == Path(":a")


@pytest.mark.parametrize("name", ["other", "../x", "/x", "x/../../y", "", ".bashrc", "x/link/y"])
def test_a_guest_can_write_only_the_requested_path(name: str, tmp_path: Path) -> None:
    (tmp_path / "in" / "x").mkdir(parents=True)
    (tmp_path / "in" / "x" / "link").symlink_to(tmp_path)
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        member = tarfile.TarInfo(name)
        member.size = 1
        archive.addfile(member, io.BytesIO(b"!"))
    data.seek(0)
    before = sorted(tmp_path.rglob("*"))
    with tarfile.open(fileobj=data) as archive, pytest.raises(FormationError):
        _unpack(archive, Unpacker(tmp_path / "in", what="archive", keeps_links=True), "x", "x", print)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_guest_can_hard_link_only_to_files_that_it_sends(tmp_path: Path) -> None:
    """A hard link to an existing local file would leak that file wherever the copy goes."""
    (tmp_path / "x.key").write_text("secret")
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        member = tarfile.TarInfo("x")
        member.type, member.linkname = tarfile.LNKTYPE, ".key"
        archive.addfile(member)
    data.seek(0)
    with tarfile.open(fileobj=data) as archive, pytest.raises(FormationError, match="not requested"):
        _unpack(archive, Unpacker(tmp_path, what="archive", keeps_links=True), "x", "x", print)
    assert [path.name for path in tmp_path.iterdir()] == ["x.key"]


def test_device_files_from_a_guest_are_skipped_with_a_warning(tmp_path: Path) -> None:
    data = io.BytesIO()
    noted: list[str] = []
    with tarfile.open(fileobj=data, mode="w") as archive:
        for type_ in (tarfile.CHRTYPE, tarfile.BLKTYPE, tarfile.FIFOTYPE):
            member = tarfile.TarInfo("x")
            member.type = type_
            archive.addfile(member)
    data.seek(0)
    with tarfile.open(fileobj=data) as archive:
        _unpack(archive, Unpacker(tmp_path, what="archive", keeps_links=True), "x", "x", noted.append)
    assert len(noted) == 3
    assert list(tmp_path.iterdir()) == []


BEFORE = (
    "load 0.10 0.20 0.30\ncpu 100 1000 2\nmemory 1000 400\ndisk 5000 1000\nprocess 1 0 S 10 500 sh\nprocess 7 0 I 1 0 kworker\n"
)
AFTER = BEFORE.replace("cpu 100 1000 2", "cpu 150 1100 2").replace("process 1 0 S 10", "process 1 0 R 60")


def test_two_samples_make_a_rate() -> None:
    """CPU use is a percentage of one processor. Kernel threads are omitted."""
    use = usage_between(parse_sample(BEFORE.split("\n")), parse_sample(AFTER.split("\n")))
    assert use["cpu_percent"] == 100.0
    assert (use["memory_used_bytes"], use["disk_bytes"], use["load"]) == (600 * 1024, 5000 * 1024, [0.1, 0.2, 0.3])
    assert use["processes"] == [
        {"pid": 1, "uid": 0, "state": "R", "cpu_percent": 100.0, "memory_bytes": 500 * 1024, "name": "sh"}
    ]


@pytest.mark.parametrize(
    "text", ["", "cpu\nload\nprocess", "cpu a b c\nload ² x", "process 1 0 S -1 5 x", "memory " + "9" * 99 + " 1"]
)
def test_a_malformed_sample_is_ignored(text: str) -> None:
    sample = parse_sample(text.split("\n"))
    assert sample == Sample()
    assert usage_between(sample, sample) == {"processes": []}


@pytest.mark.slow
def test_exec_ends_quietly_when_its_reader_closes_the_pipe(node: FakeNode) -> None:
    node.add_vm("web", owner=OWN)
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "formation", "vm", "exec", "web", "--", "echo", "x"]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert (done.returncode, done.stderr) == (1, b"")
