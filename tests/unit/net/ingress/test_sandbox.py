"""What HAProxy's sandbox allows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import trio

from formation.core.linux.syscalls import LANDLOCK_WITH_SCOPES, landlock_version
from formation.net.ingress.haproxy.process import listen_at, make_directory
from formation.net.ingress.haproxy.sandbox import LANDLOCK_WITH_SOCKETS, USER_ID
from tests.unit.net.ingress.world import NEEDS_HAPROXY, world

pytestmark = NEEDS_HAPROXY

# Prints the name of each operation that succeeds.
PROGRAM = """
import os, socket, subprocess, sys
from pathlib import Path
from formation.net.ingress.haproxy.sandbox import confine

folder = Path(sys.argv[1])
home = Path(f"/proc/self/fd/{os.open(folder, os.O_PATH)}")
confine(Path("/bin/false"), folder)
deeds = {
    "configuration": lambda: (home / "haproxy.cfg").read_bytes(),
    "relay": lambda: socket.socket(socket.AF_UNIX).connect(f"{home}/../relay.sock"),
    "secret": lambda: (home / "../../node.key").read_bytes(),
    "write": lambda: (home / "new").write_bytes(b""),
    "api": lambda: socket.socket(socket.AF_UNIX).connect(f"{home}/../../node.sock"),
    "program": lambda: subprocess.run(["/bin/true"]),
    "signal": lambda: os.kill(os.getppid(), 0),
    "mount": lambda: os.chroot("/"),
}
for name, deed in deeds.items():
    try:
        deed()
    except PermissionError:
        continue
    print(name)
"""


def test_the_sandbox_allows_only_its_own_files_and_the_relay(tmp_path: Path) -> None:
    """Without root it has the node's user id, so that only Landlock protects the node."""
    folder = tmp_path / "ingress" / "haproxy-1"
    for each in (folder.parent, folder):
        make_directory(each)
    for path, mode in ((folder / "haproxy.cfg", 0o644), (tmp_path / "node.key", 0o600)):
        path.write_text("x")
        path.chmod(mode)
    with listen_at(folder.parent / "relay.sock", mode=0o666), listen_at(tmp_path / "node.sock", mode=0o600):
        done = subprocess.run([sys.executable, "-c", PROGRAM, folder], capture_output=True, text=True, check=False, timeout=60)
    denied_since = {"secret": 1, "write": 1, "api": LANDLOCK_WITH_SOCKETS, "program": 1, "signal": LANDLOCK_WITH_SCOPES}
    allowed = [
        name for name, since in denied_since.items() if landlock_version() < since and (os.geteuid() or name == "program")
    ]
    assert (done.stdout.split(), done.stderr) == (["configuration", "relay", *allowed], "")


async def test_haproxy_runs_without_privileges(tmp_path: Path) -> None:
    async with world(tmp_path) as it:
        (pid,) = it.pids()
        lines = (await trio.Path(f"/proc/{pid}/status").read_text()).splitlines()
    status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
    assert set(status["Uid"]) == {str(os.geteuid() or USER_ID)}
    assert (int(status["CapPrm"][0], 16), status["NoNewPrivs"]) == (0, ["1"])
