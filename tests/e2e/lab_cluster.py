"""Real nodes on the public hosts of a `NatLab`, with one more host for outside clients. The first node is the ingress."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from formation.net.linux.namespace import NETNS_DIRECTORY
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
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
def lab_cluster(node_count: int, *, settings: Mapping[str, Sequence[str]] | None = None) -> Iterator[LabCluster]:
    """Run the nodes n1 to nN as voters. `settings` has further lines for the `[node]` sections, by node name."""
    # The lab cannot reach Debian's mirrors.
    prepare_base(CACHE, report=lambda _: None).prepare_crun()
    numbers = range(1, node_count + 1)
    draft = Draft("lab", tuple((f"n{number}", (f"/ip4/{public_ip(number)}/tcp/{PORT}",)) for number in numbers))
    with NatLab() as lab:
        hosts = tuple(NETNS_DIRECTORY / lab.public(number) for number in numbers)
        client = NETNS_DIRECTORY / lab.public(CLIENT_NUMBER)
        network = LocalCluster.found(draft, node_settings=('hypervisor = "qemu"',))
        try:
            for number, node, host in zip(numbers, network.nodes, hosts, strict=True):
                lines = (f'public_address = "{public_ip(number)}"', *(_INGRESS if number == 1 else ()))
                with (node.folder / "config.toml").open("a") as config:
                    config.writelines(f"{line}\n" for line in (*lines, *(settings or {}).get(node.name, ())))
                node.launcher = ("nsenter", f"--net={host}")
                network.start(node)
            network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
            yield LabCluster(lab=lab, network=network, hosts=hosts, client=client)
        finally:
            network.close()
