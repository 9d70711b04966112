"""Whose hostnames a node with a domain serves, and which certificates it orders with the domain's credentials."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from formation.core.spec import PortMap
from formation.net.ingress.certificates import certificate_path
from formation.net.ingress.domains.store import FILE_NAME, Domain, Stored, write_stored
from formation.net.ingress.service import IngressService
from formation.net.ingress.settings import IngressSettings
from formation.net.service import NetService
from tests.unit.net.ingress.test_service import service_of
from tests.unit.net.ingress.world import make_pem
from tests.unit.net.zones import ADA, BOB, lease, vm, vm_id, zone

HOME = Domain(name="home.example.org", account=ADA, zone="", provider="ddns", credentials={})
IN_DOMAIN = {"vault.home.example.org", "a.b.home.example.org", "home.example.org"}
OUTSIDE = {"shop.example.org", "myhome.example.org"}


async def ingress(folder: Path, *, has_role: bool) -> IngressService:
    write_stored(folder / FILE_NAME, Stored(domains=(HOME,)))
    net = NetService(data_dir=folder, public_address="127.0.0.1", rng=random.SystemRandom())
    names = zone(vm(ports=(await net.attach_nic(vm_id(0), [PortMap(80, "tcp", 0)])).ports)).names
    for key in (*IN_DOMAIN, *OUTSIDE, "32000"):
        names.put_claim("ingress", key, lease(ADA, note="to=web:80"))
    names.put_claim("ingress", "bank.home.example.org", lease(BOB, note="to=web:80"))
    # The TXT check is off.
    service = service_of(names, net, IngressSettings(is_on=has_role, port_ranges=((32_000, 32_000),), data_dir=folder))
    service._config = await service.orders()
    return service


async def test_without_the_role_only_the_domain_is_served_and_on_the_lan(tmp_path: Path) -> None:
    config = (await ingress(tmp_path, has_role=False))._config
    assert (set(config.table.hosts), config.table.ports) == (IN_DOMAIN, {})
    assert config.places == (("http", "0.0.0.0", 80), ("https", "0.0.0.0", 443))


async def test_another_account_needs_the_txt_record_even_if_the_check_is_off(tmp_path: Path) -> None:
    service = await ingress(tmp_path, has_role=True)
    assert set(service._config.table.hosts) == IN_DOMAIN | OUTSIDE
    (taken,) = (each for each in await service.published() if each.owner == BOB)
    assert taken.lack == f"missing DNS record: _formation.bank.home.example.org TXT {BOB}"


@pytest.mark.parametrize("has_role", [False, True])
async def test_no_certificate_names_an_app(tmp_path: Path, has_role: bool) -> None:
    service = await ingress(tmp_path, has_role=has_role)
    assert service._acme.wanted() == dict.fromkeys(("*.home.example.org", "*.b.home.example.org", "home.example.org"), ADA)
    assert service.account_of_problem("certificate of *.home.example.org") == ADA


async def test_the_wildcard_covers_unpublished_names_until_its_domain_is_removed(tmp_path: Path) -> None:
    service = await ingress(tmp_path, has_role=False)
    service._read_certificates()
    (path := certificate_path(tmp_path / "certificates", HOME.wildcard)).write_text(pem := make_pem(HOME.wildcard))
    service._read_certificates()
    assert [service.certificate_for(name) for name in ("Formation.home.example.org", "a.b.home.example.org")] == [pem, None]
    await service.remove_domain(HOME.name, account=ADA)
    assert (service.is_on, path.exists()) == (False, False)
