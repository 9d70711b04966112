"""Commands that work inside a VM, sent to a node that does not hold the VM."""

from __future__ import annotations

import os
import pty
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalNode
from tests.e2e.conftest import Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def ends(formation: Commands) -> tuple[LocalNode, LocalNode]:
    """Return the node that holds `web`, and another node."""
    holder_id = formation.json("vm", "show", "web")["placement"]["node_id"]
    holder = next(node for node in formation.network.nodes if node.key.node_id == holder_id)
    return holder, next(node for node in formation.network.nodes if node is not holder)


def runs(formation: Commands, node: LocalNode, text: str) -> bool:
    """Whether the guest's process list contains this text."""
    return text in formation("vm", "exec", "web", "--", "ps", node=node).stdout


@pytest.mark.deep("guests")
def test_ssh_works_with_the_users_own_client(formation: Commands, tmp_path: Path) -> None:
    """Only the keys authorised in the image are accepted."""
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    user = f"ssh_authorized_keys:'{key.with_suffix('.pub').read_text().strip()}'"
    (tmp_path / "Formfile").write_text(
        f"NAME keys\nFROM busybox\nMEMORY 192\nUSER username:root {user}\nUSER username:ada {user}\n"
    )
    formation("image", "build", str(tmp_path))
    formation("vm", "create", "keys", "web")
    _, other = ends(formation)
    done = formation("vm", "ssh", "ada@web", "-i", str(key), "id -un; exit 7", node=other, status=7)
    assert done.stdout == "ada\n"
    assert (
        "Permission denied"
        in formation("vm", "ssh", "web", "-F", "none", "-o", "IdentitiesOnly=yes", "true", status=255).stderr
    )
    proxy = shlex.join([sys.executable, "-m", "formation", "vm", "ssh", "--stdio", "%h"])
    command = ["scp", "-q", "-i", str(key), "-o", f"ProxyCommand={proxy}", "-o", "StrictHostKeyChecking=no"]
    env = {**formation.network.env, "FORMATION_HOST": str(other.socket)}
    subprocess.run(
        [*command, "-o", "UserKnownHostsFile=/dev/null", str(key) + ".pub", "root@web:/root/copied"], env=env, check=True
    )
    assert formation("vm", "exec", "web", "--", "cat", "/root/copied").stdout == key.with_suffix(".pub").read_text()
    assert "dropbear" not in formation("vm", "exec", "web", "--", "ps").stdout


@pytest.mark.deep("guests")
def test_exec_cp_and_top_work_through_another_node(formation: Commands, tmp_path: Path) -> None:
    """A client or node that disconnects leaves no process behind in the guest."""
    formation("vm", "create", "hello", "web")
    holder, other = ends(formation)

    done = formation(
        "vm", "exec", "web", "--", "sh", "-c", 'echo "$1"; echo err >&2; exit 3', "sh", "a  $b", node=other, status=3
    )
    assert (done.stdout, done.stderr) == ("a  $b\n", "err\n")
    assert formation("vm", "exec", "-u", "nobody", "web", "--", "id", "-un", node=other).stdout == "nobody\n"
    assert formation("vm", "exec", "web", "--", "nonsense", node=other, status=127).stderr.startswith("formation: cannot run")

    data = tmp_path / "data"
    data.write_bytes(os.urandom(20_000_000))
    started_s = time.monotonic()
    formation("vm", "cp", str(data), "web:/root", node=other)
    between_s = time.monotonic()
    formation("vm", "cp", "web:/root/data", str(tmp_path / "back"), node=other)
    print(
        f"\ncp in {20 / (between_s - started_s):.1f} MB/s, out {20 / (time.monotonic() - between_s):.1f} MB/s, whole commands"
    )
    assert (tmp_path / "back").read_bytes() == data.read_bytes()

    (use,) = formation.json("vm", "top", "web", node=other)
    assert use["memory_bytes"] > use["memory_used_bytes"] > 0
    assert "httpd" in {process["name"] for process in use["processes"]}

    # Close an interactive shell while a program is still running in it.
    env = {**formation.network.env, "FORMATION_HOST": str(other.socket), "TERM": "dumb"}
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "formation", "vm", "exec", "-it", "web"]
    shell = subprocess.Popen(command, env=env, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
    os.close(theirs)
    seen = b""
    # Input typed before the terminal is attached to the guest is discarded.
    while b"# " not in seen:
        seen += os.read(ours, 4096)
    os.write(ours, b"tty; sleep 1234\n")
    while b"/dev/pts/" not in seen:
        seen += os.read(ours, 4096)
    wait_for(lambda: runs(formation, other, "sleep 1234"), what="the program runs")
    shell.kill()
    shell.wait()
    os.close(ours)
    wait_for(lambda: not runs(formation, other, "sleep 1234"), what="the program has ended")

    # Kill the forwarding node, then the holder, whose guest survives.
    for victim, asked in ((other, other), (holder, holder)):
        running = formation.start("vm", "exec", "web", "--", "sleep", "2345", node=asked)
        wait_for(lambda: runs(formation, holder, "sleep 2345"), what="the program runs")
        formation.network.kill(victim)
        _, err = running.communicate(timeout=60)
        assert running.returncode == 125, err
        assert "Hint:" in err
        formation.network.start(victim)
        formation.network.wait_until_meshed()
        wait_for(lambda: not runs(formation, holder, "sleep 2345"), what="the program has ended")

    running = formation.start("vm", "exec", "web", "--", "sleep", "3456", node=other)
    wait_for(lambda: runs(formation, holder, "sleep 3456"), what="the program runs")
    (pid,) = hypervisors_of(formation.json("vm", "show", "web")["vm_id"])
    os.kill(pid, signal.SIGKILL)
    _, err = running.communicate(timeout=60)
    assert running.returncode == 125
    assert "the VM stopped" in err
