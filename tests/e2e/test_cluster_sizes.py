"""Clusters that are formed, grown and shrunk with the commands that a new user would type."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from urllib.request import urlopen

import pytest

from formation.cli.demo.local_network import LocalNode
from formation.cli.demo.machines import Machines
from formation.client.cloud import Cloud
from formation.client.keystore import Signer
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError
from formation.core.event import ValuePut
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("clusters"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1500)]

TRUST = ("--trust-inviter",)
WRITER_COUNT = 3
# Keeps each writer below its account's quota of 4,096 objects until the test times out.
WRITE_PAUSE_S = 0.25


@pytest.fixture
def machines() -> Iterator[Machines]:
    with closing(Machines()) as made:
        made.found("home", "n1")
        Commands(made.cluster)("image", "build", str(ROOT / "examples" / "hello"))
        yield made


def voters_of(node: LocalNode) -> set[str]:
    return {voter["name"] for voter in node.client.get("/v1/status")["state"]["voters"]}


def wait_for_voters(nodes: list[LocalNode]) -> None:
    names = {node.name for node in nodes}
    wait_for(lambda: all(voters_of(node) == names for node in nodes), what=f"the voters {sorted(names)}", timeout_s=120)


def page_of(formation: Commands, name: str, node: LocalNode) -> bytes:
    status = formation.json("vm", "show", name, node=node)["status"]
    with urlopen(f"http://{status['address']}:{status['ports'][0][2]}/", timeout=60) as response:
        return bytes(response.read())


def test_two_machines_and_a_witness_survive_the_loss_of_any_one(machines: Machines) -> None:
    cluster, formation = machines.cluster, Commands(machines.cluster)
    machines.join("n2", is_voter=True, options=TRUST)
    machines.join("witness", is_voter=True, options=(*TRUST, "--witness"))
    for node in cluster.nodes:
        machines.wait_joined(node, is_voter=True)
    wait_for_voters(cluster.nodes)
    # The witness has joined from a snapshot.
    assert "hello" in formation("image", "list", node=cluster.nodes[2]).stdout
    formation("image", "pull", "hello", node=cluster.nodes[1])
    for victim in cluster.nodes:
        cluster.wait_until_meshed()
        cluster.kill(victim)
        one, other = (node for node in cluster.nodes if node is not victim)
        name = f"without-{victim.name}"
        formation("vm", "create", "hello", name, node=other)
        assert formation.json("vm", "show", name, node=one)["node"] not in (victim.name, "witness")
        assert b"<html" in page_of(formation, name, one).lower()
        cluster.start(victim)
        cluster.wait_until_meshed()
        formation("vm", "delete", name, "--force", "--yes", node=victim)


class Load:
    """Writers that each put new values through the nodes in `targets` in turn, and read each one back through the next node."""

    def __init__(self, first: LocalNode) -> None:
        self.targets = [first]
        self.acknowledged: list[tuple[str, str]] = []
        """The account and key of each acknowledged write."""
        self.faults: list[str] = []
        self._locks = [threading.Lock() for _ in range(WRITER_COUNT)]
        self._stop = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        threads = [threading.Thread(target=self._write, args=(lock,)) for lock in self._locks]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            for thread in threads:
                thread.join()

    def use(self, targets: list[LocalNode]) -> None:
        """Switch to these nodes, and wait until writes have been acknowledged through them."""
        self.targets = list(targets)
        for lock in self._locks:
            # Wait for the write that may still use a former target.
            with lock:
                pass
        goal = len(self.acknowledged) + WRITER_COUNT * len(targets)
        wait_for(lambda: len(self.acknowledged) >= goal, what="writes to be acknowledged", timeout_s=120)

    def missing_on(self, node: LocalNode) -> set[tuple[str, str]]:
        accounts = {account for account, _ in self.acknowledged}
        rows = [row for account in accounts for row in node.client.get("/v1/values", {"account": account})]
        return set(self.acknowledged) - {(row["account"], row["key"]) for row in rows if row["text"] == row["key"]}

    def _write(self, lock: threading.Lock) -> None:
        account = KeyPair.generate()
        signer = Signer(account.account_id, account)
        for number in itertools.count():
            if self._stop.wait(WRITE_PAUSE_S):
                return
            with lock:
                targets, key = self.targets, f"k{number}"
                writer, reader = targets[number % len(targets)], targets[(number + 1) % len(targets)]
                try:
                    Cloud(writer.client, lambda: signer).submit(ValuePut(value=key.encode()), f"{account.account_id}/{key}")
                    self.acknowledged.append((account.account_id, key))
                    reader.client.get("/v1/values", {"account": account.account_id, "key": key})
                except FormationError as exc:
                    # An overloaded machine can make the voters too slow to confirm a read, and the node then says so.
                    if not exc.retryable and "may lack recent changes" not in exc.message:
                        self.faults.append(f"{key} through {writer.name}, then {reader.name}: {exc.message}")


def test_growing_to_seven_and_shrinking_to_three_loses_nothing(machines: Machines) -> None:
    cluster, formation = machines.cluster, Commands(machines.cluster)
    voters = list(cluster.nodes)
    load = Load(voters[0])

    def grow() -> None:
        # The founder has no admins, so it must invite for as long as every quorum includes it.
        inviter = voters[0] if len(voters) < 3 else voters[-1]
        voters.append(machines.join(f"n{len(voters) + 1}", is_voter=True, options=TRUST, inviter=inviter))
        machines.wait_joined(voters[-1], is_voter=True)
        wait_for_voters(voters)
        # A removal is refused while too few of the remaining voters are connected to each other.
        cluster.wait_until_meshed(voters, timeout_s=120)
        load.use(voters)

    with load.running():
        grow()
        formation("vm", "create", "hello", "web", "--require", "node=n2")
        vm_id = formation.json("vm", "show", "web")["vm_id"]
        guest = hypervisors_of(vm_id)
        assert guest
        while len(voters) < 7:
            grow()
        for name in ("n1", "n7", "n4", "n5"):
            (node,) = (node for node in voters if node.name == name)
            voters.remove(node)
            if name == "n7":
                load.use(voters)
                formation("cluster", "leave", "--yes", node=node)
            else:
                # The writes continue through this node while it loses its vote.
                formation("voter", "remove", name, node=voters[0])
            wait_for_voters(voters)
            load.use(voters)
            cluster.stop([node])
        # The three that are left still tolerate one failure.
        load.use(voters[:2])
        cluster.kill(voters[2])
        load.use(voters[:2])
    cluster.start(voters[2])
    cluster.wait_until_meshed(voters)
    assert load.faults == []
    for node in voters:
        wait_for(lambda node=node: not load.missing_on(node), what=f"all acknowledged writes on {node.name}")  # type: ignore[misc]
    assert hypervisors_of(vm_id) == guest
    assert b"<html" in page_of(formation, "web", voters[1]).lower()
    # The check does notice a write that was acknowledged but is absent.
    lost = (load.acknowledged[0][0], "lost")
    load.acknowledged.append(lost)
    assert load.missing_on(voters[0]) == {lost}
