"""Builds a local cluster as a user would: `init` on the first machine, and an invitation for each further one.

A machine is a directory with its own configuration, account and node.
"""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from formation.api.node import LIST_NODES
from formation.api.state import GET_STATE
from formation.cli.actions.setup import NEW_NODE_SETTINGS
from formation.cli.demo.local_network import (
    START_TIMEOUT_S,
    LocalCluster,
    LocalNode,
    environment_for,
    with_free_port,
)
from formation.core.config import with_settings
from formation.core.crypto.keys import read_key_file
from formation.core.errors import HostError, UnavailableError
from formation.core.manifest import read_manifest

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
# Several nodes may start and change the committee on a busy two-core machine.
JOIN_TIMEOUT_S = 2 * START_TIMEOUT_S
_POLL_S = 0.2
_TOKEN_SHOWN_LENGTH = 24


class Machines:
    """The machines of one local cluster. Call `found` first, and `close` in any case.

    Args:
      show: called with each command before it runs.
      node_settings: extra lines for each node's `[node]` section.
    """

    def __init__(self, *, show: Callable[[str], None] = lambda _: None, node_settings: Sequence[str] = ()) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="formation-")).resolve()
        self._show, self._node_settings = show, node_settings
        self._cluster: LocalCluster | None = None

    @property
    def cluster(self) -> LocalCluster:
        """The cluster, whose environment uses the founder's node and account."""
        assert self._cluster is not None
        return self._cluster

    def found(
        self, cluster_name: str, name: str, addresses: Sequence[str] = LOOPBACK, *, options: Sequence[str] = ()
    ) -> LocalNode:
        """Create a cluster on a new machine, and wait until its node runs."""
        # The founder builds from this user's cache. The others start empty, so they really pull what they boot.
        node = self._set_up(name, addresses, ("init", "--network", cluster_name, *options), settings=())
        manifest = self.folder / "network.toml"
        shutil.copy(node.folder / "network.toml", manifest)
        config = self.folder / "config.toml"
        config.write_text(
            f"[client]\nhost = {json.dumps(str(node.socket))}\naccount_key = {json.dumps(str(node.folder / 'account.key'))}\n"
        )
        self._cluster = LocalCluster(self.folder, read_manifest(manifest), [node], environment_for(config))
        self._start(node)
        self.wait_joined(node, is_voter=True)
        return node

    def join(
        self,
        name: str,
        addresses: Sequence[str] = LOOPBACK,
        *,
        is_voter: bool,
        options: Sequence[str] = (),
        is_same_owner: bool = False,
        inviter: LocalNode | None = None,
        settings: Sequence[str] = (),
    ) -> LocalNode:
        """Invite a new machine with the founder's account, run `join` there with `options`, and start its node."""
        inviter = inviter or self.cluster.nodes[0]
        invite = ("cluster", "invite", *(("--voter",) if is_voter else ()), *(("--same-owner",) if is_same_owner else ()))
        self._show(f"formation {shlex.join(invite)}    # on {inviter.name}")
        token = _run(invite, self.cluster.env | {"FORMATION_HOST": str(inviter.socket)}).strip()
        cache = f"cache_dir = {json.dumps(str(self.folder / name / 'cache'))}"
        node = self._set_up(name, addresses, ("join", token, *options), settings=(cache, *settings), token=token)
        self.cluster.nodes.append(node)
        self._start(node)
        return node

    def wait_joined(self, node: LocalNode, *, is_voter: bool) -> None:
        """Wait until a node is a member with a quorum, and a voter if it should be. Raises HostError on an exit or timeout."""
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while not _has_joined(node, is_voter=is_voter):
            hint = f"its log: {node.folder / 'node.log'}"
            if not node.is_running:
                raise HostError(f"node {node.name} exited: {node.last_log_error()}", hint=hint)
            if time.monotonic() > deadline:
                raise HostError(f"node {node.name} did not join within {JOIN_TIMEOUT_S:.0f} s", hint=hint)
            time.sleep(_POLL_S)

    def close(self) -> None:
        """Stop all nodes and guests, and remove their tunnels and files."""
        if self._cluster is None:
            shutil.rmtree(self.folder, ignore_errors=True)
        else:
            self._cluster.close()

    def _set_up(
        self, name: str, addresses: Sequence[str], command: Sequence[str], *, settings: Sequence[str], token: str = ""
    ) -> LocalNode:
        folder = self.folder / name
        folder.mkdir(mode=0o700)
        with ExitStack() as stack:
            listen = [part for address in addresses for part in ("--listen", with_free_port(address, stack))]
        shown = [f"{part[:_TOKEN_SHOWN_LENGTH]}…" if part == token else part for part in (*command, "--name", name, *listen)]
        self._show(f"formation {' '.join(shown)}    # on {name}")
        config = folder / "config.toml"
        _run((*command, "--name", name, *listen, "--data-dir", str(folder)), environment_for(config))
        node = LocalNode(name, folder, read_key_file(folder / "node.key"))
        # Leave the default socket and DNS port to this machine's real node.
        socket = json.dumps(str(node.socket))
        lines = ("[node]", f"api_socket = {socket}", "dns_listen = []", *settings, *self._node_settings, "")
        # A throw-away node does not show itself on the LAN.
        text = with_settings(config.read_text(), dict.fromkeys(NEW_NODE_SETTINGS), where=str(config))
        config.write_text(text.replace("[node]\n", "\n".join(lines), 1) + f"\n[client]\nhost = {socket}\n")
        return node

    def _start(self, node: LocalNode) -> None:
        self._show(f"formation node &    # on {node.name}")
        self.cluster.start(node)


def _has_joined(node: LocalNode, *, is_voter: bool) -> bool:
    try:
        state = node.client.fetch(GET_STATE)
        is_listed = any(row["node_id"] == node.key.node_id for row in node.client.fetch(LIST_NODES))
    except UnavailableError:
        return False
    return is_listed and state["has_quorum"] and (state["is_voter"] if is_voter else state["may_write"])


def _run(arguments: Sequence[str], env: dict[str, str]) -> str:
    command = [sys.executable, "-m", "formation", *arguments]
    done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise HostError(f"formation {arguments[0]} exited with status {done.returncode}: {done.stderr.strip()}")
    return done.stdout
