"""Resource use of a connected idle node, compared with an etcd member over the same interval.

Afterwards the first node imports a container image from a registry on loopback, and the last one pulls it from the first.
"""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.limits import bare_python
from bench.macro.state_network import (
    FormationNetwork,
    cpu_s,
    etcd_network,
    formation_network,
    free_ports,
    rss_mib,
    sent_bytes,
    wait_until,
)
from bench.results import LIMIT, OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.cli.demo.local_network import LocalNode

_IMAGE_NAME = "random"
_RATES = (("CPU", "% of a core"), ("sent over TCP", "B/s"), ("written to disk", "B/s"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    member_count: int
    settle_s: float
    seconds: float
    image_mb: int
    image_file_count: int
    rest_s: float
    """The time between the end of the work and the measurement."""


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    with ExitStack() as stack:
        network = stack.enter_context(formation_network(voter_count=plan.member_count, settings=()))
        systems = dict.fromkeys(network.pids(), OURS)
        with sheet.attempt("etcd"):
            systems |= dict.fromkeys(stack.enter_context(etcd_network(plan.member_count)).pids(), "etcd")
        time.sleep(plan.settle_s)
        for _ in sheet.rounds(plan.rounds):
            before = {pid: (time.monotonic(), _counters(pid)) for pid in systems}
            time.sleep(plan.seconds)
            for pid, (began_s, olds) in before.items():
                took_s = time.monotonic() - began_s
                for (what, unit), old, new in zip(_RATES, olds, _counters(pid), strict=True):
                    sheet.add(what, (new - old) / took_s, unit, system=systems[pid])
                sheet.add("resident memory", rss_mib(pid), "MiB", system=systems[pid])
            sheet.add("resident memory", bare_python()[1], "MiB", system=f"{LIMIT}bare Python")
        with sheet.attempt("import"):
            _record_after_work(plan, network, sheet)


def _record_after_work(plan: Plan, network: FormationNetwork, sheet: Sheet) -> None:
    require("docker-registry", "skopeo", "mkfs.erofs")
    nodes, pids = network.local.nodes, network.pids()
    with _registry_with_image(plan, network.local.folder / "registry") as reference:
        _run_command(network, nodes[0], "import", f"oci:{reference}")
    if len(nodes) > 1:
        wait_until(lambda: nodes[-1].client.rows("/v1/images", "images"), "the image's record")
        _run_command(network, nodes[-1], "pull", _IMAGE_NAME)
    time.sleep(plan.rest_s)
    sheet.add("resident memory after an import", rss_mib(pids[0]), "MiB")
    if len(nodes) > 1:
        sheet.add("resident memory after a pull", rss_mib(pids[-1]), "MiB")


def _run_command(network: FormationNetwork, node: LocalNode, *arguments: str) -> None:
    env = network.local.env | {"FORMATION_HOST": str(node.socket)}
    done = subprocess.run((sys.executable, "-m", "formation", "image", *arguments), env=env, capture_output=True, check=False)
    if done.returncode:
        raise CannotMeasureError(done.stderr.decode(errors="replace")[-300:])


@contextmanager
def _registry_with_image(plan: Plan, folder: Path) -> Iterator[str]:
    """Run a registry that has an image of random files, and yield the image's reference."""
    folder.mkdir()
    with tarfile.open(folder / "layer.tar", "w") as layer:
        for number in range(plan.image_file_count):
            member = tarfile.TarInfo(f"{number // 100}/{number}")
            member.size = plan.image_mb * 10**6 // plan.image_file_count
            layer.addfile(member, io.BytesIO(os.urandom(member.size)))
    (port,) = free_ports(1)
    config = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(folder)}},
        "http": {"addr": f"127.0.0.1:{port}"},
    }
    (folder / "config.yml").write_text(json.dumps(config))
    reference = f"127.0.0.1:{port}/{_IMAGE_NAME}:1"
    push = ("skopeo", "copy", "--dest-tls-verify=false", f"tarball:{folder / 'layer.tar'}", f"docker://{reference}")
    serve = ("docker-registry", "serve", folder / "config.yml")
    with subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as registry:
        try:
            wait_until(lambda: not subprocess.run(push, capture_output=True, check=False).returncode, "the push", pause_s=0.5)
            yield reference
        finally:
            registry.kill()


def _counters(pid: int) -> tuple[float, int, int]:
    moved = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return 100 * cpu_s(pid), sent_bytes([pid]), int(moved["write_bytes"])
