"""The guest ports that the mesh firewall opens to the ingress."""

from __future__ import annotations

import pytest

from formation.core.spec import PortMap, VmPhase
from formation.net.dns.index import REPLACED_KEEP_S, Names
from formation.net.ingress.open_ports import OpenPorts
from formation.net.ingress.routing_table import is_published
from tests.unit.net.zones import ADA, BOB, SUFFIX, lease, vm, vm_id, zone
from tests.unit.node.observability.test_liveness import HandClock


def test_only_the_owners_valid_claims_open_ports() -> None:
    """A replica's status does not matter. Only an ingress node needs the ports of other nodes' VMs."""
    replicas = vm(1, "shop-1", service="shop"), vm(2, "shop-2", service="shop", phase=VmPhase.STOPPED)
    names = zone(*replicas, vm(3, "db")).names
    names.put_claim("ingress", "shop.example.org", lease(ADA, note="to=shop:80 tls=443"))
    names.put_claim("ingress", "5000", lease(BOB, note="to=db:22"))
    names.put_claim("ingress", f"db.nobody.{SUFFIX}", lease(ADA, note="to=db:22"))
    ingress, other = (OpenPorts(names, suffix=SUFFIX, is_ingress=is_ingress) for is_ingress in (True, False))
    assert ingress(()) == {vm_id(1): {80, 443}, vm_id(2): {80, 443}}
    assert other(()) == {}
    assert other({vm_id(2), vm_id(3)}) == {vm_id(2): {80, 443}}

    names.put_claim("ingress", "shop.example.org", None)
    assert ingress(()) == other({vm_id(2), vm_id(3)}) == {}


@pytest.mark.parametrize("end", ["time", "clock set back", "unpublished", "another owner"])
def test_the_previous_target_of_a_hostname_stays_open_for_a_while(end: str) -> None:
    clock = HandClock()
    names = Names(founders={}, clock=clock)
    for number, name in enumerate(("blue", "green")):
        names.put_vm(vm_id(number), vm(number, name, ports=(PortMap(80, "tcp", 20_080),)))
        names.put_claim("ingress", "shop.example.org", lease(ADA, note=f"to={name}:80"))
    ports = OpenPorts(names, suffix=SUFFIX, is_ingress=False)
    clock.now_s += REPLACED_KEEP_S - 1
    assert ports({vm_id(0)}) == {vm_id(0): {80}}
    assert is_published(names, vm_id(0), 80, suffix=SUFFIX)

    if end in ("time", "clock set back"):
        clock.now_s += 1 if end == "time" else -3600
    else:
        names.put_claim("ingress", "shop.example.org", None if end == "unpublished" else lease(BOB, note="to=blue:80"))
        names.put_claim("ingress", "shop.example.org", lease(ADA, note="to=green:80"))
    assert ports({vm_id(0), vm_id(1)}) == {vm_id(1): {80}}
    assert not is_published(names, vm_id(0), 80, suffix=SUFFIX)
