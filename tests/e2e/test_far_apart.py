"""Full nodes with real guests on links with satellite-like latency."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import permutations
from random import Random

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from formation.net.host.cleanup import interface_of, list_ends
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.chaos.link import Harm, Host, Link
from tests.chaos.run import repeating
from tests.e2e.conftest import ROOT, Commands
from tests.e2e.lab_node import wait_for
from tests.e2e.nat_lab import PORT, public_ip, why_not
from tests.e2e.test_mesh import reaches

pytestmark = [
    pytest.mark.deep("clusters"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]
# In each direction.
DELAY_S = 0.28


@pytest.fixture
def formation() -> Iterator[Commands]:
    """Nodes n1 to n4, with the hello image on n1."""
    addresses = [public_ip(number) for number in range(1, 5)]
    draft = Draft("far", tuple((f"n{number}", (f"/ip4/{ip}/tcp/{PORT}",)) for number, ip in enumerate(addresses, 1)))
    # The lab cannot reach Debian's mirrors.
    prepare_base(CACHE, report=print)
    with ExitStack() as stack:
        hosts = [stack.enter_context(closing(Host(address))) for address in addresses]
        link = Link(hosts, Random(1))
        stack.enter_context(link.harmed(Harm(ways=frozenset(permutations(addresses, 2)), delay_s=DELAY_S, jitter_share=0)))
        stack.enter_context(repeating([link.step]))
        network = stack.enter_context(closing(LocalCluster.found(draft)))
        for host, node in zip(hosts, network.nodes, strict=True):
            host.inside(partial(network.start, node))
        network.wait_until_meshed(timeout_s=180)
        commands = Commands(network)
        commands("image", "build", str(ROOT / "examples" / "hello"))
        yield commands
    assert not {end.name for end in list_ends()} & {interface_of(node.key.node_id) for node in network.nodes}


def test_a_cluster_works_over_high_latency_links(formation: Commands) -> None:
    """A claim becomes final, an image is pulled, and guests reach each other by name, also with one node down."""
    formation("account", "handle", "ada")
    formation("vm", "create", "hello", "far", "--require", "node=n2")
    formation.network.kill(formation.network.nodes[3])
    formation("vm", "create", "hello", "near", "--require", "node=n1")
    wait_for(lambda: reaches(formation, "far", "near.ada.mesh.formation.internal"), "far reaches near", why=formation.logs)
    formation("vm", "delete", "far", "near", "--yes", "--force")
    assert not list(formation.network.folder.glob("*/vms/vm-*"))
