"""`drain` and `cluster leave` between real nodes whose QEMU guests have different CPU models."""

import sys
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("vms"), pytest.mark.timeout(900)]

CPUS = {"n1": "Nehalem", "n2": "Opteron_G3", "n3": "Nehalem,+aes"}
FORMFILE = """\
NAME diary
FROM busybox
MEMORY 192
DISK 1
ENTRYPOINT ["sh", "-c", "trap 'echo stopped >>/data/diary; exit' TERM; echo started >>/data/diary; sleep 9999 & wait"]
"""


@pytest.fixture
def unlike():
    draft = Draft(name="unlike", voters=tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in CPUS))
    cluster = LocalCluster.found(draft, node_settings=('hypervisor = "qemu"', 'accelerator = "tcg"', 'mesh = "off"'))
    try:
        for node in cluster.nodes:
            node.launcher = (sys.executable, str(Path(__file__).with_name("cpu_node.py")), CPUS[node.name])
            cluster.start(node)
        cluster.wait_until_meshed()
        yield Commands(cluster)
    finally:
        cluster.close()


def test_a_guest_moves_live_where_its_cpu_allows_and_otherwise_restarts(unlike: Commands, tmp_path: Path) -> None:
    first, other, alike = unlike.network.nodes

    def facts(node) -> list[str]:
        wait_for(lambda: "it moves" not in unlike.json("vm", "show", "db", node=node)["reason"], what="the arrival")
        assert unlike.json("vm", "show", "db", node=node)["node"] == node.name
        script = "awk '/^vendor_id/ {print $3; exit}' /proc/cpuinfo; cat /data/diary"
        return unlike("vm", "exec", "db", "--", "sh", "-c", script, node=node).stdout.split()

    (tmp_path / "Formfile").write_text(FORMFILE)
    unlike("image", "build", str(tmp_path))
    for node in (other, alike):
        unlike("cordon", node=node)
    unlike("vm", "create", "diary", "db", "--volume", "data=1GiB:/data")
    for node in (other, alike):
        unlike("uncordon", node=node)

    refusal = unlike("vm", "migrate", "db", "--to", "n2", status=6).stderr
    assert "another CPU" in refusal
    assert "formation vm stop db && formation vm migrate db --to n2; formation vm start db" in refusal
    assert "vm.comes" not in (other.folder / "node.log").read_text()

    assert "restart" not in unlike("drain", node=first).stderr
    assert facts(alike) == ["GenuineIntel", "started"]

    said = unlike("drain", node=alike).stderr
    assert "db: it moves to n2 with a restart: n2 cannot take the running guest" in said
    assert "n3 is drained: 1 moved" in said
    assert facts(other) == ["AuthenticAMD", "started", "stopped", "started"]

    unlike("uncordon", node=first)
    assert "db: it moves to n1 with a restart" in unlike("cluster", "leave", "--yes", node=other).stderr
    assert facts(first) == ["GenuineIntel", "started", "stopped", "started", "stopped", "started"]
