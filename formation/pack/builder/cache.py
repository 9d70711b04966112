"""A node's build directory and step cache.

| path | content |
|---|---|
| `steps/KEY` | a `StepResult` as JSON |
| `layers/HEX.erofs` | a layer, hard-linked with the image's blob |
| `trees/HEX` | the extracted layer, for steps on top of it; extracted again if missing |
| `work/…` | scratch space, cleared at the start of each build |
| `furniture` | the mount points that commands need |
| `logs/NAME.log` | recent build logs |

One process runs one build at a time. Entries are renamed into place, so they are always complete.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import msgspec

from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import Digest
from formation.pack.builder.sandbox.idmap import chown_to_image_root
from formation.pack.builder.sandbox.job import Job, Outcome, RemoveTrees
from formation.pack.builder.sandbox.namespaces import MOUNT_POINT_FILES, MOUNT_POINTS
from formation.pack.builder.sandbox.runner import run_job
from formation.pack.store.blobs import digest_of_file
from formation.pack.store.caches import DAY_S, GONE, MONTH_S, TEMPORARY, Cache, mark_used


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The output of a build step."""

    layer: str
    """The layer's digest; empty if the step changed nothing."""
    size_bytes: int
    """The layer's size."""


class BuildCache:
    """The build cache in the directory `root`. All methods block."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._digests: dict[tuple[int, int, int], Digest] = {}

    def prepare(self) -> None:
        """Create the directories and remove what a killed build left. Raises HostError on a disk error."""
        with host_errors(f"cannot build in {self.root}", hint="check that the directory is writable"):
            for name in ("steps", "layers", "trees", "logs", "work"):
                (self.root / name).mkdir(parents=True, exist_ok=True)
            # A worker can enter its own directories by name, but cannot list the others.
            for folder in (self.root, self.root / "trees", self.root / "work"):
                folder.chmod(0o711)
            self._make_mount_points()
            self.remove(*(self.root / "work").iterdir())

    def _make_mount_points(self) -> None:
        place = self.root / "furniture"
        if place.is_dir():
            return
        made = self.root / "work" / "furniture"
        self.remove(made)
        for name in MOUNT_POINTS:
            (made / name).mkdir(parents=True)
            (made / name).chmod(0o1777 if name == "tmp" else 0o755)
        for name in MOUNT_POINT_FILES:
            (made / name).touch()
        for path in (made, *made.rglob("*")):
            chown_to_image_root(path)
        made.chmod(0o755)
        made.rename(place)

    def remove(self, *places: Path) -> None:
        """Remove directory trees, even if their files belong to an image's users."""
        there = [place for place in places if os.path.lexists(place)]
        if there:
            subprocess.run(("rm", "-rf", "--", *map(str, there)), capture_output=True, check=False)
        left = tuple(str(place.relative_to(self.root)) for place in there if os.path.lexists(place))
        if left:
            # The remaining files belong to subordinate ids, so only a worker can remove them.
            run_job(self.root, Job(folder="", action=RemoveTrees(folders=left)))

    @contextmanager
    def work_directory(self) -> Iterator[Path]:
        """Create a temporary directory for one job."""
        folder = Path(tempfile.mkdtemp(dir=self.root / "work", prefix=""))
        try:
            chown_to_image_root(folder)
            yield folder
        finally:
            self.remove(folder)

    def caches(self) -> tuple[Cache, ...]:
        """Describe the directory's content for eviction."""
        cache = partial(Cache, name="build steps", directory=self.root)
        return (
            cache(pattern="layers/*", idle_max_s=MONTH_S),
            cache(pattern="steps/*", idle_max_s=MONTH_S, is_needed=self._has_layer),
            cache(name="unpacked layers", pattern="trees/*", idle_max_s=DAY_S, remove=self.remove),
            cache(name="build logs", pattern="logs/*", idle_max_s=MONTH_S),
            cache(name=TEMPORARY, pattern="work/*", idle_max_s=0.0, remove=self.remove),
        )

    def _has_layer(self, step: Path) -> bool:
        found = self.find(step.name, is_used=False)
        return found is not None and bool(found.layer)

    # ---- steps

    def find(self, key: str, *, is_used: bool = True) -> StepResult | None:
        """Return a step's cached result, or None if the result or its layer is missing."""
        path = self.root / "steps" / key
        try:
            found = msgspec.json.decode(path.read_bytes(), type=StepResult)
        except (OSError, msgspec.MsgspecError):
            return None
        if is_used:
            mark_used(self.layer_path(found.layer) if found.layer else path)
        return found if not found.layer or self.layer_path(found.layer).is_file() else None

    def note(self, key: str, result: StepResult) -> None:
        """Store a step's result."""
        replace_durably(self.root / "steps" / key, msgspec.json.encode(result))

    def keep(self, folder: Path, outcome: Outcome) -> StepResult:
        """Move a job's layer and tree into the cache. Raises OSError on failure."""
        if not outcome.has_changed:
            return StepResult(layer="", size_bytes=0)
        made = folder / "layer.erofs"
        digest = digest_of_file(made)
        if os.geteuid() == 0:
            os.chown(made, 0, 0)
        size_bytes = made.stat().st_size
        if not self.tree_path(digest).exists():
            (folder / "upper").rename(self.tree_path(digest))
        made.replace(self.layer_path(digest))
        return StepResult(layer=digest, size_bytes=size_bytes)

    def digest_of(self, layer: Path) -> Digest:
        """Return the digest of an external layer file, hashing it again only if it has changed."""
        status = layer.stat()
        mark = (status.st_ino, status.st_size, status.st_mtime_ns)
        if mark not in self._digests:
            self._digests[mark] = digest_of_file(layer)
        return self._digests[mark]

    def forget(self, digest: str) -> None:
        """Remove a corrupt layer, so that its step runs again."""
        self.layer_path(digest).unlink(missing_ok=True)
        self.discard_trees([digest])

    def discard_trees(self, digests: Iterable[str]) -> None:
        """Remove the trees of these layers. They are renamed first, so that a crash leaves no incomplete tree."""
        trees = [tree for tree in map(self.tree_path, dict.fromkeys(digests)) if tree.exists()]
        gone = [tree.with_suffix(GONE) for tree in trees]
        self.remove(*gone)
        self.remove(*map(Path.rename, trees, gone))

    def layer_path(self, digest: str) -> Path:
        """Return a layer's path, whether or not it exists."""
        return self.root / "layers" / f"{digest.removeprefix('sha256:')}.erofs"

    def tree_path(self, digest: str) -> Path:
        """Return the path of a layer's tree. It is short because a whole stack must fit in one page of mount(2) options."""
        return self.root / "trees" / digest.removeprefix("sha256:")[:32]
