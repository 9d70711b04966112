"""Coverage-guided fuzzing with atheris (libFuzzer). `nox -s fuzz` runs it and sets the duration.

    python -m tests.fuzz.coverage_guided decoders -max_total_time=60
    python -m tests.fuzz.coverage_guided wires    -max_total_time=60     likewise: documents, files, servers, or one decoder
    python -m tests.fuzz.coverage_guided replica  -max_total_time=60
    python -m tests.fuzz.coverage_guided fold     -max_total_time=60

For decoder targets, the first byte selects one of `GROUPS[target]` and the rest is its input. For `replica` and `fold`, the
bytes are the random choices of `replicas.play` and `folds.live`. Any exception except DecodeError ends the run and saves the
input, which should become a test. Arguments after the target go to libFuzzer, which keeps its corpus in the directory given, if
any.
"""

from __future__ import annotations

import sys
import tempfile
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import atheris

with atheris.instrument_imports(include=["formation", "acme", "josepy", "httpx"], enable_loader_override=False):
    from tests.fuzz.decoders import DECODERS, WITH_SEEDS, refuses, seeds_of
    from tests.fuzz.documents import DOCUMENTS
    from tests.fuzz.files import FILES
    from tests.fuzz.folds import live
    from tests.fuzz.replicas import honest_frames, play
    from tests.fuzz.servers import SERVERS
    from tests.fuzz.trees import TREES
    from tests.fuzz.wires import WIRES

GROUPS = {
    **{name: (name,) for name in DECODERS},
    "decoders": tuple(name for name in DECODERS if name not in WITH_SEEDS),
    "documents": tuple(DOCUMENTS),
    "files": tuple(FILES),
    "trees": tuple(TREES),
    "servers": tuple(SERVERS),
    "wires": tuple(WIRES),
}


class Choices(Random):
    """A random number generator that returns the fuzzer's bytes, and zeros once they run out."""

    def __new__(cls, _: bytes) -> Any:
        return super().__new__(cls)

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._data = data
        self._at = 0

    def getrandbits(self, k: int) -> int:
        size = (k + 7) // 8
        taken = self._data[self._at : self._at + size].ljust(size, b"\0")
        self._at += size
        return int.from_bytes(taken, "big") >> (8 * size - k)

    def random(self) -> float:
        return self.getrandbits(16) / 65536

    def randbytes(self, n: int) -> bytes:
        return self.getrandbits(8 * n).to_bytes(n, "big") if n else b""


def fuzz_decoders(names: tuple[str, ...], data: bytes) -> None:
    if data:
        refuses(names[data[0] % len(names)], data[1:])


def fuzz_replica(data: bytes) -> None:
    play(Choices(data), event_count=20)


def fuzz_fold(data: bytes) -> None:
    live(Choices(data), height_count=6)


TARGETS = {"replica": fuzz_replica, "fold": fuzz_fold}


def _write_seeds(folder: Path, names: tuple[str, ...]) -> None:
    for number, name in enumerate(names):
        for index, seed in enumerate(seeds_of(name)):
            (folder / f"{number}-{index}").write_bytes(bytes((number,)) + seed)


def main() -> None:
    target, *arguments = sys.argv[1:]
    for with_handover in (False, True):
        honest_frames(with_handover=with_handover)
    with tempfile.TemporaryDirectory() as folder:
        _write_seeds(Path(folder), GROUPS.get(target, GROUPS["decoders"]))
        atheris.Setup([sys.argv[0], *arguments, folder], TARGETS.get(target) or partial(fuzz_decoders, GROUPS[target]))
        atheris.Fuzz()


if __name__ == "__main__":
    main()
