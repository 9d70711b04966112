"""Runs the steps of a Formfile, reusing cached results.

The layer stack starts with the base. Each step has a cache key that covers all its inputs. On a miss, a sandboxed worker runs
the step on top of the stack and its layer is pushed. A changed step therefore reruns all later steps, unless it produces the
same layer as before. Finally, the top layers are merged if there are more than a guest can mount.

Builds run one at a time, and everything here blocks.
"""

from __future__ import annotations

import shlex
import stat
import tarfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.pack.base.apt import DebianSuite
from formation.pack.builder.cache import BuildCache, StepResult
from formation.pack.builder.cache_keys import (
    Step,
    accounts_key,
    base_key,
    copy_key,
    files_digest,
    install_key,
    layer_groups,
    run_environment,
    run_key,
    single_name,
    step_text,
)
from formation.pack.builder.layers import BuildStack
from formation.pack.builder.log import BuildLog
from formation.pack.builder.packages import DebianPackages, at_position
from formation.pack.builder.sandbox.job import (
    DEFAULT_LIMITS,
    Limits,
    MakeAccounts,
    MergeTrees,
    RunCommand,
    WriteFiles,
)
from formation.pack.formfile.model import Copy, Install, Run
from formation.pack.fs.cpio import CpioEntry
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES, LAYER_COUNT_MAX, HistoryStep, ImageConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class BuildStep:
    """The progress of a build, for display."""

    index: int
    """Starts at 1."""
    count: int
    text: str
    is_cached: bool


