"""An imitated Mac without a key manages an app on a real node, through a real sshd."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import shutil
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from formation.cli.demo.local_network import LocalCluster, local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT
from tests.e2e.test_upgrade import RELEASES, checked_out
from tests.ssh_server import SshServer, sshd_prefix, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.vm, pytest.mark.deep("apps"), pytest.mark.timeout(600)]

DRAFT = Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))
COMPOSE = """
services:
  web:
    build: ./web
    ports: ["18080:80"]
    volumes: ["./site:/www/site:ro", "data:/data"]
volumes:
  data:
"""


class Laptop:
    def __init__(self, directory: Path, pi: SshServer) -> None:
        self.directory, self.pi = directory, pi
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("FORMATION_", "XDG_"))}
        own = {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory / ".config"), "PATH": pi.path, "PYTHONPATH": str(ROOT)}
        self._env = kept | own | {"TERM": "xterm", "BUILDAH_ISOLATION": "chroot"}

    @contextmanager
    def start(self, *arguments: str, **streams: object) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "tests.macos", "--host", "ssh://pi", *arguments]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT} | streams
        with subprocess.Popen(command, cwd=self.directory, env=self._env, start_new_session=True, **streams) as process:
            try:
                yield process
                process.wait(45)
            finally:
                process.kill()

    def __call__(self, *arguments: str, status: int | None = 0) -> str:
        before = self.pi.login_count
        with self.start(*arguments) as process:
            output = process.communicate(timeout=240)[0].decode()
        print("$", *arguments, "\n", output)
        assert status in (None, process.returncode)
        assert self.pi.login_count - before <= 1
        assert not self.pi.clients()
        return output


def read_until(stream_fd: int, pattern: bytes) -> re.Match[bytes]:
    output = b""
    while not (found := re.search(pattern, output)):
        assert select.select([stream_fd], [], [], 45)[0], output
        output += (data := os.read(stream_fd, 65536))
        assert data, output
    return found


def give_login(pi: SshServer, network: LocalCluster) -> None:
    (config := pi.home / ".config/formation").mkdir(parents=True)
    shutil.copy(network.folder / "account.key", config)
    (config / "config.toml").write_text(f'[node]\napi_socket = "{network.nodes[0].socket}"\n')


def test_a_mac_manages_a_node_of_an_earlier_release(tmp_path: Path) -> None:
    with closing(SshServer(sshd_prefix(), tmp_path / "ssh")) as pi, closing(LocalCluster.found(DRAFT)) as network:
        checked_out(RELEASES["0.2.0"], network, tmp_path).network.start(network.nodes[0])
        network.wait_until_meshed()
        give_login(pi, network)
        shutil.copytree(ROOT / "examples/hello", (shop := tmp_path / "shop") / "web")
        (shop / "compose.yaml").write_text("services: {web: {build: ./web}}")
        mac = Laptop(shop, pi)
        assert json.loads(mac("status", "-o", "json"))["node"]["version"] == "0.2.0"
        mac("up", "--yes")
        assert mac("exec", "shop-web", "echo", "inside") == "inside\n"
        assert "upgrade it to 0.3.0" in mac("kernel", "update", status=1)


def test_a_mac_runs_an_app_through_ssh(tmp_path: Path) -> None:
    with closing(SshServer(sshd_prefix(), tmp_path / "ssh")) as pi, local_network(DRAFT) as network:
        give_login(pi, network)
        shutil.copytree(ROOT / "examples/hello", (shop := tmp_path / "shop") / "web")
        (shop / "compose.yaml").write_text(COMPOSE)
        (shop / "site").mkdir()
        (shop / "site/index.html").write_text("from the laptop")
        mac = Laptop(shop, pi)

        assert "from here: ssh pi -NL 18080:127.0.0.1:18080" in mac("up", "--yes")
        assert urlopen("http://127.0.0.1:18080/site/").read() == b"from the laptop"
        for check in (copies_files, streams, serves_the_dashboard, moves_backups_and_images):
            check(mac)
        mac("down", "--volumes", "--yes")
        assert not (shop / ".config/formation/account.key").exists()


def copies_files(mac: Laptop) -> None:
    (mac.directory / "big").write_bytes(data := os.urandom(5 << 20))
    mac("vm", "cp", "big", "shop-web:/data/big")
    mac("compose", "cp", "web:/data/big", "back")
    assert (mac.directory / "back").read_bytes() == data


def streams(mac: Laptop) -> None:
    # Ctrl-C reaches the whole process group, and the session must survive it.
    with mac.start("exec", "shop-web", "sh", "-c", "trap 'echo caught; exit 7' INT; echo up; sleep 99 & wait") as process:
        read_until(process.stdout.fileno(), b"up")
        os.killpg(process.pid, signal.SIGINT)
        read_until(process.stdout.fileno(), b"caught")
    assert process.returncode == 7
    for arguments, shown, keys in ((("exec", "-it", "shop-web", "sh"), b"# ", b"exit\n"), (("top",), b"shop-web", b"q")):
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(ours, (40, 120))
        with mac.start(*arguments, stdin=theirs, stdout=theirs) as process:
            os.close(theirs)
            read_until(ours, shown)
            os.write(ours, keys)
            with suppress(OSError):
                read_until(ours, b"the end of the terminal")
        os.close(ours)
        assert process.returncode == 0
    with mac.start("logs", "-f", "shop-web", "-v") as process:
        read_until(process.stdout.fileno(), rb"logs\S*: 200")
        process.kill()
    wait_until(lambda: not mac.pi.clients(), "ssh has ended")


def serves_the_dashboard(mac: Laptop) -> None:
    with mac.start("dashboard") as process:
        address, ticket = read_until(process.stdout.fileno(), rb"(http://\S+)/#sign-in=(\S+)\s").groups()
        # The node has that port, because it shares this machine.
        assert not address.endswith(b":4790")
        assert "session" in json.load(urlopen(Request(f"{address.decode()}/sign-in", ticket)))
        os.killpg(process.pid, signal.SIGINT)
    assert process.returncode == 0


def moves_backups_and_images(mac: Laptop) -> None:
    mac("backup", "create", "shop-web")
    mac("backup", "export", "shop-web", "web.backup")
    mac("backup", "extract", "web.backup", "disks")
    assert (mac.directory / "disks/disk.raw").exists()
    assert (mac.directory / "disks/volume-shop-data.raw").exists()
    (mac.directory / "site/Dockerfile").write_text('FROM scratch\nCOPY index.html /\nCMD ["/index.html"]\n')
    mac("build", "-t", "site", "site")
    mac("image", "export", "site", "site.tar")
    mac("image", "import", "site.tar")
    assert "needs Linux" in mac("backup", "ls", "web.backup:/data", status=1)
    # Either this makes a checkpoint, or a recent one blocks it.
    mac("state", "checkpoint", status=None)
    mac("state", "export", "state.cbor")
    mac("state", "verify", "state.cbor")
