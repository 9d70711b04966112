"""The guest ports that the mesh firewall opens to the ingress."""

from __future__ import annotations

from formation.core.spec import VmPhase
from formation.net.ingress.open_ports import OpenPorts
from tests.unit.net.zones import ADA, BOB, SUFFIX, lease, vm, vm_id, zone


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
