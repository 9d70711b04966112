"""The self-test's own node, and the commands that use it.

It takes from the user's settings only those that choose the hypervisor. All others have the program's defaults, with which a
node does not show itself on the LAN.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

from formation.cli.actions.setup import NEW_NODE_SETTINGS
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.cli.selftest.scratch import VARIABLE
from formation.core.config import SETTINGS, Value, with_settings
from formation.core.crypto.keys import read_key_file
from formation.core.crypto.registry_login import CREDENTIALS_VARIABLE
from formation.core.errors import HostError
from formation.core.manifest import read_manifest

NAME = "selftest"
"""Of the node, its cluster and the app."""
# Longer than the five minutes that `up` gives a service, so that its own error comes first.
COMMAND_TIMEOUT_S = 420
# They follow the cause of a failure, which must stay on the screen.
_WARNING_COUNT_MAX, _WARNING_LENGTH_MAX = 3, 400
_USER_SETTINGS = ("node.hypervisor", "node.accelerator", "node.architecture", "node.vm_templates")
_OWN_SETTINGS = {
    "node.listen": ["/ip4/127.0.0.1/tcp/0"],
    "node.dns_listen": ["none"],
    "node.dns_host": "off",
    "node.gpus": ["none"],
    "node.log_format": "json",
}
# These would choose another node, project or user, or address the service manager of a caller that is a service.
_HIDDEN_VARIABLES = ("FORMATION_", "COMPOSE_", "DOCKER_", "SUDO_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_", "JOURNAL_STREAM")
_KEPT_VARIABLES = ("FORMATION_CLOUD_HYPERVISOR",)


class ScratchNode:
    """A cluster of one node, all of whose files are in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cache_dir = directory / "cache"
        self._data_dir = directory / "node"
        self._env = _environment(directory, config=self._data_dir / "config.toml")
        self._cluster: LocalCluster | None = None
        self._log_offset_bytes = 0

    def start(self, settings: Mapping[str, Value], *, has_mesh: bool) -> None:
        """Set the node up as `formation init` does, and wait until it has a quorum. Raises HostError."""
        data_dir = self._data_dir
        data_dir.mkdir(mode=0o700)
        values: dict[str, Any] = {name: settings[name].value for name in _USER_SETTINGS} | _OWN_SETTINGS
        # `init` would otherwise turn these on.
        values |= {name: SETTINGS[name].default for name in NEW_NODE_SETTINGS}
        values |= {"node.name": NAME, "node.data_dir": str(data_dir), "node.cache_dir": str(self.cache_dir)}
        values |= {"node.api_socket": self._env["FORMATION_HOST"]}
        values |= {"node.mesh": settings["node.mesh"].value if has_mesh else "off"}
        config = data_dir / "config.toml"
        config.write_text(with_settings("[node]\n", values, where=str(config)), encoding="utf-8")
        (self.directory / "logins.json").write_text("{}")
        self.run("init", "--network", NAME)
        node = LocalNode(NAME, data_dir, read_key_file(data_dir / "node.key"))
        self._cluster = LocalCluster(self.directory, read_manifest(data_dir / "network.toml"), [node], self._env)
        self._cluster.start(node)
        try:
            self._cluster.wait_until_meshed(timeout_s=COMMAND_TIMEOUT_S)
        except HostError:
            if node.process is None or node.is_running:
                raise
            raise _error_of("formation node", node.process.returncode, node.log_tail()) from None

    def run(self, *arguments: str, data: bytes = b"", may_fail: bool = False) -> bytes:
        """Run a `formation` command with `data` as its input, and return its output.

        Raises:
          HostError: it has failed, with the command's own message and hint, or has not ended in time.
        """
        command = " ".join(("formation", *takewhile(str.isalpha, arguments[:2])))
        try:
            done = subprocess.run(
                (sys.executable, "-m", "formation", *arguments),
                input=data,
                capture_output=True,
                # An interrupted command leaves its temporary files.
                env=self._env | {"TMPDIR": str(self.directory)},
                cwd=self.directory,
                timeout=COMMAND_TIMEOUT_S,
                start_new_session=True,
                check=False,
            )
        except subprocess.TimeoutExpired:
            hint = "run the test again when the machine is less busy"
            raise HostError(f"{command} did not end within {COMMAND_TIMEOUT_S} s", hint=hint) from None
        if done.returncode and not (may_fail and done.stdout):
            raise _error_of(command, done.returncode, done.stderr.decode(errors="replace"))
        return done.stdout

    def fetch(self, *arguments: str) -> Any:
        """Return the result of a command, even if its exit status reports a problem. Raises HostError if it has none."""
        return json.loads(self.run(*arguments, may_fail=True))

    def take_warnings(self) -> list[str]:
        """Return the last warnings that the node has logged since the previous call. The log itself is removed with it."""
        warnings = []
        with suppress(OSError), (self._data_dir / "node.log").open("rb") as log:
            log.seek(self._log_offset_bytes)
            for line in log:
                with suppress(ValueError, KeyError, AttributeError):
                    entry = json.loads(line)
                    cause = next(filter(None, map(entry.get, ("error", "reason", "why"))), "")
                    if entry["level"] in ("warning", "error") and cause:
                        warnings.append(f"the node's log: {cause}"[:_WARNING_LENGTH_MAX])
            self._log_offset_bytes = log.tell()
        return list(dict.fromkeys(warnings))[-_WARNING_COUNT_MAX:]

    def stop(self) -> None:
        """Stop the node, whose guests keep running."""
        if self._cluster is not None:
            self._cluster.stop()


def _environment(directory: Path, *, config: Path) -> dict[str, str]:
    kept = {
        name: value for name, value in os.environ.items() if name in _KEPT_VARIABLES or not name.startswith(_HIDDEN_VARIABLES)
    }
    return kept | {
        VARIABLE: str(directory),
        "FORMATION_CONFIG": str(config),
        "FORMATION_HOST": str(config.with_name("node.sock")),
        "FORMATION_OUTPUT": "json",
        # The user's file could name a credential helper, which may ask for a password.
        CREDENTIALS_VARIABLE: str(directory / "logins.json"),
        # In a clone, `python -m` would otherwise run the clone's code in place of the installation's.
        "PYTHONSAFEPATH": "1",
    }


def _error_of(command: str, status: int, output: str) -> HostError:
    last = (output.strip().splitlines() or ["no output"])[-1]
    with suppress(ValueError, KeyError, TypeError):
        error = json.loads(last)["error"]
        return HostError(error["message"], hint=error["hint"])
    return HostError(f"{command} exited with status {status}: {last}")
