"""A visitor from outside never reaches a container through its hypervisor's listener."""

from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from formation.core.errors import UnavailableError
from formation.core.spec import PortMap
from formation.net.ingress.target import GuestAddress
from formation.net.lease import NicLease
from formation.net.routed.last_hop import LastHop, masked_ports
from tests.unit.net.mesh_values import ANN, vm

LISTENER = ("127.0.0.1", 8080)


def without_mesh(**fields):
    lease = NicLease(vm_id="vm-a", address="", bind_address="0.0.0.0", ports=(PortMap(80, "tcp", 8080),), mac="", **fields)
    net = SimpleNamespace(lease=lambda _: lease, leases=lambda: [lease], published_address=lambda *_: LISTENER)
    view = SimpleNamespace(guest_ipv4_address=lambda _: None, ipv4_range=lambda: None)
    return LastHop(state=SimpleNamespace(view=view), net=net, mesh=None)


def test_without_the_mesh_a_container_gets_only_private_visitors():
    container, outside = without_mesh(app_vm_id="vm-b"), IPv4Address("203.0.113.7")
    assert container.target("vm-a", "tcp", 80, IPv4Address("192.168.1.50")) == GuestAddress(LISTENER)
    with pytest.raises(UnavailableError, match="private address"):
        container.target("vm-a", "tcp", 80, outside)
    with pytest.raises(UnavailableError, match="private address"):
        container.target_of_held(LISTENER, str(outside))
    assert without_mesh().target("vm-a", "tcp", 80, outside) == GuestAddress(LISTENER)


@pytest.mark.xfail(reason="only the mesh can give the visitor a public address", raises=UnavailableError, strict=True)
def test_without_the_mesh_a_container_gets_visitors_from_the_internet():
    assert without_mesh(app_vm_id="vm-b").target("vm-a", "tcp", 80, IPv4Address("203.0.113.7")).visitor


@pytest.mark.xfail(reason="its guest may be too old to have a route for them", raises=AssertionError, strict=True)
def test_a_vm_of_its_own_gets_public_placeholders():
    lease = without_mesh().net.lease("vm-a")
    spec = replace(vm("a", ANN, "").spec, publish=(PortMap(53, "udp", 53),))
    (port,) = masked_ports(lease, spec, has_kernel_path=False)
    assert port.routes_placeholders
