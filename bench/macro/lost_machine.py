"""Outage and lost writes of a VM with a volume when its machine is destroyed."""

from __future__ import annotations

import os
import random
import signal
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from bench.macro.state_network import formation_network
from bench.results import LIMIT
from bench.sheet import CannotMeasureError, Sheet, require
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.client import connect
from formation.core.errors import FormationError, NotFoundError
from tests.e2e.conftest import Commands, hypervisors_of

TIMEOUT_S = 300.0
POLL_S = 0.1
# At each boot, the service publishes the time of the last write that its volume has, and then writes once a second.
_FORMFILE = """\
NAME clock
FROM busybox
MEMORY 192
COPY serve /serve
EXPOSE 80/tcp
ENTRYPOINT ["sh", "/serve"]
"""
_SERVE = """\
mkdir -p /www && tail -n 1 /data/times >/www/index.html
httpd -p 80 -h /www
while date +%s >>/data/times && sync; do sleep 1; done
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    failover_s: int
    copy_every_s: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs")
    with formation_network(settings=('hypervisor = "qemu"',)) as voters, tempfile.TemporaryDirectory() as context:
        formation = Commands(voters.local)
        Path(context, "Formfile").write_text(_FORMFILE)
        Path(context, "serve").write_text(_SERVE)
        formation("image", "build", context)
        policy = (f"--failover={plan.failover_s}s", f"--copy-every={plan.copy_every_s}s")
        for number in sheet.rounds(plan.rounds):
            name = f"clock{number}"
            formation("vm", "create", "clock", name, "--volume=data=1GiB:/data", *policy)
            time.sleep(plan.copy_every_s * (2 + random.random()))
            outage_s, lost_s = _destroy(voters.local, name)
            sheet.add("outage", outage_s, "s")
            sheet.add("outage", plan.failover_s, "s", system=f"{LIMIT}the failover setting")
            sheet.add("lost writes", lost_s, "s")
            sheet.add("lost writes", plan.copy_every_s, "s", system="the copy interval")
            formation("vm", "delete", name, "--yes")


def _destroy(network: LocalCluster, name: str) -> tuple[float, float]:
    """Kill a VM and its node, and return the time until it responds and the age of its last write at the kill."""
    key = network.folder / "account.key"
    vm = connect(str(network.nodes[0].socket), account_key=key).vms.get(name)
    home = next(node for node in network.nodes if node.name == vm.node)
    witness = next(node for node in network.nodes if node is not home)
    # The guest must have written to the point.
    await_copy(network, name, after_ms=vm.record["status"]["since_ms"] + 2000, timeout_s=TIMEOUT_S)
    vm = connect(str(witness.socket), account_key=key).vms.get(name)
    kill_machine(network, home, vm.id)
    killed_s, opener = time.time(), build_opener(ProxyHandler({}))
    while time.time() < killed_s + TIMEOUT_S:
        time.sleep(POLL_S)
        with suppress(FormationError, OSError, HTTPException):
            if (vm := vm.refresh()).node == home.name or vm.phase != "running":
                continue
            with opener.open(f"http://{vm.address}:{vm.ports[0].host_port}/", timeout=TIMEOUT_S) as response:
                last_write = response.read().strip()
            outage_s = time.time() - killed_s
            if not last_write.isdigit():
                raise CannotMeasureError("the VM came back without its data")
            network.start(home)
            network.wait_until_meshed()
            return outage_s, max(0.0, killed_s - int(last_write))
    raise CannotMeasureError(f"the VM did not come back within {TIMEOUT_S:.0f} s")


def kill_machine(network: LocalCluster, node: LocalNode, vm_id: str) -> None:
    """Kill a node and its VM."""
    network.kill(node)
    for pid in hypervisors_of(vm_id):
        os.kill(pid, signal.SIGKILL)


def await_copy(network: LocalCluster, name: str, *, after_ms: int, timeout_s: float) -> None:
    """Wait until another node has a point of a VM from after this time."""
    cloud = connect(str(network.nodes[0].socket), account_key=network.folder / "account.key")
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        with suppress(NotFoundError):
            points = cloud.backups.get(name)["points"]
            if any(one["taken_ms"] > after_ms and set(one["holders"]) - {one["runner"]} for one in points):
                return
        time.sleep(1)
    raise CannotMeasureError("the VM got no copy")
