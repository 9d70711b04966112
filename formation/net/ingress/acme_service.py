"""Runs an ingress node's certificate orders, and holds the challenge responses that its proxy serves."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

import trio

from formation.net.ingress.certificates import certificate_path
from formation.net.ingress.challenge_probe import Answers, Prober
from formation.net.ingress.challenge_sharing import ChallengeSharing, Owners
from formation.net.ingress.control import Report
from formation.net.ingress.domains.challenge import DnsChallenge
from formation.net.ingress.domains.service import Domains
from formation.net.ingress.haproxy.config import PROBE_PATH, PROBE_TEXT
from formation.net.ingress.settings import IngressSettings
from formation.p2p.service import P2pService

if TYPE_CHECKING:
    from formation.net.ingress.acme_client import Acme

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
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

    def __init__(
        self, settings: IngressSettings, proxy: Proxy, domains: Domains, *, p2p: P2pService, owners: Owners | None
    ) -> None:
        self._settings = settings
        self._proxy = proxy
        self._domains = domains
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

    def wanted(self) -> dict[str, str]:
        """Return the account of each hostname and wildcard to have a certificate for."""
        found = {domain.wildcard: domain.account for domain in self._domains.all()}
        for hostname, account in self._proxy.certifiable().items():
            domain = self._domains.covering(hostname)
            if domain is not None and domain.account == account:
                found[domain.certificate_name(hostname)] = account
            elif self._settings.acme:
                found[hostname] = account
        return found

    def prompt(self, domain: str) -> None:
        """Retry the failed orders of a domain whose credentials have changed."""
        for name in self.wanted():
            if self._acme is not None and f".{name}".endswith(f".{domain}"):
                self._acme.prompt(name)

    def discard(self, names: Iterable[str]) -> None:
        """Delete the certificates that were ordered for these names. The operator's files stay."""
        for name in names:
            with suppress(OSError):
                certificate_path(self._settings.acme_folder, name).unlink()

    async def run(self) -> None:
        """Obtain and renew certificates until cancelled."""
        while not self._settings.acme and not self._domains.all():
            await self._domains.changed.wait()
        # Imported lazily, because only nodes that use ACME need it.
        from formation.net.ingress.acme_authority import AccountBinding
        from formation.net.ingress.acme_client import Acme

        settings = self._settings
        assert settings.data_dir is not None
        key_file = settings.acme_eab_key_file
        # A restart of this task must not forget the authority's pauses or the accounts' quotas.
        self._acme = self._acme or Acme(
            settings.acme or LETS_ENCRYPT,
            folder=settings.acme_folder,
            key_path=settings.data_dir / "acme.key",
            show=self._show,
            binding=None if key_file is None else AccountBinding(key_id=settings.acme_eab_key_id, key_file=key_file),
            probe=self._probe,
            last_visit_s=self._proxy.last_visit_s,
            dns_challenge=self._dns_challenge,
        )
        while True:
            await trio.sleep(POLL_S)
            wanted, covered = self.wanted(), self._proxy.report.certificates
            self.discard(name for name in covered if name not in wanted and self._is_obsolete(name, wanted, covered))
            await self._acme.reconcile(wanted, covered=covered)

    def _is_obsolete(self, name: str, wanted: Collection[str], covered: Collection[str]) -> bool:
        """Whether a certificate that is not renewed has outlived its domain, or would take precedence over a wildcard."""
        if name.startswith("*."):
            return self._domains.covering(name) is None
        return (wildcard := "*." + name.partition(".")[2]) in wanted and wildcard in covered

    def _dns_challenge(self, name: str, failure_count: int) -> DnsChallenge | None:
        domain = self._domains.covering(name)
        if domain is None or self.wanted().get(name, domain.account) != domain.account:
            return None
        return DnsChallenge(domain.name, self._domains, self._settings.lookup_resolvers, failure_count=failure_count)

    async def _probe(self, name: str) -> Answers:
        return {} if self._domains.covering(name) else await self._prober.fetch(name, PROBE_PATH, PROBE_TEXT)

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
