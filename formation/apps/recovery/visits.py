"""Tries an app's addresses from this machine, as a visitor would."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Sequence
from urllib.parse import urlsplit

import httpx

from formation.apps.engine.urls import Endpoint

ATTEMPT_TIMEOUT_S = 10.0
# For all addresses together. A service without a health check may open its port after its restore has ended.
PATIENCE_S = 60.0
POLL_S = 2.0


def silent_addresses(endpoints: Iterable[Endpoint]) -> dict[Endpoint, str]:
    """Return those that do not respond, each with the cause."""
    deadline_s = time.monotonic() + PATIENCE_S
    silent = dict.fromkeys(endpoints, "")
    while True:
        causes = {each: _why_silent(each.url) for each in silent}
        silent = {each: cause for each, cause in causes.items() if cause}
        if not silent or time.monotonic() > deadline_s:
            return silent
        time.sleep(POLL_S)


def visitable(endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """Return those of an app's addresses that can be tried from here.

    A TCP route names no host, UDP has no response that all protocols give, and a container's own address on the LAN is out of
    its node's reach.
    """
    on_lan = {each.url for each in endpoints if "://" not in each.url}
    urls = ((each, urlsplit(each.url)) for each in endpoints if each.url not in on_lan)
    return [each for each, parts in urls if parts.scheme != "udp" and parts.hostname not in ("ingress", *on_lan)]


def _why_silent(url: str) -> str:
    """The scheme of a published port is a guess, so any other protocol counts as a response."""
    parts = urlsplit(url)
    try:
        if parts.scheme == "tcp":
            socket.create_connection((parts.hostname, parts.port), ATTEMPT_TIMEOUT_S).close()
            return ""
        # The request has no secret, and a home's certificate is often for another name.
        with httpx.stream("GET", url, timeout=ATTEMPT_TIMEOUT_S, verify=False, trust_env=False) as response:  # noqa: S501
            return f"it responds with status {response.status_code}" if response.is_server_error else ""
    except httpx.RemoteProtocolError as exc:
        return str(exc) if "disconnected" in str(exc) else ""
    except (httpx.HTTPError, OSError) as exc:
        return "" if "SSL" in str(exc) and "EOF" not in str(exc) else str(exc) or "it does not respond in time"
