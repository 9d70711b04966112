"""Start and control peer processes of Formation (`p2p_peer.py`) and js-libp2p (`p2p_peer.mjs`).

Both accept the same commands on stdin. Only processes started here are terminated.
"""

from __future__ import annotations

import json
import os
import queue
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from bench.rivals import JS_LIBP2P
from bench.sheet import CannotMeasureError, Sheet

OURS, JS = "ours", "js-libp2p"
# Formation without stream priorities.
UNORDERED = "unordered"
# Formation with the image service: `image_peer.py`.
IMAGES = "images"
FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]
NODE_MAJOR_MIN = 26
# Sixteen peers may start at once on shared cores, and each needs a second for imports.
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 10.0
ANSWER_TIMEOUT_S = 60.0
WAIT_TIMEOUT_S = 60.0
# Optional directory for cProfile output of Formation peers.
PROFILE_FOLDER = os.environ.get("FORMATION_BENCH_PROFILE", "")
_POLL_S = 0.05


def missing_reason(kind: str) -> str | None:
    """Return why this kind of peer cannot run on this machine, or None if it can."""
    if kind in (OURS, UNORDERED, IMAGES):
        return None
    node = shutil.which("node")
    if node is None:
        return f"Node.js not found: install version {NODE_MAJOR_MIN} or later, with npm"
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=False, timeout=20).stdout.strip()
    if not version.startswith("v") or int(version[1:].partition(".")[0]) < NODE_MAJOR_MIN:
        return f"js-libp2p needs Node.js {NODE_MAJOR_MIN} or later, found {version}"
    if not JS_LIBP2P.is_dir():
        return "the JavaScript packages are not installed: run ./bootstrap setup"
    return None


def present_kinds(kinds: Sequence[str], sheet: Sheet) -> tuple[str, ...]:
    """Return the kinds that can run here, and record why the others cannot."""
    reasons = {kind: missing_reason(kind) for kind in kinds}
    sheet.lacks += filter(None, reasons.values())
    return tuple(kind for kind, reason in reasons.items() if reason is None)


