"""Cache keys of build steps.

A key is a hash of the layers below the step, its instruction, its files, its variables and the builder's version. Layers are
content-addressed, so a step that reruns with the same output does not invalidate later steps.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Sequence

from formation.core.codec import encode
from formation.pack.formfile.model import Copy, Install, Run
from formation.pack.fs.cpio import CpioEntry
from formation.pack.manifest import STEP_LENGTH_MAX, ImageConfig

# Increment this when the same step should give different output, or when `StepResult` changes.
STEP_VERSION = 2
SOURCE_DATE_EPOCH = 315532800
"""1980-01-01, the earliest time that zip supports. Programs embed it in files; during a build, the files' own mtimes are 0."""

Step = Run | Install | Copy


PATH_DEFAULT = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_ENVIRONMENT = {
    "PATH": PATH_DEFAULT,
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "SOURCE_DATE_EPOCH": str(SOURCE_DATE_EPOCH),
}
INSTALL_ENVIRONMENT = _ENVIRONMENT | {"DEBIAN_FRONTEND": "noninteractive"}


def run_environment(step: Run) -> dict[str, str]:
    """Return a RUN step's environment."""
    return _ENVIRONMENT | dict(step.env)


def run_key(step: Run, below: Sequence[str]) -> str:
    """Return the key of a RUN on these layers, lowest first."""
    return _key(below, ["run", step.command, step.network, sorted(run_environment(step).items())])


def install_key(packages: Sequence[object], below: Sequence[str]) -> str:
    """Return the key of an INSTALL, from the requested packages plus either the index digest or the resolved versions."""
    return _key(below, ["install", list(packages), sorted(INSTALL_ENVIRONMENT.items())])


def copy_key(step: Copy, entries: Sequence[CpioEntry], below: Sequence[str]) -> str:
    """Return the key of a COPY of these entries."""
    return _key(below, ["copy", step.owner, step.group, files_digest(entries), single_name(step, entries)])


def single_name(step: Copy, entries: Sequence[CpioEntry]) -> str:
    """If a COPY puts one file at exactly its target, return the name to use in case the target is a directory."""
    is_single = len(entries) == 1 and not stat.S_ISDIR(entries[0].mode) and entries[0].name == step.target.strip("/")
    return step.source.rpartition("/")[2] if is_single else ""


def files_digest(entries: Sequence[CpioEntry]) -> str:
    """Hash the names, modes and content of the entries."""
    return hashlib.sha256(encode([[e.name, e.mode, e.sha256] for e in entries])).hexdigest()


def accounts_key(config: ImageConfig, below: Sequence[str], *, is_finished: bool) -> str:
    """Return the key of the step that creates users and login files."""
    users = [user if is_finished else [user.name, user.shell, user.groups, user.sudo] for user in config.users]
    return _key(below, ["accounts", users, config.env if is_finished else [], config.workdir if is_finished else ""])


def base_key(*parts: object) -> str:
    """Return the key of a layer with nothing below it."""
    return _key((), list(parts))


def _key(below: Sequence[str], instruction: list[object]) -> str:
    return hashlib.sha256(encode([STEP_VERSION, list(below), instruction])).hexdigest()


def step_values(step: Step) -> list[object]:
    """Return a step's fields for hashing, without its source position."""
    match step:
        case Run():
            return ["run", step.command, step.network, step.env]
        case Install():
            return ["install", step.packages]
        case Copy():
            return ["copy", step.source, step.target, step.into_directory, step.owner, step.group, step.mode]


def step_text(step: Step) -> str:
    """Format a step as in the Formfile, truncated for display."""
    match step:
        case Run():
            text = f"RUN {'--network ' if step.network else ''}{step.command}"
        case Install():
            text = f"INSTALL {' '.join(step.packages)}"
        case Copy():
            text = f"COPY {step.source} {step.target}{'/' if step.into_directory and step.target != '/' else ''}"
    return text if len(text) <= STEP_LENGTH_MAX else text[: STEP_LENGTH_MAX - 1] + "…"


def layer_groups(sizes_bytes: Sequence[int], *, count_max: int, size_max_bytes: int) -> list[range]:
    """Group consecutive layers, lowest first, so that at most `count_max` remain when each group is merged.

    The top layers are merged, because the lower ones change least often. A group that would be too large ends, and the next one
    starts below it.
    """
    # A merged layer can be a tenth larger than its parts, because large layers use a faster compressor.
    for limit_bytes in (size_max_bytes * 9 // 10, size_max_bytes, sum(sizes_bytes)):
        groups = [range(index, index + 1) for index in range(len(sizes_bytes))]
        for index in reversed(range(len(groups) - 1)):
            joined = range(index, groups[index + 1].stop)
            if len(groups) > count_max and sum(sizes_bytes[index : joined.stop]) <= limit_bytes:
                groups[index : index + 2] = [joined]
        if len(groups) <= count_max:
            break
    return groups
