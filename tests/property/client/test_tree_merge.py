"""Random edits on both sides lose no version of a file without a choice, and an interruption anywhere leaves old or new."""

from __future__ import annotations

import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from formation.client.trees import staging
from formation.client.trees.channel import open_channel
from formation.client.trees.local import scan
from formation.client.trees.progress import Meter
from formation.core.errors import ConflictError, UnavailableError
from formation.core.trees.wire import Op, encode
from tests.runner.tiers import sweep
from tests.unit.client.trees.volume import Volume, texts, write

pytestmark = pytest.mark.slow
NAMES = ("a", "b", "a/x", "d", "d/x", "d/e/y", "s.db", "s.db-wal", "pg/PG_VERSION", "pg/base/1", "pg/base/2")
VERSIONS = count(10_000)


def edit(rng: Random, root: Path) -> None:
    """Write or remove a few paths. Each content is unique, and all have one size."""
    for name in rng.sample(NAMES, rng.choice((0, 1, 1, 2, 3))):
        for path in (root / name, *(root / parent for parent in Path(name).parents[:-1])):
            if path.is_file():
                path.unlink()
        shutil.rmtree(root / name, ignore_errors=True)
        if rng.random() < 0.75:
            write(root, {name: str(next(VERSIONS))})


def part(files: dict[str, str], prefix: str) -> dict[str, str]:
    return {name: text for name, text in files.items() if name.startswith(prefix)}


def interrupt(rng: Random, volume: Volume, source: Path, options: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """Break the connection at some byte, or stop the guest after some step of its journal."""
    run_journal = staging.Staging._run_journal

    def run_a_part(self: staging.Staging, moves: list, attributes: dict) -> None:
        send = self._channel.send
        steps = b"".join(encode(Op.MOVE, *move) for move in moves[: rng.randint(0, len(moves))])
        self._channel.send = lambda message: send(steps if message == encode(Op.COMMIT) else message)
        run_journal(self, moves, attributes)

    with monkeypatch.context() as patch, suppress(UnavailableError, ConflictError):
        patch.setattr(staging, "CHECKPOINT_INTERVAL_S", rng.choice((0, 60)))
        if rng.random() < 0.5:
            volume.cut_after_bytes = rng.randrange(5000)
        else:
            patch.setattr(staging.Staging, "_run_journal", run_a_part)
        volume.send(source, **options)
    volume.cut_after_bytes = None
    # As at the next mount.
    with open_channel(volume.connect, Meter(None, ""), may_write=True) as channel:
        channel.wait()


@pytest.mark.parametrize("seed", sweep(range(12)))
def test_no_version_is_lost_without_a_choice(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, source, volume = (
        Random(seed),
        write(tmp_path / "data", {"keep": "k"}),
        Volume(tmp_path / "volume", "files" * (seed % 4 != 3)),
    )
    volume.send(source)
    sent = texts(source)
    for _ in range(20):
        edit(rng, source), edit(rng, volume.content)
        local, before = texts(source), texts(volume.content)
        options = {"prefer": rng.choice((None, None, "local", "service")), "may_delete": True}
        if volume.tree.compare(scan(source), prefer=options["prefer"]).conflicts:
            with pytest.raises(ConflictError):
                volume.send(source, **options)
            assert texts(volume.content) == before
            options["prefer"] = rng.choice(("local", "service"))
        shutil.rmtree(tmp_path / "twin", ignore_errors=True)
        twin = Volume(shutil.copytree(volume.root, tmp_path / "twin"), volume.subpath.decode())
        merge = twin.send(source, **options)
        after = texts(twin.content)

        interrupt(rng, volume, source, options, monkeypatch)
        assert texts(volume.content) in (before, after)
        volume.send(source, **options)
        assert texts(volume.content) == after
        assert not volume.tree.compare(scan(source)).has_changes

        kept = texts(Path(merge.replaced_path)) if merge.replaced else {}
        assert not kept or options["prefer"] == "local"
        for name, text in before.items():
            assert text in (after.get(name), kept.get(name)) or sent.get(name) == text != local.get(name)
        for name, text in local.items():
            assert text in (after.get(name), sent.get(name)) or options["prefer"] == "service"
        assert set(after.items()) <= {*local.items(), *before.items()}
        for prefix, anchor in (("s.db", "s.db"), ("pg/", "pg/PG_VERSION")):
            if anchor in local and not part(after, prefix).items() <= part(before, prefix).items():
                assert part(after, prefix) == part(local, prefix)

        # A journal is never put back without its database.
        if merge.has_changes and rng.random() < 0.3 and list(part(before, "s.db")) != ["s.db-wal"]:
            twin.tree.undo(scan(source).digest)
            # Nothing is deleted from a database that only the service has.
            spared = part(after, "pg/") if "pg/PG_VERSION" not in local else {}
            assert texts(twin.content) in (before, spared | before)
            twin.send(source, **options)
            assert texts(twin.content) == after
        sent = local

    local = texts(source)
    edit(rng, source), edit(rng, volume.content)
    edits, theirs = texts(source).items() - local.items(), texts(volume.content)
    merge = volume.tree.fetch(source, prefer="service")
    kept = texts(Path(merge.replaced_path)) if merge.replaced else {}
    assert edits <= {*texts(source).items(), *kept.items()}
    assert theirs.items() - local.items() <= texts(source).items()
    assert texts(volume.content) == theirs
