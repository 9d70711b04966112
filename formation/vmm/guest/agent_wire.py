"""Wire protocol between the host and the guest agent (`host/agent.c`). Does no I/O.

Besides the `Frame` kinds for programs, it has these messages:

| kind | from | payload | meaning |
|---|---|---|---|
| HELLO | host | 16-byte nonce, a line `status`, optionally a line `log` | new connection; earlier programs are killed |
| HELLO | guest | the same nonce | the following frames belong to this connection |
| AWAKE | guest | | the agent has just started; the host must send HELLO again |
| WORD | guest | text | a status message, such as `ready` or `failed REASON`; `pack/guest` lists them |
| SHUTDOWN | host | a line `shutdown` | stop the service, sync, unmount, power off |
| DATA at `GUEST_INDEX` | guest | bytes | the service's log |
| ERROR_DATA at `GUEST_INDEX` | guest | bytes | the part of that log which a container wrote to standard error |
| CREDIT at `GUEST_INDEX` | host | 4-byte count | acknowledges stored log bytes |
| DATA at `GUEST_INDEX` | host | 8-byte Unix time in ms, 32 random bytes | set the clock, reseed the random generator |

The guest sends its log and `problem` only if the HELLO ends with `log`; otherwise it logs to its console. An agent of version
0.1.0 ignores that line and all frames at `GUEST_INDEX`.

**Resynchronization.** A node restart, snapshot or migration can interrupt a frame. The host therefore sends a maximum frame's
length of zeros before HELLO. They complete any partial frame, and the guest drops that frame because none ends with a zero. The
host skips all input up to its own nonce.

**Guests without an agent** exchange these messages as plain lines. That is why HELLO and SHUTDOWN contain lines, and why a
plain `ready` line counts. Such a guest is recognized by never responding to HELLO.
"""

from __future__ import annotations

import re

from formation.core.model.guest_exec import FRAME_SIZE_MAX_BYTES, Frame, FrameDecoder, Kind

NONCE_SIZE_BYTES = 16
# These must match the agent: its number of program slots, and the flow control windows per program.
PROGRAM_COUNT_MAX = 16
CONTAINER_SLOTS = range(PROGRAM_COUNT_MAX, PROGRAM_COUNT_MAX + 176)
"""The further slots of an app VM: a tunnel and a command for each container, and some to spare."""
INPUT_WINDOW_BYTES = 64 * 1024
OUTPUT_WINDOW_BYTES = 256 * 1024
GUEST_INDEX = 255
"""The program index of frames that concern the whole guest."""
SEED_SIZE_BYTES = 32
# Longest status line accepted from a guest without an agent.
_LINE_SIZE_MAX_BYTES = 4 * 1024
_WORD = re.compile(rb"^(ready|starting|stopping|failed( [ -~]*)?)$")

SHUTDOWN = Frame(Kind.SHUTDOWN, b"\nshutdown").encode()


def greeting(nonce: bytes, *, wants_log: bool = False) -> bytes:
    """Encode the host's handshake."""
    assert len(nonce) == NONCE_SIZE_BYTES
    return bytes(FRAME_SIZE_MAX_BYTES) + Frame(Kind.HELLO, nonce + b"\nstatus" + (b"\nlog" if wants_log else b"")).encode()


def refresh(now_ms: int, seed: bytes) -> bytes:
    """Encode the frame that gives a guest the time and fresh randomness."""
    assert len(seed) == SEED_SIZE_BYTES
    return Frame(Kind.DATA, now_ms.to_bytes(8, "big") + seed, GUEST_INDEX).encode()


def credit(place: int, size_bytes: int) -> bytes:
    """Encode the frame that acknowledges output and reopens the window."""
    return Frame(Kind.CREDIT, size_bytes.to_bytes(4, "big"), place).encode()


class AgentDecoder:
    """Decodes the guest's frames. Until the handshake completes, it accepts only plain status lines."""

    __slots__ = ("_frames", "_line", "_response", "_skipped", "is_greeted")

    def __init__(self, nonce: bytes) -> None:
        """Start decoding after sending a HELLO with this nonce."""
        self.is_greeted = False
        self._response = Frame(Kind.HELLO, nonce).encode()
        self._frames = FrameDecoder()
        self._skipped = b""
        self._line = b""

    def feed(self, data: bytes) -> list[Frame]:
        """Return the frames that this data completes. After a `DecodeError`, repeat the handshake."""
        if self.is_greeted:
            return self._frames.feed(data)
        text = self._skipped + data
        _, response, after = text.partition(self._response)
        if response:
            self.is_greeted = True
            return self._frames.feed(after)
        # The handshake response may be split across reads.
        self._skipped = text[-len(self._response) :]
        *lines, self._line = (self._line + data).split(b"\n")
        self._line = self._line[-_LINE_SIZE_MAX_BYTES:]
        return [Frame(Kind.WORD, line) for line in lines if _WORD.match(line)]
