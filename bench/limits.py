"""This machine's best-case costs, measured in the same round as the figures that are compared with them.

The fastest attempt counts: a limit slowed down by other processes would flatter Formation.
"""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass

from formation.core.codec import verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.quorum import quorum_size

DISK_FOLDER = os.environ.get("TMPDIR") or "/var/tmp"
_MESSAGE = bytes(256)
_TRY_COUNT = 51


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """Costs of the steps that every implementation needs, each for a small message."""

    sync_s: float
    sign_s: float
    verify_s: float
    hop_s: float
    """One send and receive over loopback TCP."""

    def certified_s(self, voter_count: int) -> float:
        """Return the minimum latency of a certified write.

        The writer signs, syncs and sends. The voters verify, sign, sync and respond in parallel. The writer verifies
        the responses that complete a quorum.
        """
        return 2 * (self.sign_s + self.sync_s + self.hop_s) + quorum_size(voter_count) * self.verify_s


def measure_costs() -> Costs:
    """Measure the costs; takes a few tens of milliseconds."""
    key = KeyPair.generate()
    public_key, signature = key.public_key, key.sign(_MESSAGE)
    with (
        tempfile.TemporaryFile(dir=DISK_FOLDER) as file,
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return Costs(
            sync_s=_least_s(lambda: _write_durably(file.fileno(), _MESSAGE)),
            sign_s=_least_s(lambda: key.sign(_MESSAGE)),
            verify_s=_least_s(lambda: verify_ed25519(public_key, _MESSAGE, signature)),
            hop_s=_least_s(lambda: far.recv(near.send(_MESSAGE))),
        )


def keep_s(size_bytes: int) -> float:
    """Return the time to hash and durably write this many bytes in parallel: the slower of the two."""
    data = os.urandom(size_bytes)
    with tempfile.TemporaryFile(dir=DISK_FOLDER) as file:
        written_s = _least_s(lambda: _write_durably(file.fileno(), data), count=3)
    return max(written_s, _least_s(lambda: hashlib.sha256(data), count=3))


def bare_python() -> tuple[float, float]:
    """Return (seconds to start and exit, resident MiB) of an interpreter that does nothing."""
    command = (sys.executable, "-c", "print(open('/proc/self/statm').read().split()[1])")
    page_count = int(subprocess.check_output(command))
    return _least_s(lambda: subprocess.check_output(command), count=3), page_count * os.sysconf("SC_PAGE_SIZE") / 2**20


def _write_durably(fd: int, data: bytes) -> None:
    os.pwrite(fd, data, 0)
    os.fdatasync(fd)


def _least_s(work: Callable[[], object], *, count: int = _TRY_COUNT) -> float:
    took_s = []
    for _ in range(count):
        began_s = time.perf_counter()
        work()
        took_s.append(time.perf_counter() - began_s)
    return min(took_s)
