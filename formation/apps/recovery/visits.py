"""Tries URLs from this machine, as a visitor would.

A hostname is tried at its proxy first, and then at the address that it resolves to. Many routers do not forward their own
clients, and a server need not use the home's DNS. So the second visit counts as a failure only at a private address.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address
from urllib.parse import urlsplit

import httpx

from formation.client.polling import poll
from formation.core.linux.private_ranges import is_private
from formation.core.units import format_endpoint

WEB_PORTS = {"https": 443, "http": 80}
ATTEMPT_TIMEOUT_S = 10.0
# For all addresses together. A service without a health check may open its port after its restore has ended.
PATIENCE_S = 60.0
POLL_S = 2.0
# The responses of Traefik and of the ingress for a hostname without a route.
_NO_ROUTE = (b"404 page not found", b"Not Found: nothing is published")


@dataclass(frozen=True, slots=True, kw_only=True)
class Visit:
    """A URL of a service."""

    service: str
    url: str
    problem: str = ""
    """What the node knows against it."""
    origins: tuple[str, ...] = ()
    """For a hostname, the schemes, addresses and ports of the proxies that may serve it."""
    is_reachable: bool = True
    """Whether this machine can try it."""


class Result(Enum):
    """The value is for the owner."""

    RESPONDS = "responds"
    ONLY_HERE = "responds on this machine"
    SILENT = "does not respond"
    NOT_TRIED = "was not tried"


@dataclass(frozen=True, slots=True)
class Finding:
    """What a visit has shown."""

    result: Result
    cause: str = ""
    hint: str = ""


def visit_all(visits: Sequence[Visit]) -> dict[Visit, Finding]:
    """Try each URL until it responds, for a limited time."""
    findings = {each: Finding(Result.SILENT if each.is_reachable else Result.NOT_TRIED) for each in visits}

    def try_silent() -> dict[Visit, Finding]:
        visitor = Visitor()
        return {each: visitor.visit(each) for each, finding in findings.items() if finding.result is Result.SILENT}

    for latest in poll(try_silent, timeout_s=PATIENCE_S, interval_s=POLL_S):
        findings.update(latest)
        if all(each.result is not Result.SILENT for each in latest.values()):
            break
    return findings


class Visitor:
    """One round of visits. All hostnames of a home share an address, which may take a timeout to fail."""

    def __init__(self) -> None:
        self._unreachable: dict[str, str] = {}
        """The cause, by origin."""

    def visit(self, visit: Visit) -> Finding:
        """Try a URL once."""
        if not visit.origins:
            cause = _why_silent(visit.url)
            return Finding(Result.SILENT if cause else Result.RESPONDS, cause)
        causes = []
        for origin in visit.origins:
            if not (cause := self._why_unserved(visit.url, origin)):
                return self._visit_by_name(visit.url, origin)
            causes.append(cause)
        return Finding(Result.SILENT, causes[0])

    def _visit_by_name(self, url: str, origin: str) -> Finding:
        hostname, parts = urlsplit(url).hostname or "", urlsplit(origin)
        if not (address := _resolve(hostname)):
            return Finding(Result.ONLY_HERE)
        assert parts.port is not None
        if not (cause := self._why_unserved(url, f"{parts.scheme}://{format_endpoint(address, parts.port)}")):
            return Finding(Result.RESPONDS)
        if not (is_private(address) or ip_address(address).is_loopback):
            return Finding(Result.ONLY_HERE)
        hint = f"point {hostname} to this machine, or give this machine the address {address}"
        return Finding(Result.SILENT, f"this machine serves it, but its name leads to {address}: {cause}", hint)

    def _why_unserved(self, url: str, origin: str) -> str:
        """Request a hostname's URL from one address. Only a response from behind the proxy, or from its login, counts."""
        if origin in self._unreachable:
            return self._unreachable[origin]
        parts = urlsplit(url)
        headers = {"Host": parts.hostname or "", "Accept-Encoding": "identity"}
        extensions = {"sni_hostname": parts.hostname}
        try:
            with (
                _client() as client,
                client.stream("GET", origin + parts.path, headers=headers, extensions=extensions) as found,
            ):
                return _why_no_service(found, hostname=parts.hostname or "", is_plain=parts.scheme == "http")
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as exc:
            cause = str(exc) or "it does not respond in time"
            if isinstance(exc, (httpx.ConnectError, httpx.ConnectTimeout)) and "SSL" not in cause:
                self._unreachable[origin] = cause
            return cause


def _why_no_service(response: httpx.Response, *, hostname: str, is_plain: bool) -> str:
    if response.is_server_error:
        return f"it responds with status {response.status_code}"
    if response.status_code == httpx.codes.NOT_FOUND and next(response.iter_raw(), b"").startswith(_NO_ROUTE):
        return "its proxy has no route for it"
    # A proxy sends any hostname from HTTP to HTTPS, which was tried before.
    is_upgrade = response.url.scheme == "http" and response.headers.get("location", "").startswith(f"https://{hostname}")
    return "it only redirects to HTTPS" if is_upgrade and not is_plain else ""


def _resolve(hostname: str) -> str:
    with suppress(OSError, UnicodeError):
        return socket.gethostbyname(hostname)
    return ""


def _client() -> httpx.Client:
    # The request has no secret, and a home's certificate is often for another name.
    return httpx.Client(timeout=ATTEMPT_TIMEOUT_S, verify=False, trust_env=False)  # noqa: S501


def _why_silent(url: str) -> str:
    """The scheme of a published port is a guess, so any other protocol counts as a response."""
    parts = urlsplit(url)
    try:
        if parts.scheme == "tcp":
            socket.create_connection((parts.hostname, parts.port), ATTEMPT_TIMEOUT_S).close()
            return ""
        with _client() as client, client.stream("GET", url) as response:
            return f"it responds with status {response.status_code}" if response.is_server_error else ""
    except httpx.RemoteProtocolError as exc:
        return str(exc) if "disconnected" in str(exc) else ""
    except (httpx.HTTPError, OSError) as exc:
        return "" if "SSL" in str(exc) and "EOF" not in str(exc) else str(exc) or "it does not respond in time"
