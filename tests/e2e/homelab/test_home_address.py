"""The home address on a mock LAN: who has it through restarts, faults and recoveries, and what answers there."""

import os
import re
import signal
import socket
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from unittest.mock import patch

import pytest

from formation.api.node import GET_STATUS
from formation.net.home_address.candidate import CUT_OFF
from formation.net.home_address.election import LEASE_S
from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import WHOAMI
from tests.e2e.homelab.lan import MARKS, NETWORK, PUBLIC_ADDRESS, home_lan
from tests.e2e.homelab.test_visitors import SERVERS, connect, over_tcp, over_udp
from tests.unit.cli.terminal import terminal

pytestmark = [pytest.mark.deep("lan"), *MARKS]

HOME = f"{NETWORK}.250"
IMAGE = replace(WHOAMI, debian=("socat",), config={"Cmd": ["sh", "-c", SERVERS]})
COMPOSE = "services: {web: {image: whoami, volumes: ['/data'], ports: ['80:80', '5000:5000/udp', %s]}}"
BOUND = f"'{HOME}:53:53/udp', '{HOME}:8081:80'"
SAMPLE_S = 0.02


def has_address(device, address=HOME):
    def bind():
        with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
            probe.bind((address, 0))
            return True
        return False

    return device.inside(bind)


def holders(lan):
    return [node.name for node in lan.nodes if has_address(node)]


@contextmanager
def single_holder(lan, what):
    """Fail if two machines have the address meanwhile. Yields a list that then has the longest time without a holder."""
    samples, gap_s, done = [], [], threading.Event()

    def sample():
        while not done.wait(SAMPLE_S):
            samples.append((time.monotonic(), holders(lan)))

    (thread := threading.Thread(target=sample)).start()
    started_s = time.monotonic()
    try:
        yield gap_s
    finally:
        done.set()
        thread.join()
    assert all(len(names) <= 1 for _, names in samples), what
    held_s = [started_s, *(at_s for at_s, names in samples if names), time.monotonic()]
    gap_s.append(max(later - earlier for earlier, later in pairwise(held_s)))
    print(f"MEASURED {what}: {held_s[-1] - started_s:.1f} s, without a holder for {gap_s[0]:.2f} s")


def wait_for_holder(lan, node, timeout_s=30):
    """The client must also have learnt the holder's MAC address, without asking again."""
    mac = re.search(r"ether (\S+)", node.run("ip link show eth0"))[1]
    wait_for(lambda: holders(lan) == [node.name], what=f"{node.name} has the address", timeout_s=timeout_s)
    wait_for(lambda: mac in lan.client.run(f"ip neighbour show {HOME}"), what="it is announced", timeout_s=3)


def shown(node):
    (only,) = node.client.fetch(GET_STATUS)["home_addresses"]
    return only


def wait_for_standby(node, other):
    wait_for(lambda: other.name in shown(node)["standbys"], what=f"{other.name} can take over")


def address_problems(node):
    return [each["text"] for each in node.client.fetch(GET_STATUS)["warnings"] if HOME in each["text"]]


def refusal(node, address):
    done = node.formation("net", "address", address, status=None)
    assert done.returncode
    return done.stderr


