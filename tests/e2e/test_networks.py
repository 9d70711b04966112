"""VM networks through the command line, with real nodes on loopback and real guests."""

from __future__ import annotations

import pytest

from tests.e2e.conftest import Commands, wait_for
from tests.e2e.test_mesh import ipv4_of

pytestmark = [pytest.mark.deep("network"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
BOTH, NEITHER = {"4", "6"}, set[str]()


def test_networks_isolate_vms(formation: Commands) -> None:
    """Running VMs are isolated, associated, attached and detached again, including after a migration, in both families."""
    formation("vm", "create", "hello", "lost", "--network", "back", status=5)
    formation("net", "create", "back")
    formation("vm", "create", "hello", "front", "--apart", "pair")
    formation("vm", "create", "hello", "db", "--apart", "pair", "--network", "back")
    vms = {vm["spec"]["name"]: vm for vm in formation.json("vm", "list")}
    ipv6, ipv4 = vms["db"]["mesh_address"], ipv4_of(formation, "db")

    def succeeds(*, over_ipv4: str, over_ipv6: str) -> set[str]:
        """Run two commands at once in `front`, and return the families of those that succeed."""
        script = f"{over_ipv4} >/dev/null && echo 4 & {over_ipv6} >/dev/null && echo 6 & wait"
        return set(formation("vm", "exec", "front", "--", "sh", "-c", script).stdout.split())

    def pings() -> set[str]:
        return succeeds(over_ipv4=f"ping -c 2 -W 2 {ipv4}", over_ipv6=f"ping6 -c 2 -W 2 {ipv6}")

    def fetches() -> set[str]:
        fetch = "timeout 5 wget -q -O -"
        return succeeds(over_ipv4=f"{fetch} http://{ipv4}/", over_ipv6=f"{fetch} 'http://[{ipv6}]/'")

    assert (fetches(), pings()) == (NEITHER, NEITHER)
    formation("net", "associate", "default", "back")
    wait_for(lambda: fetches() == BOTH, what="front reaches what db exposes")
    assert pings() == NEITHER
    formation("net", "deny", "db", "80", "--from", "default")
    wait_for(lambda: fetches() == NEITHER, what="db's port is closed")

    formation("net", "attach", "front", "back")
    wait_for(lambda: pings() == BOTH, what="front reaches db within their network")
    wait_for(lambda: fetches() == BOTH, what="front reaches db's closed port within their network")
    elsewhere = next(node.name for node in formation.network.nodes if node.name not in {vm["node"] for vm in vms.values()})
    formation("vm", "migrate", "db", "--to", elsewhere)
    wait_for(lambda: pings() == BOTH, what="front reaches db after its migration")
    formation("net", "detach", "front", "back")
    wait_for(lambda: pings() == NEITHER, what="front is out of db's network")
    assert fetches() == NEITHER
