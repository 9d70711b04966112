"""An app reaches its host and the LAN exactly while it is allowed to, with real guests and both egress filters."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX, Image
from tests.e2e.homelab.lan import MARKS, Device, Lan, Node, home_lan
from tests.runner.network import RESOLVER

pytestmark = [pytest.mark.deep("lan"), *MARKS]

HOME = """
services:
  app:
    image: busybox
    command: sleep 9999
    init: true
    environment:
      NAS_URL: http://ann:hunter2@192.168.1.20:8000
      MODEL_URL: http://host.docker.internal:8000
"""
OTHER = """
services:
  app:
    image: busybox
    command: sh -c "mkdir /www; echo other >/www/index.html; httpd -f -p 80 -h /www"
    init: true
    ports: ["8080:80"]
"""
DNSMASQ = Image(debian=("dnsmasq-base",))


def serve(device: Device, port: int, address: str = "0.0.0.0") -> None:
    directory = device.lan.directory / f"www-{device.name}"
    directory.mkdir(exist_ok=True)
    (directory / "index.html").write_text(device.name)
    # The server would otherwise wait for a reverse lookup.
    program = "import runpy, socket; socket.getfqdn = str; runpy.run_module('http.server', run_name='__main__')"
    device.start(f'exec {sys.executable} -c "{program}" -b {address} -d {directory} {port}')


def serve_names(device: Device, root: Path, options: str) -> None:
    common = "--no-daemon --no-resolv --no-hosts --local=/#/ --host-record=nas,nas.lan,192.168.1.20"
    device.start(f"exec dnsmasq {common} {options}", root=root)


def run(node: Node, script: str, vm: str = "home-app") -> str:
    return node.formation("vm", "exec", vm, "--", "sh", "-c", script, status=None).stdout


def fetch(node: Node, *places: str, vm: str = "home-app") -> list[str]:
    return run(node, "; ".join(f"timeout 20 wget -qO- http://{each}/ || echo none; echo" for each in places), vm).split()


def restart_without_cgroups(node: Node) -> None:
    """The node then has the filter of a rootless one."""
    node.stop_node()
    enter = node.enter
    node.enter = (*enter, "unshare", "--mount", "sh", "-ec", 'umount -Rl /sys/fs/cgroup; exec "$@"', "sh")
    node.start_node()
    node.enter = enter


def prepare(lan: Lan) -> tuple[Node, Node]:
    lan.publish("busybox", BUSYBOX)
    root = DNSMASQ.extract(lan.directory / "dnsmasq")
    serve_names(lan.router, root, f"--bind-interfaces --listen-address={RESOLVER}")
    attic, cellar = lan.add_node("attic"), lan.add_node("cellar")
    restart_without_cgroups(cellar)
    for device in (lan.nas, lan.client, attic, cellar):
        serve(device, 8000)
    for node in (attic, cellar):
        serve(node, 8001, "127.0.0.1")
        serve_names(node, root, "--port=5300")
    return attic, cellar


def check_live_changes(node: Node) -> None:
    """The app starts and ends with what its file asks for."""
    places = ("192.168.1.20:8000", "host.docker.internal:8000", "192.168.1.50:8000", "172.17.0.1:8080")
    assert fetch(node, *places) == ["nas", node.name, "none", "none"]
    shown = node.lan.nodes[0].formation("app", "show", "home").stdout
    assert "formation app allow home 192.168.1.50:8000" in shown
    assert "formation app allow home host:8080" in shown

    node.lan.nodes[0].formation("app", "allow", "home", "lan", "host")
    assert fetch(node, *places, "nas:8000", "nas.lan:8000") == ["nas", node.name, "client", "other", "nas", "nas"]
    assert fetch(node, "172.17.0.1:8001", "10.0.2.2:8001") == ["none", "none"]
    assert "192.168.1.20" in run(node, "nslookup -type=a nas.lan 172.17.0.1:5300")
    assert fetch(node, "192.168.1.20:8000", "172.17.0.1:8000", vm="other-app") == ["none", "none"]

    run(node, "setsid sh -c 'sleep 999 | nc 192.168.1.50 8000' >/dev/null 2>&1 & sleep 2")
    connections = "ss -Htn state established sport 8000"
    wait_for(lambda: bool(node.lan.client.run(connections)), what="the app connects")
    node.lan.nodes[0].formation("app", "deny", "home", "lan", "host")
    assert not node.lan.client.run(connections)
    assert fetch(node, *places) == ["none"] * 4
    node.formation("app", "allow", "home", "192.168.1.20:8000", "host:8000")


def test_app_reaches_its_host_and_lan_only_while_it_is_allowed_to() -> None:
    with home_lan() as lan:
        attic, cellar = prepare(lan)
        home = lan.project("home", HOME)
        attic.formation("up", cwd=lan.project("other", OTHER + "x-formation: {require: {node: attic}}"))
        done = attic.formation("up", "--yes", cwd=home)
        assert "hunter2" not in done.stdout + done.stderr
        boot_id = run(attic, "cat /proc/sys/kernel/random/boot_id")
        check_live_changes(attic)

        attic.stop_node()
        attic.start_node()
        wait_for(lambda: fetch(attic, "172.17.0.1:8000") == ["attic"], what="the access outlasts a restart")
        attic.formation("app", "clone", "home", "copy")
        assert fetch(attic, "192.168.1.20:8000", "172.17.0.1:8000", vm="copy-app") == ["none", "none"]
        attic.formation("down", "-p", "copy", "--yes")

        attic.formation("vm", "migrate", "home--vm", "--to", "cellar")
        wait_for(lambda: fetch(cellar, "172.17.0.1:8000") == ["cellar"], what="the app runs on cellar")
        check_live_changes(cellar)
        assert list(cellar.directory.glob("data/vms/*/node/egress-rules"))
        assert "vm.not_limited" in cellar.log.read_text()
        cellar.run("ip address flush eth0; ip address add 192.168.1.77/24 dev eth0; ip route add default via 192.168.1.1")
        wait_for(lambda: fetch(cellar, "172.17.0.1:8000") == ["cellar"], what="the gateway follows the new address")
        assert run(cellar, "cat /proc/sys/kernel/random/boot_id") == boot_id != ""


def test_app_reaches_its_owners_published_ports_at_either_machine_without_a_permission() -> None:
    with home_lan() as lan:
        attic, cellar = prepare(lan)
        attic.formation("up", cwd=lan.project("other", OTHER + "x-formation: {require: {node: attic}}"))
        plain = HOME.partition("    environment:")[0]
        attic.formation("up", cwd=lan.project("home", plain + "x-formation: {require: {node: cellar}}"))
        published = [f"{node.address}:8080" for node in (attic, cellar)]
        programs = [f"{node.address}:8000" for node in (attic, cellar)]
        for vm in ("home-app", "other-app"):
            wait_for(lambda vm=vm: fetch(attic, *published, vm=vm) == ["other"] * 2, what=f"{vm} reaches the port")
            assert fetch(attic, *programs, "192.168.1.20:8000", vm=vm) == ["none"] * 3
        attic.formation("app", "deny", "home", "host")
        wait_for(lambda: fetch(attic, *published) == ["none"] * 2, what="the denial applies")
