"""Real nodes on the public hosts of a `NatLab`, with one more host for outside clients. The first node is the ingress."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.core.manifest import Draft
from formation.net.linux.namespace import NETNS_DIRECTORY
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.e2e.as_user import USER
from tests.e2e.conftest import ROOT
from tests.e2e.nat_lab import PORT, NatLab, public_ip

CLIENT_NUMBER = 50
START_TIMEOUT_S = 180
_INGRESS = ('roles = ["ingress"]', 'ingress_proof = "off"')


@dataclass(frozen=True, slots=True, kw_only=True)
class LabCluster:
    """A running cluster. Node `nI` has the address `public_ip(I)`."""

    lab: NatLab
    network: LocalCluster
    hosts: tuple[Path, ...]
    """The network namespace of each node."""
    client: Path
    """The network namespace of the clients, at `public_ip(CLIENT_NUMBER)`."""


@contextmanager
def lab_cluster(
    node_count: int, *, settings: Mapping[str, Sequence[str]] | None = None, is_rootless: bool = False
) -> Iterator[LabCluster]:
    """Run the nodes n1 to nN as voters. `settings` has further lines for the `[node]` sections, by node name."""
    # The lab cannot reach Debian's mirrors.
    base = prepare_base(CACHE, report=lambda _: None).prepare_crun().parent
    numbers = range(1, node_count + 1)
    draft = Draft("lab", tuple((f"n{number}", (f"/ip4/{public_ip(number)}/tcp/{PORT}",)) for number in numbers))
    with NatLab() as lab:
        hosts = tuple(NETNS_DIRECTORY / lab.public(number) for number in numbers)
        client = NETNS_DIRECTORY / lab.public(CLIENT_NUMBER)
        network = LocalCluster.found(draft, node_settings=('hypervisor = "qemu"',))
        try:
            for number, node, host in zip(numbers, network.nodes, hosts, strict=True):
                lines = (f'public_address = "{public_ip(number)}"', *(_INGRESS if number == 1 and not is_rootless else ()))
                with (node.folder / "config.toml").open("a") as config:
                    config.writelines(f"{line}\n" for line in (*lines, *(settings or {}).get(node.name, ())))
                node.launcher = ("nsenter", f"--net={host}")
                if is_rootless:
                    (cache := node.folder / ".cache/formation").mkdir(parents=True)
                    parts = [each for each in ("packages", "crun", base.relative_to(CACHE)) if (CACHE / each).exists()]
                    subprocess.run(("cp", "-a", "--parents", *parts, cache), cwd=CACHE, check=True)
                    drop_root(network, node)
                network.start(node)
            network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
            yield LabCluster(lab=lab, network=network, hosts=hosts, client=client)
        finally:
            network.close()


def drop_root(network: LocalCluster, node: LocalNode) -> None:
    """Have a node start as an unprivileged user, whose home is the node's directory."""
    network.folder.chmod(0o711)
    subprocess.run(("chown", "-R", f"{USER}:{USER}", node.folder), check=True)
    as_user = ("unshare", "--mount", "env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.e2e.as_user")
    node.launcher += (*as_user, "env", "-u", "XDG_CACHE_HOME", f"HOME={node.folder}")
