"""PostgreSQL under pgbench outlives its machine, on three voters with 50 ms round trips and 20 Mbit/s uplinks.

The machine is destroyed once, during a copy. `FORMATION_DESTRUCTIONS=20` destroys 20 machines, every other one at a random
moment, and also checks that at most two copy intervals are lost. That holds only if the test has the computer to itself.
"""

import os
import shutil
import signal
import threading
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import permutations
from random import Random

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.chaos.link import Harm, Host, Link
from tests.chaos.run import repeating
from tests.chaos.users import copies_seen_by
from tests.e2e.app_images import POSTGRES_FLAGS, build_app, sql
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.nat_lab import PORT, public_ip, sh, why_not

DESTRUCTION_COUNT = int(os.environ.get("FORMATION_DESTRUCTIONS", "1"))
pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1200 + 300 * DESTRUCTION_COUNT),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]
# In each direction.
DELAY_S = 0.025
UPLINK = "tc qdisc add dev line root tbf rate 20mbit burst 32kb latency 50ms"
EVERY_S = 10
PATIENCE_S = 400
# More than the cluster's own messages send between two polls.
BURST_BYTES = 100_000
BALANCED = """
    SELECT count(DISTINCT total) FROM (
        SELECT sum(abalance) total FROM pgbench_accounts UNION ALL SELECT sum(tbalance) FROM pgbench_tellers
        UNION ALL SELECT sum(bbalance) FROM pgbench_branches UNION ALL SELECT sum(delta) FROM pgbench_history
    ) totals
"""
COMMITTED = "SELECT count(*) FROM pgbench_history"


class Lab:
    """Three voters, each in its own network namespace."""

    def __init__(self, stack):
        addresses = [public_ip(number) for number in range(1, 4)]
        draft = Draft("homes", tuple((f"n{number}", (f"/ip4/{ip}/tcp/{PORT}",)) for number, ip in enumerate(addresses, 1)))
        hosts = [stack.enter_context(closing(Host(address))) for address in addresses]
        self.link = Link(hosts, Random(1))
        self.slow = Harm(ways=frozenset(permutations(addresses, 2)), delay_s=DELAY_S, jitter_share=0)
        stack.enter_context(repeating([self.link.step]))
        self.network = stack.enter_context(closing(LocalCluster.found(draft)))
        self.hosts = {node.name: host for node, host in zip(self.network.nodes, hosts, strict=True)}
        self.formation = Commands(self.network)
        self.start(*self.network.nodes)

    def start(self, *nodes):
        for node in nodes:
            self.hosts[node.name].inside(partial(self.network.start, node))
        self.network.wait_until_meshed(timeout_s=PATIENCE_S)

    def destroy(self, node, vm_id):
        """Leave the machine no process, disk, copy or key of any VM. It keeps its identity, so that it can vote again."""
        for pid in hypervisors_of(vm_id):
            os.kill(pid, signal.SIGKILL)
        self.network.kill(node)
        wait_for(lambda: not hypervisors_of(vm_id), what="the guest is gone")
        shutil.rmtree(node.folder / "vms")

    def wait_for_transfer(self, node):
        address, deadline_s = self.hosts[node.name].address, time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline_s:
            before = self.link.sent_bytes[address]
            time.sleep(0.1)
            if self.link.sent_bytes[address] - before > BURST_BYTES:
                return
        raise AssertionError("no copy was sent")


class Load:
    """Runs pgbench in the guest, and notes here how many transactions were committed by when."""

    def __init__(self, formation, node):
        count = f"while :; do echo '{COMMITTED}; SELECT pg_sleep(0.2);'; done | psql -U postgres -qAt"
        script = f"pgbench -U postgres -n -c 2 -T 3600 postgres >/dev/null & {count}"
        self._process = formation.start("vm", "exec", "db", "--", "sh", "-c", script, node=node)
        self.samples = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self):
        for line in self._process.stdout:
            with suppress(ValueError):
                self.samples.append((time.time(), int(line)))

    def committed_by(self, at_s):
        return max((count for seen_s, count in self.samples if seen_s <= at_s), default=0)

    def close(self):
        self._process.kill()
        self._reader.join()
        self._process.communicate()


