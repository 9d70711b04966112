"""VMs on two nodes communicate through the mesh, with real nodes and guests."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from formation.core.crypto.keys import KeyPair, write_key_file
from tests.e2e.conftest import Commands, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def reaches(formation: Commands, name: str, address: str) -> bool:
    """Whether the VM can ping the address. A name is reached over IPv6."""
    program = "ping" if address.replace(".", "").isdigit() else "ping6"
    return formation("vm", "exec", name, "--", program, "-c", "2", "-W", "2", address, status=None).returncode == 0


def ipv4_of(formation: Commands, name: str) -> str:
    """Return the IPv4 address of a guest's mesh interface."""
    return formation("vm", "exec", name, "--", "ip", "-4", "-o", "address", "show", "eth1").stdout.split()[3].partition("/")[0]


def test_vms_of_one_owner_reach_one_another(formation: Commands, tmp_path: Path) -> None:
    """Addresses and connections survive a migration. Another owner's VM is isolated. Tunnels survive a killed node."""
    network = formation.network
    for name in ("one", "two"):
        formation("vm", "create", "hello", name, "--apart", "pair")
    where = {vm["spec"]["name"]: vm["node"] for vm in formation.json("vm", "list")}
    write_key_file(tmp_path / "other.key", KeyPair.generate())
    other = Commands(network, {"FORMATION_ACCOUNT_KEY": str(tmp_path / "other.key")})
    other("vm", "create", "hello", "foreign", "--require", f"node={where['two']}")
    addresses = {vm["spec"]["name"]: vm["mesh_address"] for vm in other.json("vm", "list", "--all")}
    assert not reaches(other, "foreign", addresses["one"])
    assert not reaches(other, "foreign", addresses["two"])
    (name,) = (
        each.replace(".formation.", ".mesh.formation.")
        for each in other("dns", "list", "-q").stdout.split()
        if each.startswith("two.")
    )
    look_up = ("sh", "-c", f"nslookup -type=AAAA {name} $(awk 'NR == 1 {{ print $2 }}' /etc/resolv.conf)")
    assert "NXDOMAIN" in other("vm", "exec", "foreign", "--", *look_up, status=None).stdout

    wait_for(lambda: reaches(formation, "one", addresses["two"]), what="one reaches two")
    assert reaches(formation, "two", addresses["one"])
    assert addresses["two"] in formation("vm", "exec", "one", "--", *look_up).stdout
    assert not reaches(formation, "one", addresses["foreign"])
    other("vm", "delete", "foreign", "--yes")
    assert formation("vm", "exec", "one", "--", "wget", "-q", "-O", "-", f"http://[{addresses['two']}]/").stdout

    killed = next(node for node in network.nodes if node.name == where["one"])
    survivor = next(node for node in network.nodes if node.name == where["two"])
    network.kill(killed)
    # The killed node's guest and tunnels keep running.
    formation("vm", "exec", "two", "--", "ping6", "-c", "2", "-W", "2", addresses["one"], node=survivor)
    network.start(killed)
    network.wait_until_meshed()
    assert reaches(formation, "one", addresses["two"])

    ipv4 = ipv4_of(formation, "two")

    def exchange(script: str) -> subprocess.Popen[str]:
        return formation.start("vm", "exec", "one", "--", "sh", "-c", f"({script}) | nc {ipv4} 7000")

    elsewhere = next(node.name for node in network.nodes if node.name not in where.values())
    formation("vm", "exec", "two", "--", "sh", "-c", "setsid nc -ll -p 7000 -e cat </dev/null >/dev/null 2>&1 &")
    wait_for(lambda: exchange("echo ready").communicate()[0] == "ready\n", what="two listens")
    client = exchange("echo before; until [ -e /tmp/moved ]; do sleep 1; done; echo after")
    assert client.stdout is not None
    assert client.stdout.readline() == "before\n"
    formation("vm", "migrate", "two", "--to", elsewhere)
    formation("vm", "exec", "one", "--", "touch", "/tmp/moved")
    assert client.communicate()[0] == "after\n"
    wait_for(lambda: reaches(formation, "one", addresses["two"]), what="one reaches two after its migration")
