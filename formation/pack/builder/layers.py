"""The layer stack of a running build."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from formation.core.errors import FormationError, UsageError
from formation.core.units import format_size
from formation.pack.builder.cache import BuildCache, StepResult
from formation.pack.builder.log import BuildLog
from formation.pack.builder.sandbox.idmap import chown_to_image_root
from formation.pack.builder.sandbox.job import Action, Job, Limits, Outcome, UnpackLayer
from formation.pack.builder.sandbox.runner import run_job
from formation.pack.formfile.lexer import Place
from formation.pack.manifest import BLOB_SIZE_MAX_BYTES
from formation.pack.store.caches import mark_used


class BuildStack:
    """The layers built so far, and the jobs that run on top of them. All methods block.

    Args:
      keep_going: raises if the build was cancelled.
      limits: resource limits of each step.
    """

    def __init__(self, cache: BuildCache, *, log: BuildLog, keep_going: Callable[[], None], limits: Limits) -> None:
        self.cache, self.log, self._keep_going, self._limits = cache, log, keep_going, limits
        self.steps: list[StepResult] = []
        """Lowest first."""
        self.floor: StepResult | None = None
        """A tree below all layers that is not part of the image."""

    @property
    def layers(self) -> tuple[str, ...]:
        """Digests of the layers in the stack, lowest first."""
        return (*((self.floor.layer,) if self.floor else ()), *(step.layer for step in self.steps))

    def trees(self) -> tuple[str, ...]:
        """Return the trees of all layers, highest first. overlayfs rejects a repeated one, which hides itself anyway."""
        steps = (*((self.floor,) if self.floor else ()), *self.steps)
        return tuple(dict.fromkeys(self.tree_of(step) for step in reversed(steps)))

    def adopt(self, path: Path) -> StepResult:
        """Add an external layer file to the cache."""
        digest = self.cache.digest_of(path)
        kept = self.cache.layer_path(digest)
        if not kept.exists():
            with contextlib.suppress(OSError):
                os.link(path, kept)
        if not kept.exists():
            shutil.copyfile(path, kept.with_suffix(".new"))
            kept.with_suffix(".new").replace(kept)
        return StepResult(layer=digest, size_bytes=path.stat().st_size)

    def tree_of(self, step: StepResult) -> str:
        """Return a layer's tree, extracting it if necessary."""
        place = self.cache.tree_path(step.layer)
        if not place.exists():
            with self.cache.work_directory() as folder:
                copy = folder / "layer.erofs"
                shutil.copyfile(self.cache.layer_path(step.layer), copy)
                chown_to_image_root(copy)
                job = Job(folder=str(folder.relative_to(self.cache.root)), action=UnpackLayer())
                run_job(self.cache.root, job, on_output=self.log.write, keep_going=self._tick)
                (folder / "upper").rename(place)
        mark_used(place)
        return str(place.relative_to(self.cache.root))

    def make(
        self,
        action: Action,
        *,
        key: str,
        feed: Iterable[bytes] = (),
        given: str = "",
        place: Place | None = None,
        hint: str = "",
    ) -> StepResult:
        """Run an action in a worker and cache its result under `key`.

        Args:
          feed: the worker's standard input.
          given: see `Job`.
          place, hint: the step's position in the Formfile and a hint, both for error messages.

        Raises:
          FormationError: a command failed or exceeded a limit. The error has its last output and the log's path.
          UsageError: the step is invalid.
          HostError: this host cannot run the step.
        """
        with self.cache.work_directory() as folder:
            outcome = self.work(folder, action, feed=feed, given=given, on_output=self.log.write)
            if outcome.status or outcome.limit:
                raise self._failure(outcome, place, hint)
            made = self.cache.keep(folder, outcome)
        if made.size_bytes > BLOB_SIZE_MAX_BYTES:
            where = _position_text(place)
            raise UsageError(
                f"{where}the step's layer has {format_size(made.size_bytes)}; the limit is {format_size(BLOB_SIZE_MAX_BYTES)}",
                hint="remove temporary files in the same RUN, or split the step",
            )
        self.cache.note(key, made)
        return made

    def work(
        self, folder: Path, action: Action, *, on_output: Callable[[bytes], None], feed: Iterable[bytes] = (), given: str = ""
    ) -> Outcome:
        """Run an action in a worker without caching its result."""
        job = Job(
            folder=str(folder.relative_to(self.cache.root)),
            lowers=self.trees(),
            given=given,
            action=action,
            limits=self._limits,
        )
        return run_job(self.cache.root, job, on_output=on_output, keep_going=self._tick, feed=feed)

    def _tick(self) -> None:
        """Show the lines that a step has printed before a silence, and raise if the build was cancelled."""
        self.log.flush_if_due()
        self._keep_going()

    def _failure(self, outcome: Outcome, place: Place | None, hint: str) -> FormationError:
        what = outcome.limit or (
            f"the command exited with status {outcome.status}"
            if outcome.status > 0
            else f"the command was killed by signal {-outcome.status}"
        )
        where = _position_text(place)
        last = self.log.last_lines()
        output = f"; last output:\n{last}" if last else "; it printed nothing"
        log = f"the full log is in {self.log.path} on the node"
        return FormationError(f"{where}{what}{output}", hint=f"{hint}; {log}" if hint else log)


def _position_text(place: Place | None) -> str:
    return f"{place.path}:{place.line}:{place.column}: " if place else ""
