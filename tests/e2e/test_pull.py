"""An image on its way between real processes, some of which are killed meanwhile."""

from __future__ import annotations

import hashlib
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.macro.image_peer import make_content
from bench.macro.p2p_network import IMAGES, PeerProcess, connect
from formation.core.units import MIB

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SIZE_BYTES = 48 * MIB
# So that a pull lasts some seconds, in which somebody can be killed.
RATE_BYTES_PER_S = 8 * MIB
# Of each holder, what it was asked for and had not given, or had given and was not written.
UNDER_WAY_MAX_BYTES = 4 * MIB


def start(folder: Path, number: int) -> PeerProcess:
    """A node; the same number again: the same one, with what is on its disk."""
    rate = RATE_BYTES_PER_S if number else 0
    return PeerProcess(IMAGES, bytes([number + 1]) * 32, discovers=False, folder=str(folder / str(number)), rate=rate)


@contextmanager
def four_nodes(folder: Path) -> Iterator[list[PeerProcess]]:
    """The first one is connected to the three others, which hold the same image."""
    peers = [start(folder, number) for number in range(4)]
    try:
        for peer in peers:
            peer.wait_ready()
        yield peers
    finally:
        for peer in peers:
            peer.end()


def kill_at(asker: PeerProcess, victim: PeerProcess, done_bytes: int) -> int:
    """Kill -9 a node when the asker has so much; how much it has then."""
    deadline_s = time.monotonic() + 100
    while (done := int(asker("done"))) < done_bytes:
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    os.kill(victim.pid, signal.SIGKILL)
    return done


def test_a_pull_outlives_its_source_and_its_own_node(tmp_path: Path) -> None:
    """Killed at a third, the asker goes on with what is on its disk; its source killed at two thirds, others give the rest.

    Only one holder is named: the others are found by their provider records. What moves is about what is missing.
    """
    with four_nodes(tmp_path) as peers:
        asker, source, *others = peers
        for holder in (source, *others):
            digest = holder("make", size=SIZE_BYTES, seed=1, changed=0.0, packs=False)
            connect(asker, holder)
        asker.begin("pull", digest=digest, holders=[source.node_id])
        had_bytes = kill_at(asker, asker, SIZE_BYTES // 3)
        asker.end()

        asker = peers[0] = start(tmp_path, 0)
        asker.wait_ready()
        for holder in (source, *others):
            connect(asker, holder)
        pull = asker.begin("pull", digest=digest, holders=[source.node_id])
        kill_at(asker, source, SIZE_BYTES * 2 // 3)
        took = asker.result(pull, timeout_s=100)

        assert SIZE_BYTES - had_bytes - UNDER_WAY_MAX_BYTES <= took["bytes"] <= SIZE_BYTES - had_bytes + UNDER_WAY_MAX_BYTES
        content = make_content(SIZE_BYTES, 1, changed=0.0, packs=False)
        assert hashlib.sha256(Path(took["path"]).read_bytes()).digest() == hashlib.sha256(content).digest()
        assert sum(int(holder("served")) for holder in others) <= SIZE_BYTES + UNDER_WAY_MAX_BYTES
        assert not list((tmp_path / "0" / "partial").iterdir())
