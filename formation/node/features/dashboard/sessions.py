"""The dashboard's tickets and sessions.

A *ticket* is the secret of a sign-in link, and a browser exchanges it once for the secret of a *session*. A session on loopback
lives in memory. A *paired* one belongs to another device, works only over TLS, and is stored in `dashboard.json` with the hash
of its secret. No session has an account key: it only names the file in which its user keeps one.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit
from weakref import WeakSet

import msgspec
import trio

from formation.api.dashboard import KeyPlace, ShownSession
from formation.core.errors import DeniedError, HostError, UsageError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_list

FILE_NAME = "dashboard.json"
# Long enough to paste the link through a slow remote desktop, or to find a phone and accept its certificate warning.
TICKET_LIFETIME_S, PAIRING_LIFETIME_S = 120.0, 600.0
# One working day.
SESSION_LIFETIME_S = 12 * 3600.0
# A healthy home sends no notification for months.
PAIRED_IDLE_S_MAX = 180 * 24 * 3600.0
# The time of a paired session's last use is saved only this often.
USE_SAVE_INTERVAL_MS = 24 * 3600 * 1000
# Of tickets, of sessions on loopback, and of paired ones. The first two evict their oldest.
SESSION_COUNT_MAX = 32


class SignedOutError(DeniedError):
    """The ticket or session is unknown, has expired or was revoked."""

    def __init__(self) -> None:
        super().__init__("you are not signed in", hint="formation dashboard")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The user and the account that a session's workers run as."""

    uid: int
    place: KeyPlace
    public_key: bytes
    """The account's key when the session began. Its replacement ends the session, which a thief may have opened."""

    @property
    def account(self) -> str:
        """The account's id."""
        return self.place["account"]


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner has allowed with a link."""

    name: str = ""
    address: str
    """The origin that the browser uses."""
    identity: Identity | None = None
    may_act: bool = False

    @property
    def is_paired(self) -> bool:
        """Whether it is for another device."""
        return self.address.startswith("https:")


class _Stored(msgspec.Struct, frozen=True, kw_only=True):
    digest: str
    grant: Grant
    created_ms: int
    used_ms: int


@dataclass(slots=True, kw_only=True)
class BrowserSession:
    """A ticket or a session."""

    digest: str = ""
    grant: Grant
    created_ms: int = 0
    used_ms: int = 0
    expires_ms: int = 0
    permits: dict[str, tuple[str, int]] = field(default_factory=dict)
    """By VM id, a permit to read its log, encoded for the Formation-Permit header, and when it was signed."""
    consoles: dict[str, tuple[str, int]] = field(default_factory=dict)
    """The same for typing into its console."""
    requests: WeakSet[trio.CancelScope] = field(default_factory=WeakSet)

    @property
    def id(self) -> str:
        """Its public name."""
        return self.digest[:8]

    def shown(self) -> ShownSession:
        """Describe it for the API."""
        return ShownSession(
            id=self.id,
            name=self.grant.name,
            account=self.grant.identity.account if self.grant.identity else "",
            address=self.grant.address,
            is_paired=self.grant.is_paired,
            may_act=self.grant.may_act,
            created_ms=self.created_ms,
            used_ms=self.used_ms,
            expires_ms=self.expires_ms,
        )


class Sessions:
    """Both tables are by the hash of the secret, so the time of a lookup reveals nothing about a guess."""

    def __init__(self, data_dir: Path, now_ms: Callable[[], int], key_of: Callable[[str], bytes]) -> None:
        self._path, self._now_ms, self._key_of = data_dir / FILE_NAME, now_ms, key_of
        self._tickets: dict[str, BrowserSession] = {}
        self._sessions: dict[str, BrowserSession] = {}
        self._saved: list[_Stored] = []
        self._lock = trio.Lock()
        self.unreadable: UnreadableFileError | None = None
        try:
            self._saved = read_list(self._path, "sessions", _Stored, fix="move the file away, restart the node, and pair again")
        except UnreadableFileError as exc:
            self.unreadable = exc
        for each in self._saved:
            self._sessions[each.digest] = session = BrowserSession(
                digest=each.digest, grant=each.grant, created_ms=each.created_ms
            )
            _note_use(session, each.used_ms)

    def all(self) -> list[BrowserSession]:
        """Return the valid sessions, oldest first."""
        return list(filter(self._is_valid, self._sessions.values()))

    def paired(self) -> list[Grant]:
        """Return the grants of the valid pairing tickets, followed by those of the paired sessions."""
        both = filter(self._is_valid, (*self._tickets.values(), *self._sessions.values()))
        return [each.grant for each in both if each.grant.is_paired]

    def ports(self) -> set[int]:
        """Return the ports that those grants need."""
        return {urlsplit(grant.address).port or 0 for grant in self.paired()}

    def issue(self, ticket: BrowserSession) -> tuple[str, float]:
        """Store a ticket, and return its secret and its lifetime. Raises UsageError or HostError."""
        if ticket.grant.is_paired and self.unreadable is not None:
            raise HostError(self.unreadable.message, hint=self.unreadable.hint)
        if ticket.grant.is_paired and len(self.paired()) >= SESSION_COUNT_MAX:
            raise UsageError(f"cannot pair more than {SESSION_COUNT_MAX} devices", hint="formation dashboard revoke SESSION")
        lifetime_s = PAIRING_LIFETIME_S if ticket.grant.is_paired else TICKET_LIFETIME_S
        return self._add(self._tickets, ticket, lifetime_s), lifetime_s

    async def sign_in(self, ticket: str, *, is_tls: bool) -> tuple[str, BrowserSession]:
        """Exchange a ticket for a session and its secret. Raises SignedOutError."""
        session = self._find(self._tickets, ticket, is_tls=is_tls)
        del self._tickets[session.digest]
        secret = self._add(self._sessions, session, SESSION_LIFETIME_S)
        _note_use(session, self._now_ms())
        # On a full disk, the device works until the node restarts, or until a later save succeeds.
        with suppress(HostError):
            await self.save()
        return secret, session

    @contextmanager
    def serving(self, secret: str, *, is_tls: bool) -> Iterator[BrowserSession]:
        """Yield the session of a request, which is cancelled when the session ends. Raises SignedOutError."""
        session = self._find(self._sessions, secret, is_tls=is_tls)
        _note_use(session, self._now_ms())
        with trio.CancelScope() as scope:
            session.requests.add(scope)
            yield session

    async def revoke(self, sessions: Collection[BrowserSession], *, with_tickets: bool = False) -> None:
        """End sessions at once. Raises HostError if a restart of the node would bring one back."""
        for session in sessions:
            self._end(self._sessions, session)
        if with_tickets:
            self._tickets.clear()
        await self.save()

    async def save(self) -> None:
        """End the requests of invalid sessions, and write the paired ones if they have changed. Raises HostError."""
        async with self._lock:
            for session in (each for each in self._sessions.values() if not self._is_valid(each)):
                _cancel_requests(session)
            saved_ms = {each.digest: each.used_ms for each in self._saved}
            stored = [_stored(each) for each in self._sessions.values() if each.grant.is_paired]
            is_same = saved_ms.keys() == {each.digest for each in stored}
            if is_same and all(each.used_ms - saved_ms[each.digest] < USE_SAVE_INTERVAL_MS for each in stored):
                return
            with disk_errors(self._path):
                await trio.to_thread.run_sync(
                    partial(replace_durably, self._path, encode_file({"sessions": stored}), mode=0o600)
                )
            self._saved = stored

    def _add(self, table: dict[str, BrowserSession], new: BrowserSession, lifetime_s: float) -> str:
        for session in [each for each in table.values() if not self._is_valid(each)]:
            self._end(table, session)
        on_loopback = [each for each in table.values() if not each.grant.is_paired]
        if not new.grant.is_paired and len(on_loopback) >= SESSION_COUNT_MAX:
            self._end(table, on_loopback[0])
        secret = secrets.token_urlsafe(32)
        new.digest, new.created_ms = _digest(secret), self._now_ms()
        new.expires_ms = new.created_ms + int(lifetime_s * 1000)
        table[new.digest] = new
        return secret

    def _end(self, table: dict[str, BrowserSession], session: BrowserSession) -> None:
        table.pop(session.digest, None)
        _cancel_requests(session)

    def _find(self, table: dict[str, BrowserSession], secret: str, *, is_tls: bool) -> BrowserSession:
        found = table.get(_digest(secret))
        if found is None or not self._is_valid(found) or found.grant.is_paired != is_tls:
            raise SignedOutError
        return found

    def _is_valid(self, session: BrowserSession) -> bool:
        identity = session.grant.identity
        return self._now_ms() < session.expires_ms and (
            identity is None or identity.public_key == self._key_of(identity.account)
        )


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _note_use(session: BrowserSession, now_ms: int) -> None:
    session.used_ms = now_ms
    if session.grant.is_paired:
        session.expires_ms = now_ms + int(PAIRED_IDLE_S_MAX * 1000)


def _cancel_requests(session: BrowserSession) -> None:
    for scope in session.requests:
        scope.cancel()


def _stored(session: BrowserSession) -> _Stored:
    return _Stored(digest=session.digest, grant=session.grant, created_ms=session.created_ms, used_ms=session.used_ms)
