"""A starting node reads the files of its VMs in several threads, each of which may be the first to decode their type."""

import subprocess
import sys

PROGRAM = """
import sys, threading, typing, msgspec

sys.setswitchinterval(1e-5)
for _ in range(300):
    fields = [(f"f{n}", typing.Annotated[int, msgspec.Meta(ge=-n)] | None, None) for n in range(30)]
    kind, ready, found = msgspec.defstruct("Kind", fields), threading.Barrier(3), []

    def decode():
        ready.wait()
        found.append(msgspec.convert({"f29": 1}, kind).f29)

    threads = [threading.Thread(target=decode) for _ in range(3)]
    for step in (threading.Thread.start, threading.Thread.join):
        list(map(step, threads))
    assert found == [1, 1, 1]
"""


def test_threads_can_decode_a_new_type_at_once():
    assert subprocess.run((sys.executable, "-c", PROGRAM), timeout=60).returncode == 0
