"""A cluster of real node processes on loopback, used by `formation demo` and the end-to-end tests.

Everything it creates is a file under one directory, a process whose command line names that directory, or a node's mesh
interface. `close` can therefore remove it all, whatever was killed before.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from formation.api.node import GET_STATUS
from formation.cli.offline import remove_mesh_of
from formation.client.node import Client
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import HostError, UnavailableError
from formation.core.ids import NodeId
from formation.core.manifest import Draft, Manifest, found_network

# A node takes a second or two to import libp2p, and four may do so at once on a busy two-core machine.
START_TIMEOUT_S = 60.0
# Longer than a node's own 8 s shutdown deadline. After this the node is killed.
STOP_TIMEOUT_S = 12.0
# Below the VM and ephemeral port ranges, so that nothing takes a stopped node's port by chance.
_LISTEN_PORTS = range(10_000, 20_000)
_OUR_PROGRAMS = (b"\0formation\0node\0", b"/formation/vmm/guard.py\0", b"/ingress/haproxy-")
_POLL_S = 0.1
_LOG_TAIL_LINES = 12


@dataclass(slots=True)
class LocalNode:
    """One node of the cluster: its directory, and its process while it runs."""

    name: str
    folder: Path
    key: KeyPair
    process: subprocess.Popen[bytes] | None = None
    launcher: tuple[str, ...] = ()
    """A command prefix for the node process, such as `nsenter …`."""

    @property
    def socket(self) -> Path:
        """The API's unix socket."""
        return self.folder / "node.sock"

    @property
    def client(self) -> Client:
        """A client for the node's API."""
        return Client(str(self.socket))

    @property
    def is_running(self) -> bool:
        """Whether the node's process is alive."""
        return self.process is not None and self.process.poll() is None

    def log_tail(self) -> str:
        """Return the last lines of the node's log."""
        try:
            lines = (self.folder / "node.log").read_text(errors="replace").splitlines()
        except OSError:
            return ""
        return "\n".join(lines[-_LOG_TAIL_LINES:])

    def last_log_error(self) -> str:
        """Return the last error in the node's log, or else its last line."""
        lines = self.log_tail().splitlines()
        errors = [line for line in lines if line.startswith("Error: ")]
        return (errors or lines or ["no output"])[-1].removeprefix("Error: ")


