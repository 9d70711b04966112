"""The task that runs the certificate orders."""

from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from formation.net.ingress.acme_service import AcmeService
from formation.net.ingress.domains.service import Domains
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