class PeerProcess:
    """A peer's process."""

    def __init__(self, kind: str, seed: bytes, *, discovers: bool, namespace: str = "", **more: Any) -> None:
        options: dict[str, Any] = {"seed": seed.hex(), "discovers": discovers, "is_bulk": kind != UNORDERED, **more}
        if kind in (OURS, IMAGES) and PROFILE_FOLDER:
            options["profile"] = f"{PROFILE_FOLDER}/{seed.hex()[:8]}.prof"
        module = "bench.macro.image_peer" if kind == IMAGES else "bench.macro.p2p_peer"
        program = ["node", str(FOLDER / "p2p_peer.mjs")] if kind == JS else [sys.executable, "-m", module]
        if namespace:
            program = ["ip", "netns", "exec", namespace, *program]
        self.kind = kind
        # Use a file: long stderr output would fill an unread pipe and block the peer.
        self._errors = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed in `end`
        self._process = subprocess.Popen(
            [*program, json.dumps(options)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
        )
        self._numbers = count(1)
        self._answers: dict[int, queue.Queue[dict[str, Any]]] = {0: queue.Queue()}
        self._last_words: str | None = None
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self.node_id = ""
        self.addresses: list[str] = []

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def wait_ready(self) -> None:
        """Wait until the peer is listening."""
        ready = self._wait(0, START_TIMEOUT_S, "start")
        self.node_id, self.addresses = ready["ready"], ready["addresses"]

    def begin(self, command: str, **options: Any) -> int:
        """Send a command; return the number to pass to `result`."""
        number = next(self._numbers)
        self._answers[number] = queue.Queue()
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps({"id": number, "command": command, **options}) + "\n")
            self._process.stdin.flush()
        except OSError:
            self._answers[number].put({"ended": "its stdin is closed"})
        return number

    def result(self, number: int, *, timeout_s: float = ANSWER_TIMEOUT_S) -> Any:
        """Wait for a command's result.

        Raises:
          CannotMeasureError: the command failed or timed out, or the peer exited.
        """
        answer = self._wait(number, timeout_s, "a command")
        if "error" in answer:
            raise CannotMeasureError(f"{self.kind}: {answer['error']}")
        return answer["ok"]

    def __call__(self, command: str, *, timeout_s: float = ANSWER_TIMEOUT_S, **options: Any) -> Any:
        """Send a command and wait for its result; raises like `result`."""
        return self.result(self.begin(command, **options), timeout_s=timeout_s)

    def _wait(self, number: int, timeout_s: float, what: str) -> dict[str, Any]:
        if self._last_words is not None:
            raise CannotMeasureError(f"{self.kind}: the peer has ended: {self._last_words}")
        try:
            answer = self._answers[number].get(timeout=timeout_s)
        except queue.Empty:
            raise CannotMeasureError(f"{self.kind}: no response to {what} within {timeout_s:.0f} s") from None
        finally:
            self._answers.pop(number, None)
        if "ended" in answer:
            raise CannotMeasureError(f"{self.kind}: the peer has ended: {answer['ended']}")
        return answer

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            answer = json.loads(line)
            waiting = self._answers.get(answer.get("id", 0))
            if waiting is not None:
                waiting.put(answer)
        self._process.wait()
        if not self._errors.closed:
            self._errors.seek(0)
            self._last_words = self._errors.read()[-1000:].strip() or f"exit status {self._process.returncode}"
        for waiting in list(self._answers.values()):
            waiting.put({"ended": self._last_words})

    def stop_soon(self) -> None:
        """Close the peer's stdin, which makes it exit."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.close()
        except OSError:
            return  # already exited

    def end(self) -> None:
        """Stop the process, killing it if necessary, and release its resources."""
        self.stop_soon()
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join(STOP_TIMEOUT_S)
        self._errors.close()


@contextmanager
def running_peers(
    kinds: Sequence[str], *, seed: str = "", discovers: bool = False, namespace: str = ""
) -> Iterator[list[PeerProcess]]:
    """Start one unconnected peer of each kind on loopback, optionally in a network namespace. Equal seeds give equal ids."""
    peers: list[PeerProcess] = []
    try:
        for index, kind in enumerate(kinds):
            key_seed = random.Random(f"{seed}/{index}").randbytes(32)
            peers.append(PeerProcess(kind, key_seed, discovers=discovers, namespace=namespace))
        for peer in peers:
            peer.wait_ready()
        yield peers
    finally:
        for peer in peers:
            peer.stop_soon()
        for peer in peers:
            peer.end()


def all_do(peers: Sequence[PeerProcess], command: str, **options: Any) -> list[Any]:
    """Run a command on all peers concurrently."""
    numbers = [peer.begin(command, **options) for peer in peers]
    return [peer.result(number) for peer, number in zip(peers, numbers, strict=True)]


def connect(peer: PeerProcess, other: PeerProcess) -> None:
    """Connect two peers."""
    peer("connect", peer=other.node_id, addresses=other.addresses)


def wait_each(peers: Sequence[PeerProcess], command: str, at_least: Sequence[int]) -> None:
    """Poll a command until each peer's result reaches its minimum.

    Raises:
      CannotMeasureError: WAIT_TIMEOUT_S has passed.
    """
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        got = all_do(peers, command)
        if all(one >= wanted for one, wanted in zip(got, at_least, strict=True)):
            return
        if time.monotonic() > deadline:
            raise CannotMeasureError(f"{peers[0].kind}: {command} returned {got}, expected at least {list(at_least)}")
        time.sleep(_POLL_S)


# ── resource use ──


def proportional_mib(pid: int) -> float:
    """Return the proportional set size: shared pages are divided among the processes that use them."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    found = re.search(r"^Pss:\s+(\d+) kB", rollup, re.MULTILINE)
    assert found is not None
    return int(found[1]) / 1024


def moved_bytes(pid: int) -> int | None:
    """Return the bytes sent and received on the process's open TCP connections, or None if `ss` is missing."""
    if shutil.which("ss") is None:
        return None
    listing = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
    lines = [line for line in listing.splitlines() if f"pid={pid}," in line]
    return sum(int(number) for line in lines for number in re.findall(r"\bbytes_(?:sent|received):(\d+)", line))
