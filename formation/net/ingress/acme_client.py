"""Obtains certificates for published hostnames from an ACME authority (RFC 8555).

A name in one of the node's domains, which may be a wildcard, uses the `dns-01` challenge, and any other `http-01`.

The certificate files and the recent failures are the stored state. A hostname needs a certificate if it has none, or if the
authority's renewal information (ARI, RFC 9773) says so; without that information, once two thirds of its lifetime have passed.
The node orders one at a time in a thread. The proxy only serves the challenge and picks up the new file, so it never sees the
account key.

`Schedule` keeps the orders within the authority's limits, and nothing is retried before its `Retry-After`. All accounts share
those limits and the directory, so each has a weekly quota, and a full directory allows only renewals.
"""

from __future__ import annotations

import datetime
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, InitVar, dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio
from cryptography import x509

from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.units import format_duration
from formation.net.ingress.acme_authority import AccountBinding, Authority, describe_error, is_failed_challenge, new_key
from formation.net.ingress.acme_schedule import Failures, Schedule
from formation.net.ingress.certificates import CERTIFICATE_COUNT_MAX, certificate_path, read_certificate
from formation.net.ingress.challenge_probe import Answers
from formation.net.ingress.domains.challenge import DnsChallenge
from formation.net.ingress.domains.provider import ProviderError

log = structlog.get_logger(__name__)

# After a failure that has cost no order, such as an authority that cannot be reached.
RETRY_S_MIN, RETRY_S_MAX = 150.0, 600.0
# How often the hostnames with failed orders are probed, and how many of them at once.
PROBE_S, PROBED_COUNT_MAX = 30.0, 32
# A visitor after this long without one suggests that the port has opened. Scanners visit an open port more often.
QUIET_S = 3600.0
# How often a certificate is checked; the shortest-lived ones last six days.
LOOK_S = 3600.0
RENEW_SHARE = 2 / 3
# A certificate is renewed by then whatever the authority suggests, which leaves time for retries.
RENEW_SHARE_MAX = 0.9
# The interval between requests for renewal information, unless the authority names one (RFC 9773 section 4.3).
RENEWAL_INFO_S, RENEWAL_INFO_S_MAX = 6 * 3600.0, 24 * 3600.0
# Per account: more than the 64 hostnames that it can publish at once, and too few to fill the directory before they expire.
NEW_PER_WEEK_MAX = 68
# The rest of the proxy's certificate limit is left for the operator.
KEPT_COUNT_MAX = CERTIFICATE_COUNT_MAX * 9 // 10
_WEEK_S = 7 * 24 * 3600.0

Show = Callable[[dict[str, str]], Awaitable[None]]
"""Replaces the challenge responses that the proxy serves, keyed by hostname and path."""


@dataclass(slots=True)
class _OrderState:
    due_s: float = float("-inf")
    pause_s: float = RETRY_S_MIN
    lack: str = ""
    was_covered: bool | None = None
    """Whether the hostname had any certificate when it was found to need an order; None if it needs none."""
    answers: Answers = field(default_factory=dict)
    probed_s: float = float("-inf")


@dataclass(frozen=True, slots=True, kw_only=True)
class _RenewalInfo:
    pem: bytes
    """The certificate that the information is about."""
    renew_at: datetime.datetime | None
    """None if the authority suggests no time."""
    refresh_s: float


async def _no_answers(_hostname: str) -> Answers:
    return {}


async def _no_visit() -> int:
    return 0


