"""Finds what a build plan accepts but its author probably did not mean."""

from __future__ import annotations

from collections.abc import Sequence

from formation.pack.builder.plan import BuildPlan, ContextFile
from formation.pack.formfile.model import Copy, Run

# One screen.
WARNING_COUNT_MAX = 20


def build_warnings(plan: BuildPlan, files: Sequence[ContextFile]) -> list[str]:
    """The warnings of the Formfile, and those about small scripts that the image may run but Linux cannot start."""
    commands = " ".join([*plan.config.entrypoint, *(step.command for step in plan.steps if isinstance(step, Run))])
    with_mode = {step.source for step in plan.steps if isinstance(step, Copy) and (step.mode or 0) & 0o111}
    warnings = list(plan.warnings)
    for file in files:
        fault = _script_fault(file.data)
        if fault and (file.executable or file.path in with_mode or file.path.rpartition("/")[2] in commands):
            warnings.append(f"{file.path} {fault}")
    return warnings[:WARNING_COUNT_MAX]


def _script_fault(data: bytes) -> str:
    if data.startswith(b"#!") and data.partition(b"\n")[0].endswith(b"\r"):
        return 'has CRLF line ends, so running it fails with "No such file or directory"; save it with LF line ends'
    if data.startswith(b"\xef\xbb\xbf#!"):
        return "has a byte order mark before #!, so Linux does not recognize it as a script; save it without one"
    return ""
