"""If any node is killed during a create, the cluster keeps working, and the request completes or fails with a reason."""

from __future__ import annotations

import random
import time
from functools import partial

import pytest

from formation.cli.demo.local_network import LocalNode
from tests.e2e.conftest import CREATE_TIMEOUT_S, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1500)]

ROUNDS = 5
# Success, failure, node unreachable, no quorum in time. Each but the first prints its reason on stderr.
EXPECTED_STATUSES = {0, 1, 3, 7}


def all_list_the_same(formation: Commands) -> bool:
    lists = [sorted(vm["vm_id"] for vm in formation.json("vm", "list", node=node)) for node in formation.network.nodes]
    return all(entry == lists[0] for entry in lists)


def final_height(node: LocalNode) -> int:
    return int(node.client.get("/v1/state")["spine"]["height"])


def has_reached(node: LocalNode, height: int) -> bool:
    return final_height(node) >= height


def check_create_ends(formation: Commands, name: str, *, exit_status: int) -> None:
    """With all nodes back, the VM runs in exactly one process, unless its create reported the failure."""

    def phase() -> str:
        return str(formation.json("vm", "show", name)["phase"])

    wait_for(lambda: phase() in {"running", "failed"}, what=f"{name} runs or has failed", timeout_s=CREATE_TIMEOUT_S)
    vm = formation.json("vm", "show", name)
    if vm["phase"] == "failed":
        assert exit_status == 1, vm
        assert vm["reason"], vm
    else:
        assert formation("vm", "exec", name, "--", "cat", "/etc/hostname").stdout == f"{name}\n"
        wait_for(lambda: len(hypervisors_of(vm["vm_id"])) == 1, what=f"{name} has exactly one hypervisor")


def test_kill_any_node_at_any_moment_of_a_create(formation: Commands) -> None:
    """Each round kills one node at a random moment; after its restart the four agree, and the create finishes."""
    rng = random.Random(20261123)
    network = formation.network
    # Otherwise the first victim may be the only node with the image, and no other node could start a VM from it.
    formation("image", "pull", "hello", node=network.nodes[1])
    for number in range(ROUNDS):
        # Each node is the victim once. The last round picks one at random.
        victim = network.nodes[number] if number < len(network.nodes) else rng.choice(network.nodes)
        delay_s = rng.uniform(0.0, 5.0)
        create = formation.start("vm", "create", "hello", f"vm{number}", "--timeout", "60s")
        time.sleep(delay_s)  # the seed chooses the moment of the kill
        network.kill(victim)
        out, err = create.communicate(timeout=CREATE_TIMEOUT_S)
        summary = f"round {number}: {victim.name} killed after {delay_s:.2f} s: exit {create.returncode}"
        summary += f"\n{out}\n{err}\n{formation.logs()}"
        # Shown by `pytest -rP`: how each round ended, and why.
        print(summary.partition("\n")[0], "|", err.strip().splitlines()[-1])
        assert create.returncode in EXPECTED_STATUSES, summary
        assert "Traceback" not in err, summary
        assert create.returncode == 0 or "Error:" in err, summary

        alive = [node for node in network.nodes if node is not victim]
        network.wait_until_meshed(alive)
        formation("vm", "create", "hello", f"after{number}", "--timeout", "120s", node=alive[0])
        formation("vm", "delete", f"after{number}", "--yes", node=alive[0])

        height = final_height(alive[0])
        network.start(victim)
        network.wait_until_meshed()
        # Until then its list may match the others' by chance, and later briefly show a VM that was deleted meanwhile.
        wait_for(partial(has_reached, victim, height), what=f"{victim.name} has caught up")
        wait_for(partial(all_list_the_same, formation), what="all nodes list the same VMs")
        names = [vm["spec"]["name"] for vm in formation.json("vm", "list")]
        # A request is lost only if the node that the client asked died before storing it.
        assert f"vm{number}" in names or (create.returncode == 3 and victim is network.nodes[0]), summary
        for name in names:
            check_create_ends(formation, name, exit_status=create.returncode)
            formation("vm", "delete", name, "--yes")
    wait_for(lambda: formation.json("vm", "list") == [], what="all VMs gone")
