"""Full nodes with real guests, each on its own host in a `NatLab`: rootless, behind NAT, and partitioned."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network, IPv6Address

import pytest

from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.linux.private_ranges import DEFAULT_MESH_RANGE
from formation.core.manifest import Draft
from formation.net.config.firewall import TABLE
from formation.net.config.ipam import vm_prefix
from formation.net.host.cleanup import interface_of
from formation.net.host.rootless import HELPER_SOCKET_FILE
from formation.net.linux.netns_client import request_helper
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.e2e.as_user import USER
from tests.e2e.conftest import ROOT, Commands
from tests.e2e.lab_cluster import drop_root
from tests.e2e.lab_node import wait_for
from tests.e2e.nat_lab import EASY, PORT, NatLab, public_ip, why_not
from tests.e2e.test_mesh import ipv4_of, reaches
from tests.unit.vmm.machines import processes_in

pytestmark = [
    pytest.mark.deep("clusters"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]
SUFFIX = "formation.internal"
MESH = IPv4Network(DEFAULT_MESH_RANGE)
IPV4 = r"\b\d+\.\d+\.\d+\.\d+\b"


@contextmanager
def four_nodes(lab: NatLab, *, rootless: tuple[int, ...] = ()) -> Iterator[Commands]:
    """Nodes n1 to n4 with the hello image. The rootless nodes are behind NAT."""
    hosts = {n: (lab.site(n, EASY), f"192.168.{n}.2") if n in rootless else (lab.public(n), public_ip(n)) for n in range(1, 5)}
    network = LocalCluster.found(Draft("lab", tuple((f"n{n}", (f"/ip4/{ip}/tcp/{PORT}",)) for n, (_, ip) in hosts.items())))
    try:
        # The lab cannot reach Debian's mirrors.
        prepare_base(CACHE, report=print)
        for number, node in enumerate(network.nodes, 1):
            node.launcher = ("nsenter", f"--net=/run/netns/{hosts[number][0]}")
            if number in rootless:
                drop_root(network, node)
            network.start(node)
        network.wait_until_meshed(timeout_s=180)
        formation = Commands(network)
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("account", "handle", "ada")
        yield formation
    finally:
        network.close()


def test_vms_of_two_rootless_nodes_behind_nats_reach_each_other() -> None:
    """The path is direct, and survives key rotation, a killed node or helper, and a lost quorum. No process is left."""
    with NatLab() as lab, four_nodes(lab, rootless=(3, 4)) as formation:
        network, name = formation.network, f"two.ada.mesh.{SUFFIX}"
        n1, n2, n3, n4 = network.nodes

        def is_direct() -> bool:
            return [peer["way"] for peer in n3.client.get("/v1/net/mesh")["peers"]] == ["direct"] * 3

        for vm, node in (("one", n3), ("two", n4)):
            formation("vm", "create", "hello", vm, "--require", f"node={node.name}", "--failover", "off")
        assert {os.stat(f"/proc/{pid}").st_uid for pid in processes_in(n3.folder)} == {USER}
        wait_for(is_direct, "holes are punched", why=formation.logs)
        wait_for(lambda: reaches(formation, "one", name), "one reaches two", why=formation.logs)
        assert "<html" in formation("vm", "exec", "one", "--", "wget", "-q", "-O", "-", f"http://{name}/").stdout

        def knock(host: str) -> str:
            return formation("vm", "exec", "one", "--", "sh", "-c", f"sleep 1 | nc -w 5 {host} {PORT} 2>&1", status=None).stdout

        assert "can't connect" not in knock(public_ip(1))
        assert "can't connect" in knock("192.168.3.2"), "the guest reached a port of its own node"

        pinging = formation.start("vm", "exec", "one", "--", "ping6", "-i", "0.2", name)
        assert pinging.stdout is not None
        assert any("seq=0 " in line for line in pinging.stdout)
        keys = {formation.json("net", "rotate-key", node=node)["key"] for node in (n4, n1, n3)}
        assert len(keys) == 3
        assert reaches(formation, "one", name)
        formation("net", "ping", "n1", "--count", "1", node=n4)
        formation("vm", "exec", "one", "--", "killall", "-INT", "ping6")
        answered = sorted(map(int, re.findall(r"seq=(\d+) ", pinging.stdout.read())))
        pinging.communicate()
        assert answered == list(range(1, answered[-1] + 1))

        fetch = ("vm", "exec", "one", "--", "wget", "-q", "-O", "-", f"http://{ipv4_of(formation, 'two')}/")
        network.kill(n4)
        assert reaches(formation, "one", name)
        assert "<html" in formation(*fetch, node=n3).stdout
        # The node restarts without a quorum, and rebuilds the same routes and rules from its disk.
        for node in (n1, n2):
            network.kill(node)
        network.start(n4)
        wait_for(lambda: formation("net", "mesh", node=n4, status=None).returncode == 0, "n4 is up", why=formation.logs)
        assert "<html" in formation(*fetch, node=n3).stdout
        for node in (n1, n2):
            network.start(node)
        network.wait_until_meshed(timeout_s=180)
        assert reaches(formation, "two", f"one.ada.mesh.{SUFFIX}")

        os.kill(request_helper(n3.folder / "net" / HELPER_SOCKET_FILE, "about")["pid"], signal.SIGKILL)
        wait_for(
            lambda: "mesh.keeper_lost" in (n3.folder / "node.log").read_text(),
            "the node logs the loss of the helper",
            why=formation.logs,
        )
        formation("vm", "restart", "one")
        wait_for(lambda: reaches(formation, "one", name), "one reaches two again", why=formation.logs)

        formation("vm", "delete", "one", "--yes", "--force")
        wait_for(lambda: '"leases":[]' in (n3.folder / "net" / "leases.json").read_text(), "the VM's network lease is released")
        network.stop([n3])
        wait_for(lambda: not processes_in(n3.folder), "the namespace helper exits after the last VM and its node")


def test_a_partitioned_cluster_heals() -> None:
    """Both halves submit intents, two for the same name. Afterwards DNS, WireGuard and nftables match the state exactly."""
    with NatLab() as lab, four_nodes(lab) as formation:
        network = formation.network
        n1, n2, n3, n4 = network.nodes
        write_key_file(network.folder / "other.key", KeyPair.generate())
        other = Commands(LocalCluster(network.folder, network.manifest, network.nodes, dict(network.env)))
        other.network.env["FORMATION_ACCOUNT_KEY"] = str(network.folder / "other.key")
        formation("vm", "create", "hello", "old", "--require", "node=n3")
        assert kernel_knows(network, n3)["nftables"] == addresses_of(formation, "old")

        lab.part((3, 4))
        commands = [
            formation.start("vm", "delete", "old", "--yes", "--force", node=n2),
            formation.start("vm", "create", "hello", "left", "--require", "node=n1", node=n1),
            formation.start("vm", "create", "hello", "right", "--require", "node=n3", node=n3),
            formation.start("dns", "set", "shop", "192.0.2.1", node=n2),
            other.start("dns", "set", "shop", "192.0.2.2", node=n4),
        ]
        # No intent finds a quorum, so each stays on the node that received it.
        assert [(command.communicate(), command.returncode)[1] for command in commands] == [7] * len(commands)
        lab.part(())

        def phases() -> list[dict[str, str]]:
            return [{vm["spec"]["name"]: vm["phase"] for vm in node.client.rows("/v1/vms", "vms")} for node in network.nodes]

        wait_for(lambda: phases() == [{"left": "running", "right": "running"}] * 4, "all intents have taken effect", why=phases)
        left, right = (addresses_of(formation, vm) for vm in ("left", "right"))
        assert len(left | right) == 4
        wait_for(lambda: reaches(formation, "left", f"right.ada.mesh.{SUFFIX}"), "left reaches right")
        wait_for(lambda: all(reaches(formation, "left", address) for address in right), "left reaches both addresses")
        expected = [
            {"nftables": left | right, "wireguard": right},
            {"nftables": set(), "wireguard": set()},
            {"nftables": left | right, "wireguard": left},
            {"nftables": set(), "wireguard": set()},
        ]

        def known() -> list[dict[str, set[str]]]:
            return [kernel_knows(network, node) for node in network.nodes]

        # The deleted VM stays on the mesh for up to a minute, as it would for a drain.
        wait_for(lambda: known() == expected, "the kernels match the state", why=known)
        names = [
            {each["name"]: each["addresses"] for each in formation.json("dns", "list", node=node) if each["kind"] != "node"}
            for node in network.nodes
        ]
        assert names == [names[0]] * 4
        assert names[0].keys() == {f"{name}.{SUFFIX}" for name in ("left.ada", "right.ada", "shop")}
        assert names[0][f"shop.{SUFFIX}"] in (["192.0.2.1"], ["192.0.2.2"])


def addresses_of(formation: Commands, name: str) -> set[str]:
    """Return both mesh addresses of a VM."""
    return {formation.json("vm", "show", name)["mesh_address"], ipv4_of(formation, name)}


def kernel_knows(network: LocalCluster, node: LocalNode) -> dict[str, set[str]]:
    """Return the VM addresses in a node's mesh namespace, as `nft` and `wg` report them."""
    end, prefix = interface_of(node.key.node_id), vm_prefix(network.manifest.network_id)
    node_addresses = set()
    for each in network.nodes:
        listing = ("nsenter", f"--net=/run/netns/{interface_of(each.key.node_id)}", "ip", "-4", "address", "show", "lo")
        node_addresses |= set(re.findall(IPV4, subprocess.run(listing, capture_output=True, text=True, check=True).stdout))
    found = {}
    for what, command in (
        ("nftables", ("nft", "list", "table", "inet", TABLE)),
        ("wireguard", ("wg", "show", end, "allowed-ips")),
    ):
        said = subprocess.run(("nsenter", f"--net=/run/netns/{end}", *command), capture_output=True, text=True, check=True)
        found[what] = {text for text in re.findall(r"\bfd\w\w:[0-9a-f:]+", said.stdout) if IPv6Address(text) in prefix}
        hosts = {text for text in re.findall(IPV4, said.stdout) if IPv4Address(text) in MESH}
        found[what] |= hosts - node_addresses - {str(MESH.network_address)}
    return found
