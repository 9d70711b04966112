"""Obtains certificates for published hostnames from an ACME authority (RFC 8555), with the `http-01` challenge.

The certificate files are the only stored state. A hostname needs a certificate if it has none, or if the authority's renewal
information (ARI, RFC 9773) says so; without that information, once two thirds of its lifetime have passed. The node orders one
at a time in a thread. The proxy process only serves the challenge and picks up the new file, so it never sees the account key.

Authorities limit failures, so the retry delay doubles after each, and is never shorter than their `Retry-After`. All accounts
share the authority's rate limits and the directory, so each has a daily quota, and a full directory allows only renewals.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path

import structlog
import trio
from cryptography import x509

from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.units import format_duration
from formation.net.ingress.acme_authority import AccountBinding, Authority, describe_error, new_key
from formation.net.ingress.certificates import CERTIFICATE_COUNT_MAX, read_certificate
from formation.p2p.limits.rate import Rate

log = structlog.get_logger(__name__)

# Five attempts in the first hour, as Let's Encrypt allows.
RETRY_S_MIN, RETRY_S_MAX = 150.0, 24 * 3600.0
# How often a certificate is checked; the shortest-lived ones last six days.
LOOK_S = 3600.0
RENEW_SHARE = 2 / 3
# A certificate is renewed by then whatever the authority suggests, which leaves time for retries.
RENEW_SHARE_MAX = 0.9
# The interval between requests for renewal information, unless the authority names one (RFC 9773 section 4.3).
RENEWAL_INFO_S, RENEWAL_INFO_S_MAX = 6 * 3600.0, 24 * 3600.0
# Per account, for new hostnames, including failed orders. Let's Encrypt issues 50 certificates per domain and week.
ORDERS_PER_DAY_MAX = 10
# The rest of the proxy's certificate limit is left for the operator.
KEPT_COUNT_MAX = CERTIFICATE_COUNT_MAX * 9 // 10
_DAY_S = 24 * 3600.0

Show = Callable[[dict[str, str]], Awaitable[None]]
"""Replaces the challenge responses that the proxy serves, keyed by hostname and path."""


@dataclass(slots=True)
class _OrderState:
    due_s: float = float("-inf")
    pause_s: float = RETRY_S_MIN
    lack: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _RenewalInfo:
    pem: bytes
    """The certificate that the information is about."""
    renew_at: datetime.datetime | None
    """None if the authority suggests no time."""
    refresh_s: float


class Acme:
    """Obtains and renews one node's certificates.

    Args:
      directory: the authority's directory URL; configuring it accepts the authority's terms.
      folder: the directory from which the proxy reads certificates.
      key_path: the account key, created on first use.
      binding: the credentials with which the account is registered, if the authority requires them.
    """

    def __init__(
        self, directory: str, *, folder: Path, key_path: Path, show: Show, binding: AccountBinding | None = None
    ) -> None:
        self._new_session = partial(Authority, directory, key_path=key_path, binding=binding)
        self._folder = folder
        self._renewals: dict[str, _RenewalInfo] = {}
        self._paused = _OrderState()
        """The latest failure whose `Retry-After` applies to all hostnames."""
        self._show = show
        self._turns: dict[str, _OrderState] = {}
        self._orders = Rate(count_max=KEPT_COUNT_MAX, per_key_max=ORDERS_PER_DAY_MAX, window_s=_DAY_S)

    def errors(self) -> dict[str, str]:
        """Return the latest error for each hostname that has one."""
        return {f"certificate of {hostname}": turn.lack for hostname, turn in self._turns.items() if turn.lack}

    async def reconcile(self, owners: Mapping[str, str], *, covered: Collection[str]) -> None:
        """Order missing certificates and renew old ones.

        Args:
          owners: maps each hostname to the account that published it.
          covered: the names for which the proxy has a certificate, from any source.
        """
        self._turns = {hostname: self._turns.get(hostname) or _OrderState() for hostname in owners}
        self._renewals = {hostname: info for hostname, info in self._renewals.items() if hostname in owners}
        for hostname, turn in self._turns.items():
            if turn.due_s > trio.current_time():
                continue
            is_covered = hostname in covered or "*." + hostname.partition(".")[2] in covered
            if self._paused.due_s > trio.current_time():
                turn.due_s, turn.lack = self._paused.due_s, turn.lack if is_covered else self._paused.lack
                continue
            authority = self._new_session()
            try:
                keep = partial(
                    self._keep, authority, hostname, owner=owners[hostname], is_covered=is_covered, now_s=trio.current_time()
                )
                await trio.to_thread.run_sync(keep, abandon_on_cancel=True)  # type: ignore[call-arg]
            except Exception as exc:  # noqa: BLE001 - an unexpected response can raise anything in the library
                self._note_failure(turn, authority, exc)
                log.warning("ingress.no_certificate", hostname=hostname, reason=turn.lack)
            else:
                self._turns[hostname] = _OrderState(due_s=trio.current_time() + LOOK_S)

    def _note_failure(self, turn: _OrderState, authority: Authority, exc: Exception) -> None:
        now_s, delay_s = trio.current_time(), authority.retry_after_s
        turn.lack, turn.due_s = describe_error(exc), now_s + max(turn.pause_s, delay_s)
        if delay_s > turn.pause_s:
            turn.lack += f" (the authority asked for a pause of {format_duration(round(delay_s))})"
        turn.pause_s = min(2 * turn.pause_s, RETRY_S_MAX)
        if authority.is_delay_global:
            self._paused = _OrderState(due_s=now_s + delay_s, lack=turn.lack)

    def _renewal_time(self, authority: Authority, hostname: str, pem: bytes, *, now_s: float) -> datetime.datetime | None:
        """Return when the authority wants a certificate renewed, or None if it does not say."""
        known = self._renewals.get(hostname)
        if known is not None and known.pem != pem:
            known = None
        if known is None or known.refresh_s <= now_s:
            try:
                renew_at = authority.renewal_time(pem)
            except Exception as exc:  # noqa: BLE001 - renewal must not depend on this optional service
                renew_at = None if known is None else known.renew_at
                log.info("ingress.no_renewal_info", hostname=hostname, reason=describe_error(exc))
            refresh_s = now_s + min(authority.retry_after_s or RENEWAL_INFO_S, RENEWAL_INFO_S_MAX)
            known = self._renewals[hostname] = _RenewalInfo(pem=pem, renew_at=renew_at, refresh_s=refresh_s)
        return known.renew_at

    def _keep(self, authority: Authority, hostname: str, *, owner: str, is_covered: bool, now_s: float) -> None:
        # A hostname may be longer than a file name.
        path = self._folder / f"acme-{hostname[:200]}-{sha256(hostname.encode()).hexdigest()[:16]}.pem"
        now, replaced = datetime.datetime.now(datetime.UTC), None
        if is_covered and not path.exists():
            return
        if path.exists() and is_fresh(path, now, share=1.0):
            current = path.read_bytes()
            renew_at = self._renewal_time(authority, hostname, current, now_s=now_s)
            if is_fresh(path, now) if renew_at is None else now < renew_at and is_fresh(path, now, share=RENEW_SHARE_MAX):
                return
            replaced = None if renew_at is None else current
        # Check that the directory is writable before using up the authority's rate limit.
        path.with_suffix(".tmp").touch(mode=0o600)
        path.with_suffix(".tmp").unlink()
        if not path.exists():
            self._evict_if_full(owner)
        key = new_key()
        pem = authority.order(hostname, key, replaces=replaced, show=partial(trio.from_thread.run, self._show)) + key
        _check_issued(pem, hostname, scratch=path.with_suffix(".new"))
        replace_durably(path, pem, mode=0o600)
        log.info("ingress.certificate", hostname=hostname)

    def _evict_if_full(self, owner: str) -> None:
        if not self._orders.take(owner, now_s=time.monotonic()):
            raise HostError(
                f"the account has reached its limit of {ORDERS_PER_DAY_MAX} certificate orders per day",
                hint="the node retries automatically",
            )
        for path in self._folder.glob("acme-*.pem"):
            if not is_fresh(path, datetime.datetime.now(datetime.UTC), share=1.0):
                path.unlink()
        if len(list(self._folder.glob("acme-*.pem"))) >= KEPT_COUNT_MAX:
            raise HostError(
                f"{self._folder} already holds {KEPT_COUNT_MAX} certificates",
                hint="remove the certificates of hostnames that are no longer used",
            )


def is_fresh(path: Path, now: datetime.datetime, *, share: float = RENEW_SHARE) -> bool:
    """Return whether less than `share` of a certificate's lifetime has passed. A damaged file is never fresh."""
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    except (ValueError, x509.InvalidVersion):
        return False
    return now - begin < (end - begin) * share


def _check_issued(pem: bytes, hostname: str, *, scratch: Path) -> None:
    """Load a certificate as the proxy will, before it replaces a working one. OpenSSL can load only from files."""
    try:
        replace_durably(scratch, pem, mode=0o600)
        names, _ = read_certificate(scratch, scratch)
    except HostError as exc:
        raise HostError("the authority issued an unusable certificate", hint="the node retries automatically") from exc
    finally:
        scratch.unlink(missing_ok=True)
    if names != (hostname,):
        raise HostError(
            "the authority issued a certificate for different names", hint="set another authority in node.ingress_acme"
        )
