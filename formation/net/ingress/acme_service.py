"""Runs an ingress node's certificate orders, and holds the challenge responses that its proxy serves."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

import trio

from formation.net.ingress.challenge_probe import Prober
from formation.net.ingress.challenge_sharing import ChallengeSharing, Owners
from formation.net.ingress.control import Report
from formation.net.ingress.haproxy.config import PROBE_PATH, PROBE_TEXT
from formation.net.ingress.settings import IngressSettings
from formation.p2p.service import P2pService

if TYPE_CHECKING:
    from formation.net.ingress.acme_client import Acme

POLL_S = 2.0
# The proxy serves a challenge almost at once, unless it is still starting.
SHOW_TIMEOUT_S = 30.0
_SHOW_POLL_S = 0.1


class Proxy(Protocol):
    """The part of the ingress that certificates need."""

    report: Report

    def publisher_of(self, hostname: str) -> str:
        """Return the account of a served hostname whose TLS is not passed through, or ""."""

    def certifiable(self) -> dict[str, str]:
        """Return the account of each hostname that should have a certificate."""

    async def last_visit_s(self) -> int:
        """Return when the HTTP port last had a visitor from the internet, in seconds since the epoch; 0: never."""


class AcmeService:
    """Automatic certificates.

    Args:
      owners: None neither shares challenges nor answers those of other nodes.
    """

    def __init__(self, settings: IngressSettings, proxy: Proxy, *, p2p: P2pService, owners: Owners | None) -> None:
        self._settings = settings
        self._proxy = proxy
        self._acme: Acme | None = None
        self._own: dict[str, str] = {}
        self._prober = Prober(settings.lookup_resolvers, own_port=settings.http_port, may_enter_lan=settings.resolvers is None)
        self._sharing: ChallengeSharing | None = None
        if settings.is_on and settings.http_port and owners is not None:
            self._sharing = ChallengeSharing(
                p2p=p2p, owners=owners, prober=self._prober, publisher_of=proxy.publisher_of, wait_served=self._wait_served
            )

    def challenges(self) -> dict[str, str]:
        """Return the responses to serve now, keyed by hostname and path."""
        return (self._sharing.shared() if self._sharing is not None else {}) | self._own

    def errors(self) -> dict[str, str]:
        """Return the reason for each missing certificate."""
        return self._acme.errors() if self._acme is not None else {}

    async def run(self) -> None:
        """Obtain and renew certificates until cancelled."""
        # Imported lazily, because only nodes that use ACME need it.
        from formation.net.ingress.acme_authority import AccountBinding
        from formation.net.ingress.acme_client import Acme

        settings = self._settings
        assert settings.certificates is not None
        assert settings.data_dir is not None
        key_file = settings.acme_eab_key_file
        # A restart of this task must not forget the authority's pauses or the accounts' quotas.
        self._acme = self._acme or Acme(
            settings.acme,
            folder=settings.certificates,
            key_path=settings.data_dir / "acme.key",
            show=self._show,
            binding=None if key_file is None else AccountBinding(key_id=settings.acme_eab_key_id, key_file=key_file),
            probe=lambda hostname: self._prober.fetch(hostname, PROBE_PATH, PROBE_TEXT),
            last_visit_s=self._proxy.last_visit_s,
        )
        while True:
            await trio.sleep(POLL_S)
            await self._acme.reconcile(self._proxy.certifiable(), covered=self._proxy.report.certificates)

    async def _show(self, challenges: dict[str, str]) -> None:
        self._own = challenges
        with trio.fail_after(SHOW_TIMEOUT_S):
            await self._wait_served(challenges)
        if self._sharing is not None:
            for key, answer in challenges.items():
                await self._sharing.share(key.partition("/")[0], answer)

    async def _wait_served(self, keys: Collection[str]) -> None:
        while not set(keys) <= set(self._proxy.report.challenges):  # noqa: ASYNC110 - polls the proxy's reports
            await trio.sleep(_SHOW_POLL_S)
