"""The ports and mesh addresses that a node gives to containers."""

import random
import socket
from contextlib import closing

import pytest
import trio

from formation.core.errors import HostError
from formation.core.spec import PortMap
from formation.net.config.acl import Networks
from formation.net.config.firewall import tap_of
from formation.net.config.ipam import vm_address
from formation.net.config.plan import derive
from formation.net.held_traffic import temporary_forwards
from formation.net.service import NetService
from tests.unit.net.containers.values import APP_VM_ID, container
from tests.unit.net.mesh_values import ANN, BOB, NETWORK, member, vm

HTTP = (PortMap(80, "tcp", 0),)


class Hypervisor:
    vm_id = APP_VM_ID

    def __init__(self):
        self.listeners, self.on_added = {}, lambda: None

    async def add_forward(self, forward):
        try:
            self.listeners[forward] = socket.create_server((forward.address, forward.port.host_port))
        except OSError as exc:
            raise HostError("the port is taken") from exc
        self.on_added()

    async def remove_forward(self, forward):
        if forward in self.listeners:
            self.listeners.pop(forward).close()

    def close(self):
        for listener in self.listeners.values():
            listener.close()


@pytest.fixture
def hypervisor():
    with closing(Hypervisor()) as made:
        yield made


def service(directory):
    def app_vm_of(vm_id):
        return "" if vm_id == APP_VM_ID else APP_VM_ID

    return NetService(data_dir=directory, public_address="127.0.0.1", rng=random.Random(), app_vm_of=app_vm_of)


@pytest.fixture
async def net(tmp_path):
    made = service(tmp_path)
    await made.attach_nic(APP_VM_ID, ())
    return made


async def start(net, hypervisor, vm_id, address, ports=HTTP):
    (forward,) = (await net.attach_nic(vm_id, ports)).forwards_to(address)
    await net.forward_ports(hypervisor, vm_id, (forward,))
    return forward


async def test_a_listener_survives_restarts_of_its_container_and_its_node(net, hypervisor, tmp_path):
    web = await start(net, hypervisor, "vm-a", "10.0.2.130")
    before, again = dict(hypervisor.listeners), service(tmp_path)
    await start(again, hypervisor, "vm-b", "10.0.2.131")
    assert await start(again, hypervisor, "vm-a", "10.0.2.130") == web
    await again.forward_ports(hypervisor, "vm-b", ())
    assert hypervisor.listeners == before


async def test_a_woken_guest_keeps_its_forwards_and_a_booted_one_does_not(net, hypervisor):
    await start(net, hypervisor, "vm-a", "10.0.2.130")
    assert temporary_forwards(net.lease(APP_VM_ID)) == ["hostfwd=tcp:127.0.0.2:0-10.0.2.130:80"]
    assert (await net.attach_nic(APP_VM_ID, ())).forwards == ()


async def test_a_port_passes_to_another_container_only_once_it_is_released(net, hypervisor):
    fixed = ((await start(net, hypervisor, "vm-a", "10.0.2.130")).port,)
    with pytest.raises(HostError, match="in use"):
        await net.attach_nic("vm-b", fixed)
    await net.detach_nic("vm-a")
    assert [await start(net, hypervisor, "vm-b", "10.0.2.131", fixed)] == list(hypervisor.listeners)


async def test_an_interrupted_change_leaks_no_listener(net, hypervisor, tmp_path):
    with trio.CancelScope() as scope:
        hypervisor.on_added = scope.cancel
        await start(net, hypervisor, "vm-a", "10.0.2.130")
    assert scope.cancelled_caught
    assert [await start(service(tmp_path), hypervisor, "vm-a", "10.0.2.130")] == list(hypervisor.listeners)


async def test_a_dynamic_port_that_another_process_took_is_replaced(net, hypervisor):
    (lost,) = (await net.attach_nic("vm-a", HTTP)).forwards_to("10.0.2.130")
    with socket.create_server((lost.address, lost.port.host_port)):
        with pytest.raises(HostError):
            await net.forward_ports(hypervisor, "vm-a", (lost,))
        assert await start(net, hypervisor, "vm-a", "10.0.2.130") != lost


def test_a_tap_has_exactly_the_addresses_of_its_vm_and_its_containers():
    node_id = member(1).node_id
    own = vm("z", ANN, node_id), container("a", "web", holder=node_id)
    others = container("b", "web", owner=BOB, holder=node_id), vm("c", ANN, node_id)
    wanted = derive(own_id=node_id, network_id=NETWORK, nodes=(), vms=own + others, attached=[APP_VM_ID], networks=Networks())
    assert wanted.taps == {tap_of(APP_VM_ID)}
    assert wanted.routes == {(tap_of(APP_VM_ID), vm_address(NETWORK, each.vm_id)) for each in own}
    assert {key for name, key, _ in wanted.policy if name == "sources"} == {f'"{tap}" . {ip}' for tap, ip in wanted.routes}
