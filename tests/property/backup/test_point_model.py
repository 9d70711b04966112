"""Random histories of a VM's disks, against a model: every kept point restores exactly, and nothing else is kept."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from formation.backup.reader import read_manifest, verify_point
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.backup.writer import WrittenPoint
from tests.unit.backup.points import KEYRING, ZEROS, MemoryDisk, block_of, pull, restored, write

pytestmark = pytest.mark.slow

# The blocks at both sides of the page boundaries of each level.
EDGES = (0, 1, 2, 63, 64, 65, 4095, 4096, 4097, 64**3 - 1, 64**3, 64**4 - 1, 64**4)
Model = dict[str, tuple[int, dict[int, bytes]]]


def change(rng: Random, model: Model) -> tuple[Model, list[MemoryDisk]]:
    """Return the next content of the disks, and a capture of it."""
    names = [name for name in ("a", "b", "root") if rng.random() < (0.9 if name in model else 0.5)]
    after: Model = {}
    sources = []
    for name in rng.sample(names, len(names)):
        is_new = name not in model or rng.random() < 0.1
        size_bytes, old = (0, {}) if is_new else model[name]
        if is_new or rng.random() < 0.2:
            size_bytes = max(size_bytes, (rng.choice(EDGES) + 1) * BLOCK_SIZE_BYTES)
        numbers = [number for number in EDGES if number * BLOCK_SIZE_BYTES < size_bytes]
        written = {rng.choice(numbers): rng.choice((ZEROS, block_of(rng.randrange(9)))) for _ in range(rng.choice((0, 1, 6)))}
        if rng.random() < 0.1:
            written = dict.fromkeys(old, ZEROS)
        content = {number: block for number, block in (old | written).items() if block != ZEROS}
        after[name] = (size_bytes, content)
        whole = MemoryDisk(content, name, size_bytes)
        sources.append(whole if is_new or rng.random() < 0.3 else replace(whole, content=written, is_incremental=True))
    return after, sources


@pytest.mark.parametrize("seed", range(12))
def test_every_kept_point_restores_exactly(seed: int, tmp_path: Path) -> None:
    rng, keyring = Random(seed), KEYRING
    runner, holder = ObjectStore(tmp_path / "runner"), ObjectStore(tmp_path / "holder")
    model: Model = {}
    kept: dict[bytes, Model] = {}
    base: WrittenPoint | None = None
    for _ in range(12):
        if rng.random() < 0.15:
            keyring = keyring.rotated()
        before, (model, sources) = model, change(rng, model)
        point = write(runner, *sources, base=base, keyring=keyring)
        assert base is None or (point.root == base.root) == (model == before)
        size_before_bytes = holder.size_bytes()
        pull(holder, runner, point.root, complete=kept, limit=rng.choice((1, 3, 100)))
        assert holder.size_bytes() - size_before_bytes <= point.new_bytes <= point.size_bytes
        verify_point(holder, keyring, point.root, base=base and base.root)
        kept = {root: each for root, each in kept.items() if rng.random() < 0.8} | {point.root: model}
        base = point
        runner.collect([], index_only_roots=[point.root])
        holder.collect(kept)
        assert set(runner.ids()) == set(runner.walk(point.root, index_only=True))
        assert set(holder.ids()) == {each for root in kept for each in holder.walk(root)}
        if rng.random() < 0.2:
            runner, holder = ObjectStore(runner.folder), ObjectStore(holder.folder)
    for root, expected in kept.items():
        names = [disk.name for disk in read_manifest(holder.get(root), keyring).disks]
        assert {name: restored(holder, root, name, keyring) for name in names} == expected