def test_one_machine_holds_the_address_through_faults():
    with home_lan() as lan:
        attic = lan.add_node("attic")
        assert f"formation net address {HOME}" in attic.formation("net", "address").stderr
        assert "not an IPv4 address" in refusal(attic, "nas")
        assert f"its LAN is {NETWORK}.0/24" in refusal(attic, "10.0.0.5")
        assert "broadcast address" in refusal(attic, f"{NETWORK}.255")
        assert "router's address" in refusal(attic, lan.router.address)
        assert "machine's own address" in refusal(attic, attic.address)
        assert "another device" in refusal(attic, lan.nas.address)
        for _ in range(2):
            assert f"{HOME}, held by attic" in attic.formation("net", "address", "auto").stdout
        lan.client.run(f"curl -s -m 2 http://{HOME}:1/", check=False)

        with single_holder(lan, "a restart of the only node") as gap_s:
            attic.stop_node()
            attic.start_node()
            wait_for(lambda: shown(attic)["holder"] == "attic", what="attic continues")
        assert gap_s[0] < 0.5

        attic.run(f"ip address delete {attic.address}/24 dev eth0; ip address add {NETWORK}.31/24 dev eth0")
        attic.address = f"{NETWORK}.31"
        attic.run(f"ip route replace default via {lan.router.address}")
        for destination in (lan.client.address, PUBLIC_ADDRESS):
            assert f"src {NETWORK}.31" in attic.run(f"ip route get {destination}")
        with single_holder(lan, "a new address of the machine") as gap_s:
            time.sleep(4)
        assert gap_s[0] < 0.5
        assert f"src {attic.address}" in attic.run("ip route get 239.255.255.250")
        wait_for_holder(lan, attic)
        cellar = lan.add_node("cellar")
        wait_for_standby(attic, cellar)
        assert f"{HOME}, held by attic; cellar can take over" in attic.formation("status").stdout
        for command in (("node", "list"), ("peer", "list"), ("net", "status")):
            assert HOME not in str([node.json(*command) for node in lan.nodes]), command

        with single_holder(lan, "a drain") as gap_s:
            attic.formation("drain")
            wait_for_holder(lan, cellar)
        assert gap_s[0] < 3
        attic.formation("uncordon")

        with single_holder(lan, "a clean stop") as gap_s:
            cellar.stop_node()
            wait_for_holder(lan, attic)
        assert gap_s[0] < 3
        cellar.start_node()
        wait_for_standby(attic, cellar)

        # The carrier stays, and cellar has no quorum. With ARP, the router would still answer on the bare port.
        with single_holder(lan, "a partition"):
            lan.router.run("ip link set dev attic nomaster arp off")
            wait_for_holder(lan, cellar)
        assert CUT_OFF in attic.log.read_text()
        with single_holder(lan, "the former holder's return") as gap_s:
            lan.router.run("ip link set dev attic master lan arp on")
            wait_for_standby(cellar, attic)
            time.sleep(12)
        assert gap_s[0] < 0.5

        with single_holder(lan, "a frozen process"):
            cellar.process.send_signal(signal.SIGSTOP)
            wait_for_holder(lan, attic, LEASE_S + 20)
            cellar.process.send_signal(signal.SIGCONT)
            wait_for_standby(attic, cellar)

        lan.nas.run(f"ip address add {HOME}/24 dev eth0")
        wait_for(lambda: holders(lan) == [], what="attic yields", timeout_s=20)
        wait_for(lambda: bool(address_problems(attic)), what="the conflict is a problem", timeout_s=90)
        (text,) = address_problems(attic)
        assert "another device" in text
        assert holders(lan) == []
        with single_holder(lan, "the end of a conflict"):
            lan.nas.run(f"ip address delete {HOME}/24 dev eth0")
            wait_for(lambda: bool(holders(lan)) and not address_problems(attic), what="the address is back")

        cellar.formation("net", "address", "--remove")
        wait_for(lambda: holders(lan) == [], what="the address is gone", timeout_s=5)
        with (
            patch.dict(os.environ, attic.env),
            attic.entered(),
            terminal("cluster", "invite", "--same-owner", width=200) as screen,
        ):
            screen.see(f"Use {HOME}, which is free, as your home address?")
            screen.type("y\n")
            screen.see(f"Home address: {HOME}, held by")
            assert screen.status() == 0

        shed = lan.add_node("shed")
        wait_for(lambda: bool(shed.client.fetch(GET_STATUS)["home_addresses"]), what="shed has the owner's settings")
        wait_for(lambda: len(shown(shed)["standbys"]) == 2, what="each machine takes part")
        (holder,) = filter(has_address, lan.nodes)
        with single_holder(lan, "the loss of one of three machines") as gap_s:
            lose(holder)
            wait_for(lambda: bool(holders(lan)), what="another takes over")
        assert gap_s[0] < 15
        shed.formation("net", "address", address := holder.address)
        wait_for(lambda: holders(lan) == [], what="the former address is gone", timeout_s=5)
        assert sum(has_address(node, address) for node in lan.nodes if node is not holder) == 1


def test_a_machine_that_returns_after_a_recovery_leaves_the_address_alone():
    with home_lan() as lan:
        attic = lan.add_node("attic")
        attic.formation("net", "address", HOME)
        cellar = lan.add_node("cellar")
        wait_for_standby(attic, cellar)
        attic.unplug()
        wait_for(lambda: holders(lan) == ["cellar"], what="cellar takes over", timeout_s=20)
        cellar.formation("cluster", "recover", "--yes")
        cellar.formation("status", "--wait", "2m")

        with single_holder(lan, "the return") as gap_s:
            attic.plug()
            wait_for(lambda: "continued without it" in shown(attic)["problem"], what="attic learns of it", timeout_s=120)
        assert gap_s[0] < 0.5
        cellar.unplug()
        time.sleep(12)
        assert holders(lan) == []