@dataclass(slots=True)
class LocalCluster:
    """A local cluster: its nodes, manifest and account."""

    folder: Path
    manifest: Manifest
    nodes: list[LocalNode]
    env: dict[str, str] = field(default_factory=dict)
    """The environment in which `formation` uses the first node and the cluster's account."""

    @classmethod
    def found(cls, draft: Draft, *, folder: Path | None = None, node_settings: Sequence[str] = ()) -> LocalCluster:
        """Create the keys, manifest and configuration of a new cluster, without starting it.

        Args:
          draft: names and addresses; port 0 means any free port.
          folder: an empty directory; None creates a temporary one.
          node_settings: extra lines for each node's `[node]` section.
        """
        # Resolve the path, because `end_processes_of` searches command lines for this exact text.
        folder = (folder or Path(tempfile.mkdtemp(prefix="formation-"))).resolve()
        nodes = [LocalNode(name, folder / name, KeyPair.generate()) for name, _ in draft.voters]
        with ExitStack() as stack:
            addresses = [tuple(with_free_port(a, stack) for a in addresses) for _, addresses in draft.voters]
        voters = [(node.name, node.key, listen) for node, listen in zip(nodes, addresses, strict=True)]
        manifest = found_network(draft.name, voters=voters, founded_ms=time.time_ns() // 1_000_000)
        (folder / "network.toml").write_text(manifest.to_toml())
        write_key_file(folder / "account.key", KeyPair.generate())
        for node, listen in zip(nodes, addresses, strict=True):
            node.folder.mkdir(mode=0o700)
            write_key_file(node.folder / "node.key", node.key)
            # The first node builds from this user's cache. The others start empty, so they really pull what they boot.
            cache = () if node is nodes[0] else (f'cache_dir = "{node.folder / "cache"}"',)
            (node.folder / "config.toml").write_text(_node_config(folder, node, listen, (*cache, *node_settings)))
        config = f'[client]\nhost = "{nodes[0].socket}"\naccount_key = "{folder / "account.key"}"\n'
        (folder / "config.toml").write_text(config)
        return cls(folder, manifest, nodes, environment_for(folder / "config.toml"))

    def start(self, node: LocalNode) -> None:
        """Start a stopped node in its own session, so that Ctrl-C reaches only the caller."""
        assert not node.is_running
        with (node.folder / "node.log").open("ab") as log:
            node.process = subprocess.Popen(
                [*node.launcher, sys.executable, "-m", "formation", "node", "--config", str(node.folder / "config.toml")],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.env,
                start_new_session=True,
            )

    def wait_until_meshed(self, nodes: Sequence[LocalNode] | None = None, *, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until the nodes (default: all) are connected and have a quorum. Raises HostError on an exit or timeout."""
        wanted = list(nodes or self.nodes)
        deadline = time.monotonic() + timeout_s
        for node in wanted:
            others = {other.key.node_id for other in wanted if other is not node}
            while not self._sees(node, others):
                for ended in (other for other in wanted if not other.is_running):
                    raise HostError(
                        f"node {ended.name} exited: {ended.last_log_error()}", hint=f"its log: {ended.folder / 'node.log'}"
                    )
                if time.monotonic() > deadline:
                    raise HostError(
                        f"node {node.name} did not connect to the others within {timeout_s:.0f} s",
                        hint="the machine may be overloaded",
                    )
                time.sleep(_POLL_S)

    @staticmethod
    def _sees(node: LocalNode, others: set[NodeId]) -> bool:
        try:
            status = node.client.fetch(GET_STATUS)
        except UnavailableError:
            return False
        linked = {peer["node_id"] for peer in status["peers"] if peer["connected"] and peer["linked"]}
        return others <= linked and status["state"]["has_quorum"]

    def kill(self, node: LocalNode) -> None:
        """Kill a node with SIGKILL."""
        assert node.process is not None
        node.process.kill()
        node.process.wait()

    def stop(self, nodes: Sequence[LocalNode] | None = None) -> None:
        """Send SIGTERM to these nodes (default: all), and kill any that do not exit in time."""
        running = [node for node in nodes or self.nodes if node.is_running]
        for node in running:
            assert node.process is not None
            node.process.terminate()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for node in running:
            assert node.process is not None
            try:
                node.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.kill(node)

    def close(self) -> None:
        """Stop all nodes and guests, and remove their tunnels and files."""
        self.stop()
        end_processes_of(self.folder)
        # An unprivileged node's mesh endpoint disappears with its directory.
        if os.geteuid() == 0:
            for node in self.nodes:
                remove_mesh_of(node.key.node_id)
        shutil.rmtree(self.folder, ignore_errors=True)


@contextmanager
def local_network(draft: Draft, *, node_settings: Sequence[str] = ()) -> Iterator[LocalCluster]:
    """Run a local cluster for the duration of a `with` block."""
    network = LocalCluster.found(draft, node_settings=node_settings)
    try:
        for node in network.nodes:
            network.start(node)
        network.wait_until_meshed()
        yield network
    finally:
        network.close()


def environment_for(config: Path) -> dict[str, str]:
    """Return this process's environment, changed so that `formation` takes its node and account from `config` alone."""
    overrides = ("FORMATION_HOST", "FORMATION_DATA", "FORMATION_NETWORK", "FORMATION_ACCOUNT_KEY", "FORMATION_CONTEXT")
    return {name: value for name, value in os.environ.items() if name not in overrides} | {"FORMATION_CONFIG": str(config)}


def end_processes_of(folder: Path) -> int:
    """Kill every node and guest that runs under this directory, and return the number of processes.

    Guests outlive their node by design, so stopping the nodes is not enough.
    """
    ended: set[int] = set()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while (found := _processes_of(folder)) and time.monotonic() < deadline:
        for pid in found:
            # The process may have exited, or may belong to another user.
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        ended.update(found)
        time.sleep(_POLL_S)
    return len(ended)


def _processes_of(folder: Path) -> list[int]:
    """Find the nodes, hypervisors, guards and proxies whose command line names a path under this directory.

    The program is checked too, so that an editor or shell that merely names the directory is not matched.
    """
    needle = os.fsencode(folder) + b"/"
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            arguments = (entry / "cmdline").read_bytes()
        except OSError:
            continue
        is_ours = any(word in arguments for word in _OUR_PROGRAMS) or b"qemu-system" in arguments.partition(b"\0")[0]
        if is_ours and needle in arguments:
            found.append(int(entry.name))
    return found


def _node_config(folder: Path, node: LocalNode, listen: Sequence[str], further: Sequence[str]) -> str:
    addresses = ", ".join(f'"{address}"' for address in listen)
    # Leave the default DNS port to this machine's real node.
    dns = () if any(line.startswith("dns_listen") for line in further) else ("dns_listen = []",)
    lines = [
        "[node]",
        f'name = "{node.name}"',
        f'data_dir = "{node.folder}"',
        f'manifest = "{folder / "network.toml"}"',
        f'api_socket = "{node.socket}"',
        f"listen = [{addresses}]",
        *dns,
        *further,
    ]
    return "\n".join(lines) + "\n"


def with_free_port(address: str, stack: ExitStack) -> str:
    """Replace `/tcp/0` with a free port, which stays bound until `stack` closes so that it is not chosen twice."""
    if not address.endswith("/tcp/0"):
        return address
    probe = stack.enter_context(socket.socket())
    for port in random.sample(_LISTEN_PORTS, len(_LISTEN_PORTS)):
        try:
            probe.bind((address.split("/")[2], port))
            return f"{address.removesuffix('0')}{port}"
        except OSError as exc:
            if exc.errno != errno.EADDRINUSE:
                raise
    raise HostError(
        f"no port from {_LISTEN_PORTS[0]} to {_LISTEN_PORTS[-1]} is free", hint="ss -tlnp shows which processes use them"
    )
