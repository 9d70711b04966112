"""The API routes with which an operator makes sign-in links, and lists and revokes their sessions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from formation.api.dashboard import LIST_SESSIONS, REVOKE_SESSIONS, LinkRequest, Reading, Revocation, ShownSession
from formation.api.host import OPEN_DASHBOARD, DashboardLink
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UsageError
from formation.core.units import format_duration
from formation.node.features.dashboard.pairing import Listeners
from formation.node.features.dashboard.server import Dashboard
from formation.node.features.dashboard.sessions import BrowserSession, Grant, Identity
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body

PERMIT_COUNT_MAX = 64
NAME_LENGTH_MAX = 40
_VERSION_HINT = "check that the client and the node run the same version"


class LinksApi:
    """Handlers for the routes."""

    def __init__(self, dashboard: Dashboard, listeners: Listeners) -> None:
        self._dashboard, self._sessions, self._listeners = dashboard, dashboard.sessions, listeners

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(OPEN_DASHBOARD, self.post_ticket, body=LinkRequest),
            json_route(LIST_SESSIONS, self.get_sessions),
            json_route(REVOKE_SESSIONS, self.post_revocation, body=Revocation),
        )

    async def post_ticket(self, request: RouteRequest) -> DashboardLink:
        """Create a single-use sign-in link for the dashboard.

        Raises:
          DeniedError: the request did not come over the unix socket, or the key file does not have the account's key.
          UsageError: the request is malformed.
          HostError: the node cannot listen.
        """
        _check_local(request)
        asked = parse_body(request.body or b"{}", LinkRequest, hint=_VERSION_HINT)
        name, pairing, now_ms = asked.get("name", ""), asked.get("pairing"), self._dashboard.now_ms()
        if len(name) > NAME_LENGTH_MAX or not name.isprintable():
            raise UsageError("invalid name for a session", hint=f"use one line of up to {NAME_LENGTH_MAX} characters")
        permits, consoles = _dated(asked.get("permits", {}), now_ms), _dated(asked.get("consoles", {}), now_ms)
        identity = await self._identify(asked, request.uid)
        address = await (self._listeners.open(pairing) if pairing else self._dashboard.open())
        grant = Grant(name=name, address=address, identity=identity, may_act=asked.get("may_act", False))
        ticket, lifetime_s = self._sessions.issue(BrowserSession(grant=grant, permits=permits, consoles=consoles))
        link = DashboardLink(address=address, url=f"{address}/#sign-in={ticket}", expires_in_s=lifetime_s)
        if grant.may_act:
            link["may_act"] = True
        if pairing:
            link["fingerprint"] = self._listeners.fingerprint(address)
        return link

    async def get_sessions(self, request: RouteRequest) -> list[ShownSession]:
        """List the browsers that are signed in to this node's dashboard."""
        _check_local(request)
        return [session.shown() for session in self._sessions.all()]

    async def post_revocation(self, request: RouteRequest) -> list[ShownSession]:
        """Sign browsers out, and return their sessions."""
        _check_local(request)
        asked, sessions = parse_body(request.body, Revocation), self._sessions.all()
        wanted, is_all = set(asked.get("sessions", ())), asked.get("is_all", False)
        ids = {session.id for session in sessions if session.id}
        names = {session.grant.name for session in sessions if session.grant.name}
        if unknown := wanted - ids - names:
            raise NotFoundError(f"no dashboard session is named {min(unknown)[:64]!r}", hint="formation dashboard sessions")
        for name in sorted(wanted - ids):
            _check_unambiguous(name, [each for each in sessions if each.grant.name == name], self._dashboard.now_ms())
        revoked = [each for each in sessions if is_all or wanted & {each.id, each.grant.name}]
        await self._sessions.revoke(revoked, with_tickets=is_all)
        await self._listeners.refresh()
        return [session.shown() for session in revoked]

    async def _identify(self, asked: LinkRequest, uid: int | None) -> Identity | None:
        """A session that is to last or to act needs a key that opens. Any other shows what it can."""
        needs_key = asked.get("may_act", False) or "pairing" in asked
        if (place := asked.get("key")) is None or uid is None:
            if needs_key:
                raise UsageError("this session needs an account key on the node's machine", hint=_VERSION_HINT)
            return None
        identity = Identity(uid=uid, place=place, public_key=self._dashboard.key_of(place["account"]))
        if not identity.public_key or any("\0" in str(text) for text in place.values()):
            raise UsageError("invalid account id, or invalid path of its key", hint=_VERSION_HINT)
        reading = Reading(kind="identify", subject="")
        if needs_key and await self._dashboard.workers.read(identity, reading) != identity.public_key.hex():
            raise DeniedError(f"{place['key_file']} is not the account's current key", hint="formation account show")
        return identity


def _check_local(request: RouteRequest) -> None:
    if not request.is_local:
        raise DeniedError(
            "the dashboard can only be opened on the node's own machine", hint="formation dashboard --host ssh://USER@HOST"
        )


def _check_unambiguous(name: str, sessions: Sequence[BrowserSession], now_ms: int) -> None:
    """Only the owner knows which of two phones is the lost one."""
    if len(sessions) > 1:
        lines = (
            f"{each.id} signed in {format_duration((now_ms - each.created_ms) / 1000)} ago, "
            f"and was last used {format_duration((now_ms - each.used_ms) / 1000)} ago"
            for each in sessions
        )
        message = "\n".join([f"{len(sessions)} sessions are named {name}; none was signed out", *lines])
        raise ConflictError(message, hint=f"name one by its id: formation dashboard revoke {sessions[0].id}")


def _dated(permits: Mapping[str, str], now_ms: int) -> dict[str, tuple[str, int]]:
    if len(permits) > PERMIT_COUNT_MAX or not all(text.isascii() and text.isprintable() for text in permits.values()):
        raise UsageError(f"a link takes at most {PERMIT_COUNT_MAX} permits, each as printable text", hint=_VERSION_HINT)
    return {vm_id: (permit, now_ms) for vm_id, permit in permits.items()}
