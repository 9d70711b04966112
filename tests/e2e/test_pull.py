"""Image pulls between real processes, some of which are killed during the transfer."""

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

pytestmark = [pytest.mark.deep("vms"), pytest.mark.processes, pytest.mark.slow]

SIZE_BYTES = 48 * MIB
# Makes a pull last a few seconds, so that a node can be killed during it.
RATE_BYTES_PER_S = 8 * MIB
# Allowance for data in flight: requested but not received, or received but not written.
UNDER_WAY_MAX_BYTES = 4 * MIB


def start(folder: Path, number: int) -> PeerProcess:
    """Start a node. Using a number again restarts that node with its data."""
    rate = RATE_BYTES_PER_S if number else 0
    return PeerProcess(IMAGES, bytes([number + 1]) * 32, discovers=False, folder=str(folder / str(number)), rate=rate)


@contextmanager
def four_nodes(folder: Path) -> Iterator[list[PeerProcess]]:
    """Start one node that pulls and three providers."""
    peers = [start(folder, number) for number in range(4)]
    try:
        for peer in peers:
            peer.wait_ready()
        yield peers
    finally:
        for peer in peers:
            peer.end()


def kill_at(puller: PeerProcess, victim: PeerProcess, done_bytes: int) -> int:
    """Kill the victim once the puller has `done_bytes`, and return how many bytes it has."""
    deadline_s = time.monotonic() + 100
    while (done := int(puller("done"))) < done_bytes:
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    os.kill(victim.pid, signal.SIGKILL)
    return done


def test_a_pull_survives_the_death_of_its_source_and_of_its_own_node(tmp_path: Path) -> None:
    """The puller is killed at one third and resumes from its disk. Its source is killed at two thirds.

    Only one provider is named, and the others are found by provider records. Little more than the missing data is transferred.
    """
    with four_nodes(tmp_path) as peers:
        puller, source, *others = peers
        for holder in (source, *others):
            digest = holder("make", size=SIZE_BYTES, seed=1, changed=0.0, packs=False)
            connect(puller, holder)
        puller.begin("pull", digest=digest, holders=[source.node_id])
        had_bytes = kill_at(puller, puller, SIZE_BYTES // 3)
        puller.end()

        puller = peers[0] = start(tmp_path, 0)
        puller.wait_ready()
        for holder in (source, *others):
            connect(puller, holder)
        pull = puller.begin("pull", digest=digest, holders=[source.node_id])
        kill_at(puller, source, SIZE_BYTES * 2 // 3)
        took = puller.result(pull, timeout_s=100)

        assert SIZE_BYTES - had_bytes - UNDER_WAY_MAX_BYTES <= took["bytes"] <= SIZE_BYTES - had_bytes + UNDER_WAY_MAX_BYTES
        content = make_content(SIZE_BYTES, 1, changed=0.0, packs=False)
        assert hashlib.sha256(Path(took["path"]).read_bytes()).digest() == hashlib.sha256(content).digest()
        assert sum(int(holder("served")) for holder in others) <= SIZE_BYTES + UNDER_WAY_MAX_BYTES
        assert not list((tmp_path / "0" / "partial").iterdir())