def check_ports(lan, *, has_bound):
    """A connected UDP socket accepts a reply only from the address that it has sent to."""

    def seen():
        found = [over_tcp(lan.client, HOME, 80), over_udp(lan.client, HOME, 5000)]
        return found + ([over_tcp(lan.client, HOME, 8081), over_udp(lan.client, HOME, 53)] if has_bound else [])

    wait_for(lambda: set(seen()) == {lan.client.address}, what="each port answers", timeout_s=90)
    assert over_tcp(lan.outside, PUBLIC_ADDRESS, 80) == lan.outside.address


def run_in_app(node, script):
    return node.formation("exec", "shop-web", "--", "sh", "-c", script, status=None).stdout


def lose(node):
    node.unplug()
    node.cut_power()
    node.run(f"ip address flush dev eth0 to {HOME}")


def test_an_app_answers_at_the_address_after_each_loss():
    with home_lan() as lan:
        lan.publish("whoami", IMAGE)
        attic, words, usb = lan.add_node("attic"), lan.directory / "words.txt", lan.directory / "usb"
        attic.formation("key", "backup", words)
        attic.formation("net", "address", HOME)
        lan.router.run(f"nft add rule ip router ports iifname wan tcp dport 80 dnat to {HOME}")
        done = attic.formation("up", "--yes", cwd=lan.project("shop", COMPOSE % ""))
        assert f"http://{HOME}:80/" in done.stdout + done.stderr
        cellar = lan.add_node("cellar")
        wait_for_standby(attic, cellar)
        check_ports(lan, has_bound=False)

        with single_holder(lan, "a restart of the node whose kernel serves all ports") as gap_s:
            attic.stop_node()
            check_ports(lan, has_bound=False)
            attic.start_node()
        assert gap_s[0] < 0.5

        attic.formation("up", "--yes", cwd=lan.project("shop", COMPOSE % f"{BOUND}, '{attic.address}:8082:80'"))
        assert f"do not answer at {HOME}: shop ({attic.address}:8082/tcp)" in cellar.formation("net", "address").stderr
        foreign = lan.stack.enter_context(cellar.inside(lambda: socket.create_server(("", 9000))))
        attic.formation("up", "--yes", cwd=lan.project("shop", COMPOSE % f"{BOUND}, '9000:80'"))
        assert "lacks" not in cellar.formation("app", "show", "shop").stdout
        check_ports(lan, has_bound=True)
        with single_holder(lan, "a stop of the node whose process serves port 53"):
            attic.stop_node()
            wait_for_holder(lan, cellar)
            with connect(lan.client, HOME, 53, socket.SOCK_DGRAM) as flow:
                flow.send(b"who\n")
                assert flow.recv(100).decode().strip() == lan.client.address
        check_ports(lan, has_bound=True)
        wait_for(lambda: bool(address_problems(cellar)), what="the port that cellar lacks is a problem")
        assert f"{HOME} does not lead to shop (9000/tcp): on cellar" in address_problems(cellar)[0]
        foreign.close()
        fetch = f"timeout 5 wget -qO- http://{HOME}/"
        with single_holder(lan, "the return to the node that runs the app"):
            attic.start_node()
            wait_for(lambda: "REMOTE_ADDR" in run_in_app(attic, fetch), what="the app reaches the address", timeout_s=50)
            assert holders(lan) == ["cellar"]
            wait_for_holder(lan, attic, 100)
        assert "REMOTE_ADDR" in run_in_app(attic, fetch)
        check_ports(lan, has_bound=True)

        attic.formation("backup", "target", "add", "usb", usb)
        attic.formation("app", "backup", "shop")
        wait_for(lambda: bool(re.search(r"attic +\S+ cellar", cellar.formation("app", "show", "shop").stdout)), what="a copy")
        with single_holder(lan, "the loss of the first machine"):
            lose(attic)
            wait_for_holder(lan, cellar)
        cellar.formation("recover", "--yes")
        check_ports(lan, has_bound=True)

        lose(cellar)
        spare = lan.add_node("spare", key=words)
        done = spare.formation("recover", "--from", usb, "--yes")
        assert f"home address {HOME}" in done.stdout + done.stderr
        assert "cannot be reached" not in done.stderr
        check_ports(lan, has_bound=True)
