"""Fuzz the guest agent with libFuzzer, which needs clang: `python -m tests.fuzz.agent TARGET -max_total_time=60 CORPUS`.

TARGET is `agent`, or `dns_answers` for the guest's resolver.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

_SOURCES = Path(__file__).parents[2] / "formation/pack/guest"
START = 5


def frame(kind: int, payload: bytes) -> bytes:
    """Return a frame for the first program."""
    return bytes((kind, 0)) + len(payload).to_bytes(2, "big") + payload + b"\n"


SEEDS = tuple(
    frame(START, bytes((flags, 0, 24, 0, 80, 0, 2)) + b"root:0\0/a\0cat\0-\0A=b\0")
    + b"".join(frame(kind, bytes(size)) for kind, size in ((6, 9001), (9, 4), (10, 1), (11, 4), (8, 0)))
    for flags in range(3)
)

# An authoritative answer with one address, and a negative one.
DNS_ANSWERS = (
    bytes.fromhex("1234 8580 0001 0001 0000 0000 026462 00 0001 0001 c00c 0001 0001 00000005 0004 0ad50002"),
    bytes.fromhex("1234 8583 0001 0000 0000 0000") + b"\2db\11formation\10internal\0\0\1\0\1",
)


def dns_input(*messages: bytes) -> bytes:
    """Return an input for dns_answers.c."""
    return b"".join(bytes((len(message),)) + message for message in messages)


def build(folder: Path, *compiler: str, target: str = "agent") -> Path:
    """Compile a target with sanitizers and return the executable."""
    checks = ("-g", "-w", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
    subprocess.run(
        [*compiler, *checks, "-I", _SOURCES, "-o", folder / target, Path(__file__).with_name(f"{target}.c")], check=True
    )
    return folder / target


def main() -> int:
    target, *arguments = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as seeds:
        for number, seed in enumerate(map(dns_input, DNS_ANSWERS) if target == "dns_answers" else SEEDS):
            Path(seeds, str(number)).write_bytes(seed)
        program = build(Path(folder), "clang", "-O1", "-fsanitize=fuzzer", target=target)
        return subprocess.call([program, *arguments, seeds])


if __name__ == "__main__":
    sys.exit(main())
