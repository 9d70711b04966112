"""Image pull speed and the bytes transferred for a second version, compared with a raw stream, rsync and HTTP.

All run in turn between two processes on loopback. `raw stream` is one Formation libp2p stream whose data is discarded. The
rsync daemon and HTTP (Python's server and `curl`) write to disk but do not verify SHA-256. In the second version 5 % of the
bytes differ, in scattered 100 kB pieces that are each one byte longer than what they replace. HTTP always transfers everything.
"""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.limits import DISK_FOLDER, keep_s
from bench.macro.image_peer import make_content
from bench.macro.p2p_network import IMAGES, PeerProcess, connect
from bench.results import LIMIT
from bench.sheet import CannotMeasureError, Sheet

CHANGED_SHARE = 0.05
RAW, PULL, RSYNC, HTTP = "raw stream", "ours", "rsync", "HTTP"
FIRST, MOVED, SECOND = "first version", "second version, share transferred", "second version, time"
_START_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    size_mb: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    ways = [RAW, PULL, *(way for way, tool in ((RSYNC, "rsync"), (HTTP, "curl")) if sheet.has(tool))]
    size_bytes = plan.size_mb * 10**6
    with tempfile.TemporaryDirectory(dir=DISK_FOLDER) as name, _two_peers(Path(name)) as (provider, puller):
        # An rsync daemon started by root reads files as the user nobody.
        Path(name).chmod(0o755)
        for way in sheet.turns(plan.rounds, ways):
            with sheet.attempt(way):
                if way == RAW:
                    took = provider("pour", peer=puller.node_id, size=size_bytes, piece=1 << 20)
                    sheet.add(FIRST, took["size"] / 1e6 / took["seconds"], "MB/s", system=way)
                    sheet.add(FIRST, plan.size_mb / keep_s(size_bytes), "MB/s", system=f"{LIMIT}SHA-256, disk")
                elif way == PULL:
                    _run_pull(provider, puller, plan.size_mb, sheet)
                else:
                    _run_other(way, Path(name) / way, plan.size_mb, sheet)


@contextmanager
def _two_peers(folder: Path) -> Iterator[tuple[PeerProcess, PeerProcess]]:
    peers = [PeerProcess(IMAGES, bytes([number]) * 32, discovers=False, folder=str(folder / str(number))) for number in (1, 2)]
    try:
        for peer in peers:
            peer.wait_ready()
        connect(*peers)
        yield peers[0], peers[1]
    finally:
        for peer in peers:
            peer.end()


def _run_pull(provider: PeerProcess, puller: PeerProcess, size_mb: int, sheet: Sheet) -> None:
    for changed in (0.0, CHANGED_SHARE):
        digest = provider("make", size=size_mb * 10**6, seed=sheet.round, changed=changed, packs=False, timeout_s=300.0)
        took = puller("pull", digest=digest, holders=[provider.node_id], timeout_s=300.0)
        if changed:
            sheet.add(MOVED, took["bytes"] / size_mb / 1e4, "%", system=PULL)
            sheet.add(SECOND, took["seconds"], "s", system=PULL)
        else:
            sheet.add(FIRST, size_mb / took["seconds"], "MB/s", system=PULL)


def _run_other(way: str, folder: Path, size_mb: int, sheet: Sheet) -> None:
    served = folder / "served"
    served.mkdir(parents=True, exist_ok=True)
    with serve_folder(way, served) as port:
        for changed in (0.0, CHANGED_SHARE):
            (served / "blob").write_bytes(make_content(size_mb * 10**6, sheet.round, changed=changed, packs=False))
            begun_s = time.monotonic()
            if way == HTTP:
                command = ["curl", "--noproxy", "*", "-sfo", str(folder / "blob"), f"http://127.0.0.1:{port}/blob"]
            else:
                command = ["rsync", "--stats", "--no-whole-file", "--fsync", "-I", f"rsync://127.0.0.1:{port}/served/blob", "."]
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
            seconds = time.monotonic() - begun_s
            if done.returncode:
                raise CannotMeasureError(done.stderr[-300:])
            if not changed:
                sheet.add(FIRST, size_mb / seconds, "MB/s", system=way)
            elif way == RSYNC:
                moved = re.search(r"Total bytes received: ([\d,]+)", done.stdout)
                assert moved is not None
                sheet.add(MOVED, int(moved[1].replace(",", "")) / size_mb / 1e4, "%", system=way)
                sheet.add(SECOND, seconds, "s", system=way)
    shutil.rmtree(folder)


@contextmanager
def serve_folder(way: str, served: Path, *, is_writable: bool = False) -> Iterator[int]:
    """Run an rsync daemon or an HTTP server on loopback, and yield its port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    if way == HTTP:
        command = [sys.executable, "-m", "http.server", str(port), "--bind", "127.0.0.1"]
    else:
        config = served.parent / "rsyncd.conf"
        config.write_text(f"use chroot = no\n[served]\npath = {served}\nread only = {not is_writable}\n")
        command = ["rsync", "--daemon", "--no-detach", f"--port={port}", "--address=127.0.0.1", f"--config={config}"]
    process = subprocess.Popen(
        command, cwd=served, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", port), 1.0).close()
                break
            except OSError:
                if time.monotonic() > deadline_s or process.poll() is not None:
                    raise CannotMeasureError(f"the {way} server did not start") from None
                time.sleep(0.05)
        yield port
    finally:
        process.kill()
        process.wait()
