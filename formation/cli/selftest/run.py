"""Runs the steps of a self-test, and cleans up however they end."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal

import structlog

from formation.cli.framework.termination import interrupted_by_termination
from formation.cli.selftest.node import NAME
from formation.cli.selftest.scratch import Scratch
from formation.cli.selftest.steps import STEPS, Selftest, Step
from formation.core.config import Value
from formation.core.errors import FormationError
from formation.core.files.mounts import mount_of, read_mounts

CLEAN_UP = "clean-up"
_GENERAL_FIX = (
    "run formation doctor, and look for hardware errors in dmesg; "
    "if neither shows the cause, report a bug with the file of formation selftest --report FILE"
)
# The test's app, VMs, files and logs are gone by the time that the user reads a fix, and its commands take no options.
_USELESS_FIX = re.compile(rf"{NAME}|\blogs?\b|(with|add|use) --|formation (app|backup|compose|init|ps|status|up|vm|volume)\b")


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The outcome of one step."""

    name: str
    mark: Literal["ok", "fail", "skip"]
    text: str
    """The evidence, or the cause of a failure."""
    fix: str = ""
    elapsed_s: float = 0.0


@dataclass(slots=True)
class Run:
    """What a self-test has found."""

    directory: Path
    host: Mapping[str, str] = field(default_factory=dict)
    """What its node has said about the hypervisor; empty if it had none."""
    results: list[Result] = field(default_factory=list)

    @property
    def has_passed(self) -> bool:
        """Whether every step has run and passed."""
        return all(result.mark == "ok" for result in self.results)


@dataclass(frozen=True, slots=True, kw_only=True)
class Observer:
    """Receives the progress of a run."""

    on_start: Callable[[str], None]
    on_result: Callable[[Result], None]
    on_remark: Callable[[str], None]


def run_selftest(settings: Mapping[str, Value], observer: Observer, steps: Sequence[Step] = STEPS) -> Run:
    """Run the steps with the user's settings. Raises HostError if no disk has space for that."""
    # The node's modules that run here would otherwise log to standard output.
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    data_dir = Path(str(settings["node.data_dir"].value)).expanduser()
    with interrupted_by_termination():
        _remove_abandoned(data_dir, observer)
        scratch = Scratch.create(data_dir)
        run, test = Run(scratch.path), Selftest(scratch.path, settings, observer.on_remark)
        try:
            _remark_on_other_disk(scratch.path, data_dir.resolve(), observer)
            for step in steps:
                observer.on_start(step.name)
                run.results.append(_run_step(step, test, run))
                observer.on_result(run.results[-1])
        except KeyboardInterrupt:
            observer.on_remark("interrupted")
            raise
        finally:
            with _ignoring_interrupts():
                run.results.append(_timed(CLEAN_UP, partial(_clean_up, test, scratch)))
            observer.on_result(run.results[-1])
    run.host = test.host
    return run


def _remove_abandoned(data_dir: Path, observer: Observer) -> None:
    for scratch in Scratch.abandoned(data_dir):
        try:
            scratch.remove()
            observer.on_remark(f"removed {scratch.path}, which a killed test had left")
        except FormationError as error:
            observer.on_remark(f"{error.message}; {error.hint}")


def _remark_on_other_disk(directory: Path, data_dir: Path, observer: Observer) -> None:
    mounts = read_mounts()
    used, wanted = mount_of(directory, mounts), mount_of(data_dir, mounts)
    if used.device != wanted.device:
        observer.on_remark(f"this tests the file system at {used.point}; that of your apps, at {wanted.point}, is not tested")


def _run_step(step: Step, test: Selftest, run: Run) -> Result:
    if any(result.name == step.needs and result.mark != "ok" for result in run.results):
        return Result(name=step.name, mark="skip", text=f"not tested: it needs the step {step.needs}")
    result = _timed(step.name, partial(step.run, test))
    warnings = test.node.take_warnings()
    if result.mark == "ok":
        return result
    # The test takes these from the configuration file.
    fix = re.sub(r"formation node --(hypervisor|accelerator) (\S+)", r"set node.\1 to \2 in config.toml", result.fix)
    fix = fix if _is_usable(fix) else _doctors_fix(test) or _GENERAL_FIX
    return replace(result, text="\n".join((result.text, *warnings)), fix=fix)


def _is_usable(fix: str) -> bool:
    return bool(fix) and not _USELESS_FIX.search(fix)


def _timed(name: str, action: Callable[[], str]) -> Result:
    started_s = time.monotonic()
    try:
        result = Result(name=name, mark="ok", text=action())
    except FormationError as error:
        result = Result(name=name, mark="fail", text=error.message, fix=error.hint)
    except OSError as error:
        result = Result(name=name, mark="fail", text=str(error))
    except Exception as error:  # noqa: BLE001 - a bug in one step must not cost the other steps and the report
        result = Result(name=name, mark="fail", text=f"internal error: {type(error).__name__}: {error}")
    return replace(result, elapsed_s=round(time.monotonic() - started_s, 1))


def _doctors_fix(test: Selftest) -> str:
    with suppress(FormationError):
        for finding in test.node.fetch("doctor"):
            if finding["mark"] == "fail" and finding["name"] != "node" and _is_usable(finding["fix"]):
                return f"{finding['text']}: {finding['fix']}"
    return ""


def _clean_up(test: Selftest, scratch: Scratch) -> str:
    test.close()
    scratch.remove()
    return "no process or file of the test is left"


@contextmanager
def _ignoring_interrupts() -> Iterator[None]:
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
