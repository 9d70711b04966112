"""The host's side of LAN links, in the real kernel. A veth pair stands for the tap, and a namespace for the guest."""

import os
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from formation.core.model.workload.gate import Gate
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.model.workload.host.lan import LanLink
from formation.net.access import AllowedAccess
from formation.net.config.firewall import tap_of
from formation.net.containers.lan_plan import OpenLink
from formation.net.lan import probe
from formation.net.lan.service import LanService
from formation.net.linux.namespace import make_namespace, open_socket, remove_namespace, within
from tests.unit.net.containers.values import APP_VM_ID, on_lan
from tests.unit.net.mesh_values import ANN

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")]

MAC, ADDRESS, CLIENT = "02:00:00:00:00:53", "192.168.1.53", "192.168.1.1"
DNS = on_lan("a", "dns", LanLink(address=ADDRESS, mac=MAC))


def run(namespace: Path, script: str) -> str:
    return subprocess.check_output(("nsenter", f"--net={namespace}", "sh", "-ec", script), text=True)


class Home:
    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.records, self.gates, self.access = stack, [DNS], {}, AllowedAccess()
        self.host, self.client, self.mesh, self.vm, self.container = map(self._namespace, range(5))
        run(self.host, f"ip link add eth0 up type veth peer name eth0 netns {self.client.name}")
        run(self.host, "ip address add 192.168.1.2/24 dev eth0")
        run(self.client, f"ip link set eth0 up; ip address add {CLIENT}/24 dev eth0; ip route add default dev eth0")
        run(self.mesh, f"ip link add {tap_of(APP_VM_ID)} up type veth peer name eth1 netns {self.vm.name}")
        run(self.vm, f"ip link set eth1 up; ip link add eth0 link eth1 address {MAC} netns {self.container.name} type macvlan")
        run(self.container, f"ip link set eth0 up; ip address add {ADDRESS}/24 dev eth0")
        self.access.replace({(ANN, "shop"): {LAN_ADDRESS: None}})
        self.restart()

    def _namespace(self, number: int) -> Path:
        self.stack.callback(remove_namespace, name := f"lan{os.getpid()}n{number}")
        return make_namespace(name)

    def restart(self) -> None:
        mesh = SimpleNamespace(namespace=self.mesh, node_id="node", gates=lambda: self.gates)
        self.service = LanService(mesh=mesh, access=self.access, containers=lambda: self.records, vm_mbit=100)

    async def reconcile(self, record=DNS):
        await self.service.reconcile()
        return next(iter(self.service.outcomes(record.vm_id)), None)

    def socket(self, namespace: Path, kind: int, port: int = 0) -> socket.socket:
        made = self.stack.enter_context(open_socket(namespace, socket.AF_INET, kind))
        made.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        made.settimeout(0.2)
        made.bind(("", port))
        return made

    def arrives(self, sender: Path, receiver: Path, to: str, ports: tuple[int, int] = (0, 53)) -> bool:
        with (
            self.socket(sender, socket.SOCK_DGRAM, ports[0]) as out,
            self.socket(receiver, socket.SOCK_DGRAM, ports[1]) as into,
        ):
            out.sendto(b"x", (to, ports[1]))
            try:
                return into.recv(1) == b"x"
            except TimeoutError:
                return False


@pytest.fixture
def home(monkeypatch):
    monkeypatch.setattr(probe, "PROBE_WAIT_S", 0.03)
    with ExitStack() as stack:
        made = Home(stack)
        with within(made.host):
            yield made


async def test_a_broadcast_reaches_only_the_container_and_only_while_that_is_allowed(home: Home) -> None:
    link = await home.reconcile()
    assert link.address == f"{ADDRESS}/24"
    run(home.vm, "ip address add 10.1.0.2/24 dev eth1")
    reached = [each for each in (home.mesh, home.vm, home.container) if home.arrives(home.client, each, "255.255.255.255")]
    assert reached == [home.container]
    assert home.arrives(home.container, home.client, CLIENT)
    home.restart()
    assert await home.reconcile() == link
    home.access.replace({})
    assert "formation app allow shop lan-address" in (await home.reconcile()).hint
    assert not home.arrives(home.container, home.client, CLIENT)
    assert run(home.mesh, "ip link show type macvlan; nft list ruleset") == ""


@pytest.mark.parametrize("gate", [Gate.CLOSED, Gate.OUTBOUND_ONLY])
async def test_a_gate_passes_dhcp_and_discards_a_pending_response(home: Home, gate: Gate) -> None:
    link = await home.reconcile()
    listener = home.socket(home.container, socket.SOCK_STREAM, 80)
    listener.listen()
    home.socket(home.client, socket.SOCK_STREAM).connect((ADDRESS, 80))
    served = home.stack.enter_context(listener.accept()[0])
    served.settimeout(5)
    home.gates = {(ANN, "shop"): gate}
    assert await home.reconcile() == link
    served.send(b"saved")
    with pytest.raises(ConnectionResetError):
        served.recv(1)
    assert not home.arrives(home.client, home.container, ADDRESS)
    assert home.arrives(home.container, home.client, CLIENT) == (gate is Gate.OUTBOUND_ONLY)
    assert home.arrives(home.container, home.client, CLIENT, (68, 67))
    assert home.arrives(home.client, home.container, ADDRESS, (67, 68))
    home.gates = {}
    await home.reconcile()
    assert home.arrives(home.client, home.container, ADDRESS)


async def test_an_address_has_one_holder(home: Home) -> None:
    run(home.client, f"ip address add {ADDRESS}/24 dev eth0")
    assert f"has {ADDRESS}" in (await home.reconcile()).cause
    run(home.client, f"ip address del {ADDRESS}/24 dev eth0")
    home.restart()
    assert isinstance(await home.reconcile(), OpenLink)
    home.records.append(older := replace(on_lan("b", "other", LanLink(address=ADDRESS)), created_ms=-1))
    assert f"another service has {ADDRESS}" in (await home.reconcile(older)).cause


async def test_an_instance_that_still_runs_elsewhere_keeps_its_link(home: Home) -> None:
    home.records = [on_lan("a", "dns", LanLink(mac=MAC))]
    run(home.client, f"ip link set eth0 address {MAC}; ip address add fe80::ff:fe00:53/64 dev eth0 nodad")
    assert "another instance" in (await home.reconcile()).cause
    assert run(home.mesh, "ip link show type macvlan") == ""


async def test_a_clone_gets_no_link(home: Home) -> None:
    home.records = [replace(DNS, spec=replace(DNS.spec, clone_of="other"))]
    assert await home.reconcile() is None
    assert not home.arrives(home.container, home.client, CLIENT)