def newest_copy_s(home, vm_id):
    """When the newest point that another node holds was taken; 0 if there is none."""
    return max((point["taken_ms"] / 1000 for of, point, _ in copies_seen_by(home) if of == vm_id), default=0)


def wait_for_database(formation, node):
    ready = partial(formation, "vm", "exec", "db", "--", "pg_isready", "-q", "-h", "127.0.0.1", node=node, status=None)
    wait_for(lambda: ready().returncode == 0, what="PostgreSQL accepts queries", timeout_s=PATIENCE_S)


def destroy_and_check(lab, vm_id, rng, *, is_during_copy):
    """Return the destroyed node, and for how many seconds before its end the commits were lost."""
    formation, nodes = lab.formation, lab.network.nodes
    home = next(node for node in nodes if node.name == formation.json("vm", "show", "db")["node"])
    other = next(node for node in nodes if node is not home)
    with closing(Load(formation, home)) as load:
        wait_for(lambda: len({count for _, count in load.samples}) > 1, what="pgbench commits", timeout_s=PATIENCE_S)
        began_s = time.time()
        wait_for(lambda: newest_copy_s(home, vm_id) > began_s, what="its transactions are copied", timeout_s=PATIENCE_S)
        if DESTRUCTION_COUNT > 1:
            time.sleep(rng.uniform(1, 2) * EVERY_S)
        if is_during_copy:
            lab.wait_for_transfer(home)
        copied_s, destroyed_s = newest_copy_s(home, vm_id), time.time()
        lab.destroy(home, vm_id)

    def has_moved():
        vm = other.client.get(f"/v1/vms/{vm_id}")
        return vm["node"] != home.name and vm["phase"] == "running"

    wait_for(has_moved, what="the VM runs on its standby", timeout_s=PATIENCE_S)
    wait_for_database(formation, other)
    back_s = time.time() - destroyed_s
    formation(
        "vm",
        "exec",
        "db",
        "--",
        "pg_amcheck",
        "-U",
        "postgres",
        "--install-missing",
        "--heapallindexed",
        "postgres",
        node=other,
    )
    assert sql(formation, "db", BALANCED, node=other) == "1"
    kept = int(sql(formation, "db", COMMITTED, node=other))
    assert kept >= load.committed_by(copied_s) > 0
    lost_s = destroyed_s - max(seen_s for seen_s, count in load.samples if count <= kept)
    print(f"{home.name}, during a copy: {is_during_copy}; kept {kept}, lost {lost_s:.1f} s, back in {back_s:.0f} s", flush=True)
    return home, lost_s


def test_postgresql_comes_back_on_its_standby():
    # The lab cannot reach Debian's mirrors.
    prepare_base(CACHE, report=print).prepare_crun()
    with ExitStack() as stack:
        lab, rng = Lab(stack), Random()
        formation = lab.formation
        build_app(formation, "postgres")
        policy = ("--failover", "20s", "--copy-every", f"{EVERY_S}s", "--env", "POSTGRES_INITDB_ARGS=--data-checksums")
        formation("vm", "create", "postgres", "db", *POSTGRES_FLAGS, *policy, timeout_s=600)
        wait_for_database(formation, None)
        formation("vm", "exec", "db", "--", "pgbench", "-U", "postgres", "-qi", "postgres", timeout_s=PATIENCE_S)
        vm_id = formation.json("vm", "show", "db")["vm_id"]
        stack.enter_context(lab.link.harmed(lab.slow))
        for host in lab.hosts.values():
            host.inside(partial(sh, UPLINK))
        losses_s = []
        for number in range(DESTRUCTION_COUNT):
            destroyed, lost_s = destroy_and_check(lab, vm_id, rng, is_during_copy=number % 2 == 0)
            losses_s.append(lost_s)
            if number + 1 < DESTRUCTION_COUNT:
                lab.start(destroyed)
    if DESTRUCTION_COUNT > 1:
        assert max(losses_s) <= 2 * EVERY_S