@dataclass(eq=False, repr=False)
class Acme:
    """Obtains and renews one node's certificates."""

    directory: InitVar[str]
    """The authority's directory URL; configuring it accepts the authority's terms."""
    _: KW_ONLY
    folder: Path
    """The directory from which the proxy reads certificates."""
    key_path: InitVar[Path]
    """The account key, created on first use."""
    show: Show
    binding: InitVar[AccountBinding | None] = None
    """The credentials with which the account is registered, if the authority requires them."""
    probe: Callable[[str], Awaitable[Answers]] = _no_answers
    """Tests whether a hostname's addresses lead to an ingress that serves it."""
    last_visit_s: Callable[[], Awaitable[int]] = _no_visit
    """Returns when the HTTP port last had a visitor from the internet."""
    dns_challenge: Callable[[str, int], DnsChallenge | None] = lambda _name, _failure_count: None
    """Returns the challenge for a name's next order, given its failures in a row; None selects `http-01`."""

    def __post_init__(self, directory: str, key_path: Path, binding: AccountBinding | None) -> None:
        self._new_session = partial(Authority, directory, key_path=key_path, binding=binding)
        self._renewals: dict[str, _RenewalInfo] = {}
        self._paused = _OrderState()
        """The latest failure whose `Retry-After` applies to all hostnames."""
        self._turns: dict[str, _OrderState] = {}
        self._issued: deque[tuple[str, float]] = deque(maxlen=KEPT_COUNT_MAX)
        self._probe_at_s = float("-inf")
        self._visited_s = 0
        self._epoch_s = time.time() - trio.current_time()
        self._history_path = key_path.with_name("acme-failures.json")
        self._schedule = Schedule()
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            self._schedule = Schedule(msgspec.json.decode(self._history_path.read_bytes(), type=dict[str, Failures]))
        # The operator may have restarted the node with other settings.
        for hostname in self._schedule.failures:
            self._schedule.prompt(hostname)

    def errors(self) -> dict[str, str]:
        """Return the latest error for each hostname that has one."""
        return {f"certificate of {hostname}": turn.lack for hostname, turn in self._turns.items() if turn.lack}

    def prompt(self, hostname: str) -> None:
        """Look at a name again, and retry a failed order as soon as the authority's limits allow."""
        self._schedule.prompt(hostname)
        turn = self._turns.get(hostname)
        # A pause after an error stays, because the authority may have asked for it.
        if turn is not None and (not turn.lack or turn.due_s <= trio.current_time()):
            turn.due_s, turn.lack, turn.was_covered = float("-inf"), "", None

    async def reconcile(self, owners: Mapping[str, str], *, covered: Collection[str]) -> None:
        """Order missing certificates and renew old ones.

        Args:
          owners: maps each hostname to the account that published it.
          covered: the names for which the proxy has a certificate, from any source.
        """
        self._turns = {hostname: self._turns.get(hostname) or _OrderState() for hostname in owners}
        self._renewals = {hostname: info for hostname, info in self._renewals.items() if hostname in owners}
        self._schedule.want(owners, now_s=self._now_s())
        await self._look_for_changes()
        for hostname in sorted(owners, key=self._schedule.rank):
            turn = self._turns[hostname]
            is_covered = hostname in covered or "*." + hostname.partition(".")[2] in covered
            if turn.due_s > trio.current_time() or (turn.was_covered == is_covered and not self._may_order(hostname)):
                continue
            if self._paused.due_s > trio.current_time():
                turn.due_s, turn.lack = self._paused.due_s, turn.lack if is_covered else self._paused.lack
                continue
            await self._keep(hostname, turn, owner=owners[hostname], is_covered=is_covered)

    def _now_s(self) -> float:
        return trio.current_time() + self._epoch_s

    def _may_order(self, hostname: str) -> bool:
        return self._schedule.due_s(hostname) <= self._now_s()

    async def _look_for_changes(self) -> None:
        """Prompt the orders that failed, if a hostname has begun to answer or visitors have begun to arrive."""
        failed = [hostname for hostname in self._schedule.failures if hostname in self._turns]
        if not failed or trio.current_time() < self._probe_at_s:
            return
        self._probe_at_s = trio.current_time() + PROBE_S
        before_s, self._visited_s = self._visited_s, max(self._visited_s, await self.last_visit_s())
        async with trio.open_nursery() as nursery:
            for hostname in sorted(failed, key=lambda hostname: self._turns[hostname].probed_s)[:PROBED_COUNT_MAX]:
                nursery.start_soon(self._look_at, hostname)
        for hostname in failed:
            if self._visited_s > max(before_s + QUIET_S, self._schedule.failures[hostname].times_s[-1]):
                self._schedule.prompt(hostname)

    async def _look_at(self, hostname: str) -> None:
        turn = self._turns[hostname]
        before, turn.answers, turn.probed_s = turn.answers, await self.probe(hostname), trio.current_time()
        if _reach(turn.answers) > _reach(before):
            self._schedule.prompt(hostname)

    async def _keep(self, hostname: str, turn: _OrderState, *, owner: str, is_covered: bool) -> None:
        authority, failures = self._new_session(), self._schedule.failures.get(hostname)
        by_dns = self.dns_challenge(hostname, 0 if failures is None else len(failures.times_s))
        try:
            inspect = partial(self._inspect, authority, hostname, is_covered=is_covered, now_s=trio.current_time())
            is_needed, replaced = await trio.to_thread.run_sync(inspect, abandon_on_cancel=True)  # type: ignore[call-arg]
            if is_needed:
                turn.was_covered = is_covered
                if not self._may_order(hostname):
                    turn.lack = turn.lack or "its order waits, to stay within the authority's limits after other orders"
                    return
                await self._look_at(hostname)
                order = partial(self._order, authority, hostname, by_dns, owner=owner, replaced=replaced, now_s=self._now_s())
                await trio.to_thread.run_sync(order, abandon_on_cancel=True)  # type: ignore[call-arg]
                self._schedule.note_success(hostname, now_s=self._now_s())
        except Exception as exc:  # noqa: BLE001 - an unexpected response can raise anything in the library
            self._note_failure(hostname, turn, authority, by_dns, exc)
            log.warning("ingress.no_certificate", hostname=hostname, reason=turn.lack)
        else:
            self._schedule.failures.pop(hostname, None)
            self._turns[hostname] = _OrderState(due_s=trio.current_time() + LOOK_S)
        if authority.has_ordered:
            # If the write fails, a restart forgets these failures.
            with suppress(OSError):
                await trio.to_thread.run_sync(replace_durably, self._history_path, msgspec.json.encode(self._schedule.failures))

    def _note_failure(
        self, hostname: str, turn: _OrderState, authority: Authority, by_dns: DnsChallenge | None, exc: Exception
    ) -> None:
        now_s, delay_s = trio.current_time(), authority.retry_after_s
        turn.lack, turn.due_s = describe_error(exc), now_s + delay_s
        if isinstance(exc, ProviderError):
            turn.lack = f"{exc.message}; {exc.hint}"
        elif is_failed_challenge(exc) and by_dns is not None:
            turn.lack = by_dns.diagnosis or turn.lack
        elif is_failed_challenge(exc) and (silent := sorted(address for address, is_ok in turn.answers.items() if not is_ok)):
            turn.lack += f" (from here, port 80 of {', '.join(silent)} leads to no current ingress node for this hostname)"
        if delay_s > RETRY_S_MIN:
            turn.lack += f" (the authority asked for a pause of {format_duration(round(delay_s))})"
        if authority.has_ordered:
            may_be_luck = by_dns is not None or not is_failed_challenge(exc) or _reach(turn.answers) == (True, False)
            self._schedule.note_failure(hostname, now_s=self._now_s(), may_be_luck=may_be_luck)
        else:
            turn.due_s, turn.pause_s = max(turn.due_s, now_s + turn.pause_s), min(2 * turn.pause_s, RETRY_S_MAX)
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

    def _inspect(self, authority: Authority, hostname: str, *, is_covered: bool, now_s: float) -> tuple[bool, bytes | None]:
        """Return whether a hostname needs an order, and the certificate that the order should name as replaced. Blocks."""
        path, now = certificate_path(self.folder, hostname), datetime.datetime.now(datetime.UTC)
        if not path.exists():
            return not is_covered, None
        if not is_fresh(path, now, share=1.0):
            return True, None
        current = path.read_bytes()
        if (renew_at := self._renewal_time(authority, hostname, current, now_s=now_s)) is None:
            return not is_fresh(path, now), None
        return now >= renew_at or not is_fresh(path, now, share=RENEW_SHARE_MAX), current

    def _order(
        self,
        authority: Authority,
        hostname: str,
        by_dns: DnsChallenge | None,
        *,
        owner: str,
        replaced: bytes | None,
        now_s: float,
    ) -> None:
        path = certificate_path(self.folder, hostname)
        # Check that the directory is writable before using up the authority's rate limit.
        path.with_suffix(".tmp").touch(mode=0o600)
        path.with_suffix(".tmp").unlink()
        if is_new := not path.exists():
            self._evict_if_full(owner, now_s=now_s)
        key = new_key()
        show = partial(trio.from_thread.run, self.show if by_dns is None else by_dns.show)
        pem = authority.order(hostname, key, replaces=replaced, show=show, by_dns=by_dns is not None) + key
        _check_issued(pem, hostname, scratch=path.with_suffix(".new"))
        replace_durably(path, pem, mode=0o600)
        if is_new:
            self._issued.append((owner, now_s))
        log.info("ingress.certificate", hostname=hostname)

    def _evict_if_full(self, owner: str, *, now_s: float) -> None:
        if sum(account == owner and now_s < issued_s + _WEEK_S for account, issued_s in self._issued) >= NEW_PER_WEEK_MAX:
            raise HostError(
                f"the account has reached its limit of {NEW_PER_WEEK_MAX} certificates for new hostnames per week",
                hint="the node retries automatically",
            )
        for path in self.folder.glob("acme-*.pem"):
            if not is_fresh(path, datetime.datetime.now(datetime.UTC), share=1.0):
                path.unlink()
        if len(list(self.folder.glob("acme-*.pem"))) >= KEPT_COUNT_MAX:
            raise HostError(
                f"{self.folder} already holds {KEPT_COUNT_MAX} certificates",
                hint="remove the certificates of hostnames that are no longer used",
            )


def _reach(answers: Answers) -> tuple[bool, bool]:
    """Return whether some addresses answer, and whether all do. The greater value is the better one."""
    return any(answers.values()), bool(answers) and all(answers.values())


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
