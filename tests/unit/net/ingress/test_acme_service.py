"""The task that runs the certificate orders."""

from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import trio

from formation.net.ingress.acme_client import Acme
from formation.net.ingress.acme_service import POLL_S, AcmeService
from formation.net.ingress.certificates import certificate_path
from formation.net.ingress.domains.provider import ProviderError
from formation.net.ingress.domains.service import Domains
from formation.net.ingress.domains.store import FILE_NAME, Domain, Stored, write_stored
from formation.net.ingress.settings import IngressSettings


@pytest.mark.usefixtures("autojump_clock")
async def test_a_restart_keeps_the_pause_that_the_authority_asked_for(tmp_path: Path) -> None:
    settings = IngressSettings(acme="https://authority.invalid", certificates=tmp_path, data_dir=tmp_path)
    proxy = Mock(certifiable=Mock(side_effect=[{"a.test": "ada"}, KeyError] * 2), report=Mock(certificates=()))
    authority = Mock(retry_after_s=10**9, has_ordered=False, order=Mock(side_effect=OSError("rate limit")))
    service = AcmeService(settings, proxy, Domains(None, (), str), p2p=Mock(), owners=None)
    with (
        patch("formation.net.ingress.acme_client.Authority", return_value=authority),
        patch.object(service._prober, "fetch", return_value={}),
    ):
        for _ in range(2):
            with pytest.raises(KeyError):
                await service.run()
    assert authority.order.call_count == 1


@pytest.mark.usefixtures("autojump_clock")
async def test_certificates_that_are_no_longer_renewed_do_not_stay_in_use(tmp_path: Path) -> None:
    """A hostname's own one would hide the wildcard, and that of a removed domain could serve another account."""
    domain = Domain(name="home.test", account="ada", zone="", provider="ddns", credentials={})
    write_stored(tmp_path / FILE_NAME, Stored(domains=(domain,)))
    names = ("*.home.test", "vault.home.test", "*.removed.test", "shop.test")
    for name in names:
        certificate_path(tmp_path, name).touch()
    proxy = Mock(certifiable=lambda: {"vault.home.test": "ada"}, report=Mock(certificates=names))
    settings = IngressSettings(certificates=tmp_path, data_dir=tmp_path)
    service = AcmeService(settings, proxy, Domains(tmp_path, (), str), p2p=Mock(), owners=None)
    with patch("formation.net.ingress.acme_client.Acme.reconcile"), trio.move_on_after(2 * POLL_S):
        await service.run()
    assert [name for name in names if certificate_path(tmp_path, name).exists()] == ["*.home.test", "shop.test"]


@pytest.mark.usefixtures("autojump_clock")
async def test_new_credentials_clear_the_error_and_repeat_the_order(tmp_path: Path) -> None:
    failing = Mock(side_effect=ProviderError("rejected", hint="add it again"))
    authority = Mock(retry_after_s=0, has_ordered=True, is_delay_global=False, order=failing)
    with patch("formation.net.ingress.acme_client.Authority", return_value=authority):
        acme = Acme("https://authority.invalid", folder=tmp_path, key_path=tmp_path / "key", show=Mock())
    for order_count in (1, 2):
        for _ in range(2):
            await acme.reconcile({"*.home.test": "ada"}, covered=())
        assert (acme.errors(), failing.call_count) == ({"certificate of *.home.test": "rejected; add it again"}, order_count)
        acme.prompt("*.home.test")
        assert acme.errors() == {}
