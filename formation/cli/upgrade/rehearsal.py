"""Runs a version as a scratch node beside the real one, for a switch that could not be undone.

That node is a cluster of its own on loopback. It has no VMs, and none of the user's settings, files or variables.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

from formation.cli.demo.local_network import LocalCluster
from formation.cli.framework.context import Cli
from formation.cli.service.runner import Inheritance, ProcessRunner
from formation.cli.upgrade.health import STABLE_S, Health, watch
from formation.cli.upgrade.standby import standby
from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.manifest import Draft
from formation.packaging.installation import Copy
from formation.packaging.versions.programs import SPACE_HINT

_DRAFT = Draft(name="rehearsal", voters=(("scratch", ("/ip4/127.0.0.1/tcp/0",)),))
_SETTINGS = ('hypervisor = "none"', 'mesh = "off"', 'dns_listen = ["none"]', 'dns_host = "off"', 'gpus = ["none"]')


def rehearse(cli: Cli, copy: Copy, *, timeout_s: float) -> None:
    """Raise HostError unless a node of this version starts, and passes the check of an upgrade."""
    cli.out.remark(f"Checking {copy.identity.label} on a scratch node for {STABLE_S:.0f} s.")
    with host_errors("cannot set up a scratch node", hint=SPACE_HINT):
        folder = Path(mkdtemp(prefix="formation-"))
        cluster = LocalCluster.found(_DRAFT, folder=folder, node_settings=(*_SETTINGS, f'cache_dir = "{folder / "cache"}"'))
    (node,) = cluster.nodes
    with standby(cluster.close), (node.folder / "node.log").open("ab") as log:
        runner = ProcessRunner(
            command=(*copy.command, "node", "--config", str(node.folder / "config.toml")),
            environment={"PATH": os.pathsep.join(os.get_exec_path()), "HOME": str(folder)},
            inheritance=Inheritance.of(os.getpid()),
            directory=str(folder),
            outputs=(log.fileno(), log.fileno()),
            is_supervised=False,
            lock=node.folder / "lock",
        )
        runner.restart()
        reason = watch(replace(cli, host=str(node.socket)), runner, Health(has_quorum=True), timeout_s=timeout_s)
        cluster.close()
    if reason:
        raise HostError(
            f"{copy.identity.label} has failed its check on a scratch node: {reason}",
            hint="your node has not been restarted; install a version that works before it stops",
        )
