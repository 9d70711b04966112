"""The checks of `./bootstrap kvm` can fail, and its report hides nothing. The suites themselves are in no tier."""

from __future__ import annotations

import os
import re
from functools import partial
from types import SimpleNamespace

import pytest

from formation.client.facts import Finished
from tests.kvm import outer
from tests.kvm.__main__ import build_image, follow_suite, verdict
from tests.kvm.control import run_control
from tests.kvm.lab import check_kvm
from tests.kvm.run import CONTROL_BEGINS, run_steps
from tests.kvm.suites import check_log

LOG = b"".join(f"A {number:090}\n".encode() for number in range(1, 11))


def guest(*outputs: str) -> SimpleNamespace:
    replies = iter(outputs)
    return SimpleNamespace(name="web", run=lambda *_: Finished(status=0, output=next(replies).encode(), errors=b""))


def test_the_guest_must_see_kvm_and_the_right_hypervisor() -> None:
    check_kvm(guest("kvm-clock acpi_pm", "QEMU"), "qemu")
    with pytest.raises(AssertionError, match="does not run on KVM"):
        check_kvm(guest("tsc hpet acpi_pm", "QEMU"), "qemu")
    with pytest.raises(AssertionError, match="runs on QEMU, not on Cloud Hypervisor"):
        check_kvm(guest("kvm-clock", "QEMU"), "cloud-hypervisor")


@pytest.mark.parametrize(
    "log",
    [LOG[1:], LOG[:-1], LOG[:200] + LOG[293:], LOG[:200] + b"\0" + LOG[200:], LOG[:400] + LOG[200:]],
    ids=["no start", "no end", "gap", "foreign byte", "long repetition"],
)
def test_a_damaged_log_fails(log: bytes) -> None:
    with pytest.raises(AssertionError, match="the log"):
        check_log(log, "A", 10, repeat_max_bytes=100)


def test_a_repeated_chunk_passes_only_where_it_is_allowed() -> None:
    repeated = b"boot\n" + LOG[:300] + LOG[200:] + b"later\n"
    check_log(repeated, "A", 10, repeat_max_bytes=100)
    with pytest.raises(AssertionError, match="off by 100 bytes"):
        check_log(repeated, "A", 10, repeat_max_bytes=0)


def test_every_step_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    """A failed step fails the suite, and only a failed setup keeps later steps from running."""
    good, bad = ("good", lambda _: None), ("bad", lambda _: check_log(b"", "A", 1, repeat_max_bytes=0))
    assert run_steps(None, "one", setup=[good], steps=[good])
    assert not run_steps(None, "two", setup=[], steps=[bad, good])
    assert not run_steps(None, "three", setup=[bad], steps=[good])
    results = [line.split()[2] for line in capsys.readouterr().out.splitlines()]
    assert results == ["ok", "ok", "FAILED", "ok", "FAILED", "NOT"]


@pytest.mark.parametrize(
    ("outputs", "expected"),
    [
        ([b"outer: alive\r\nouter: exit 0\r\n"], "passed"),
        ([b"outer: outer: alive\r\nexit 0\r\n"], "passed"),
        ([b"outer: exit 1\r\n"], "FAILED"),
        ([b"", b"outer: exit 0\r\n"], "passed"),
        ([b"outer: exit 4\r\n"], "FAILED; .* suspect Formation"),
        ([b"outer: exit 3\r\n"], "FAILED; .* this machine is at fault"),
        ([CONTROL_BEGINS.encode() + b"\r\n"], "FAILED; .* this machine is at fault"),
        ([b"", b"", b""], "FAILED: the emulated machine did not finish; .* this machine is at fault"),
        ([b"", b"", b"outer: exit 4\r\n"], "FAILED: the emulated machine did not finish; .* suspect Formation"),
    ],
)
def test_only_a_failure_of_the_emulated_machine_is_retried(outputs: list[bytes], expected: str) -> None:
    attempts = iter(outputs)

    def run_suite(*_: str) -> int:
        reader, writer = os.pipe()
        os.write(writer, next(attempts))
        os.close(writer)
        with open(reader, "rb") as output:
            return follow_suite(partial(outer.follow, output.fileno(), timeout_s=60))

    assert re.fullmatch(expected, verdict(run_suite))
    assert not list(attempts)


@pytest.mark.vm
@pytest.mark.deep("vms")
@pytest.mark.timeout(900)
def test_the_control_tells_a_sound_guest_from_one_that_resets(tmp_path, monkeypatch, capsys) -> None:
    build_image(tmp_path / "image.tar")
    control = partial(run_control, tmp_path / "image.tar", tmp_path, accelerator="tcg", boot_count=1, work_s=2)
    assert control(), (tmp_path / "control-1.log").read_text()
    monkeypatch.setattr("tests.kvm.control._INIT", "#!/base/bin/busybox sh\n/base/bin/busybox reboot -f\n")
    assert not control()
    assert "the guest reset itself" in capsys.readouterr().out