class StepBuilder:
    """Builds the layers of one image.

    Args:
      suite_of: returns the package source of a Debian suite.
      report: called when a step starts or is found in the cache.
      note: called with a description of what a step is waiting for.
      keep_going: raises if the build was cancelled.
      limits: resource limits of each step.
    """

    def __init__(
        self,
        cache: BuildCache,
        *,
        suite_of: Callable[[str], DebianSuite],
        log: BuildLog,
        report: Callable[[BuildStep], None],
        note: Callable[[str], None],
        keep_going: Callable[[], None],
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self._cache, self._log, self._report = cache, log, report
        self._stack = BuildStack(cache, log=log, keep_going=keep_going, limits=limits)
        self._packages = DebianPackages(self._stack, suite_of=suite_of, note=note)
        self._workdir = "/"

    # ---- the base

    def use_base(self, layers: Sequence[Path]) -> None:
        """Start from a base's layers, lowest first. Of a repeated one, only the highest has an effect."""
        self._stack.steps = list(dict.fromkeys(map(self._stack.adopt, reversed(layers))))[::-1]

    def use_busybox_base(self, entries: Sequence[CpioEntry]) -> None:
        """Start from the busybox userland of the initramfs, whose files are `entries`."""
        key = base_key("busybox", files_digest(entries))
        found = self._cache.find(key) or self._stack.make(WriteFiles(), key=key, feed=archive(entries))
        self._stack.tree_of(found)
        self._stack.floor = found

    @property
    def layers(self) -> tuple[str, ...]:
        """Digests of the layers in the stack, lowest first."""
        return self._stack.layers

    def debian_layer(self, suite: str) -> Path:
        """Return the layer of a minimal Debian, building it if necessary."""
        return self._packages.debian_layer(suite)

    # ---- the steps

    def build(
        self, steps: Sequence[Step], config: ImageConfig, *, entries_of: Callable[[Copy], Sequence[CpioEntry]]
    ) -> tuple[tuple[StepResult, ...], tuple[HistoryStep, ...]]:
        """Run the steps. Return the image's layers, lowest first, and its history.

        Args:
          entries_of: returns the files that a COPY adds.

        Raises:
          UsageError: a step is invalid. The message has its position.
          FormationError: a command failed or exceeded a limit. The error has its last output and the log's path.
          HostError: this host cannot build.
        """
        self._workdir = config.workdir
        tops: list[tuple[str, int | None]] = []
        if config.users and steps:
            self._add_accounts(config, is_finished=False)
        for index, step in enumerate(steps, start=1):
            made = self._do(step, BuildStep(index=index, count=len(steps), text=step_text(step), is_cached=False), entries_of)
            if made.layer:
                self._stack.steps.append(made)
            tops.append((step_text(step), len(self._stack.steps) - 1 if made.layer else None))
        self._add_accounts(config, is_finished=True)
        groups = layer_groups(
            [step.size_bytes for step in self._stack.steps], count_max=LAYER_COUNT_MAX, size_max_bytes=BLOB_SIZE_MAX_BYTES
        )
        layers, self._stack.steps = self._stack.steps, []
        index_of: dict[int | None, int] = {}
        for group in groups:
            self._merge([layers[index] for index in group])
            index_of |= dict.fromkeys(group, len(self._stack.steps) - 1)
        return tuple(self._stack.steps), tuple(HistoryStep(text, index_of.get(top)) for text, top in tops)

    def _do(self, step: Step, shown: BuildStep, entries_of: Callable[[Copy], Sequence[CpioEntry]]) -> StepResult:
        match step:
            case Run():
                key = run_key(step, self._stack.layers)
                return self._find(key, shown) or self._run(step, key, shown)
            case Install():
                return self._install(step, shown)
            case Copy():
                entries = entries_of(step)
                key = copy_key(step, entries, self._stack.layers)
                found = self._find(key, shown)
                if found is None:
                    self._begin(shown)
                    action = WriteFiles(owner=step.owner, group=step.group, single_name=single_name(step, entries))
                    with at_position(step.place):
                        found = self._stack.make(action, key=key, feed=archive(entries))
                return found

    def _run(self, step: Run, key: str, shown: BuildStep) -> StepResult:
        self._begin(shown)
        argv = ("/bin/sh", "-c", step.command)
        return self._stack.make(
            RunCommand(argv=argv, env=run_environment(step), network=step.network),
            key=key,
            place=step.place,
            hint=_run_hint(step, workdir=self._workdir),
        )

    def _install(self, step: Install, shown: BuildStep) -> StepResult:
        suite, index = self._packages.find_index(step)
        key = install_key((*sorted(step.packages), index), self._stack.layers)
        found = self._find(key, shown)
        if found is None:
            self._begin(shown)
            found = self._packages.install(step, suite)
            self._cache.note(key, found)
        return found

    def _add_accounts(self, config: ImageConfig, *, is_finished: bool) -> None:
        key = accounts_key(config, self._stack.layers, is_finished=is_finished)
        found = self._cache.find(key)
        if found is None:
            found = self._stack.make(MakeAccounts(config=config, is_finished=is_finished), key=key)
        if found.layer:
            self._stack.steps.append(found)

    def _merge(self, layers: Sequence[StepResult]) -> None:
        """Put consecutive layers on the stack as one."""
        key = base_key("merged", [s.layer for s in self._stack.steps], [s.layer for s in layers])
        found = layers[0] if len(layers) == 1 else self._cache.find(key)
        if found is None:
            self._log.begin_step(f"merge {len(layers)} layers")
            found = self._stack.make(MergeTrees(trees=tuple(self._stack.tree_of(s) for s in reversed(layers))), key=key)
        if found.layer:
            self._stack.steps.append(found)

    # ---- workers

    def _begin(self, shown: BuildStep) -> None:
        self._log.begin_step(f"{shown.index}/{shown.count} {shown.text}")
        self._report(shown)

    def _find(self, key: str, shown: BuildStep) -> StepResult | None:
        found = self._cache.find(key)
        if found is not None:
            self._log.flush()
            self._report(BuildStep(index=shown.index, count=shown.count, text=shown.text, is_cached=True))
        return found


def _run_hint(step: Run, *, workdir: str) -> str:
    """List the differences from Docker that may explain a failed command."""
    hints = []
    if workdir != "/" and not step.command.startswith("cd "):
        hints.append(f"RUN starts in /, not in WORKDIR; to run there, write RUN cd {shlex.quote(workdir)} && …")
    if not step.network:
        hints.append("RUN has no network access by default; to enable it, write RUN --network …")
    return "; ".join(hints)


def archive(entries: Sequence[CpioEntry]) -> Iterator[bytes]:
    """Stream the entries as a tar archive."""
    for entry in entries:
        member = tarfile.TarInfo(entry.name)
        member.mode = stat.S_IMODE(entry.mode)
        if stat.S_ISDIR(entry.mode):
            member.type = tarfile.DIRTYPE
        elif stat.S_ISLNK(entry.mode):
            member.type, member.linkname = tarfile.SYMTYPE, entry.data.decode()
        else:
            member.size = entry.size_bytes
        yield member.tobuf(tarfile.PAX_FORMAT)
        if member.isreg():
            yield from entry.chunks()
            yield bytes(-entry.size_bytes % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)
