"""Registry authentication: challenges, and the node's own logins.

A `Bearer` challenge names a token server, which also issues anonymous tokens for public images. `Basic` needs a username and
password. Anyone who may build on the node can use the images that the logins in its `REGISTRY_AUTH_FILE` unlock.
Source: distribution specification 1.1, "Authentication"; RFC 9110 section 11.6.1.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from formation.core.crypto.registry_login import ANONYMOUS, CREDENTIALS_VARIABLE, Credentials, read_credentials
from formation.core.units import KIB

_CHALLENGE_SIZE_MAX = 4 * KIB
_PARAMETER = re.compile(r'([A-Za-z_]+)="([^"]*)"')


@dataclass(frozen=True, slots=True, kw_only=True)
class Challenge:
    """A registry's authentication challenge."""

    scheme: str
    """`bearer` or `basic`."""
    realm: str = ""
    """The token server's address."""
    service: str = ""
    scope: str = ""


def parse_challenge(header: str) -> Challenge | None:
    """Parse a `WWW-Authenticate` header, or return None if its scheme is unsupported."""
    scheme, _, rest = header[:_CHALLENGE_SIZE_MAX].partition(" ")
    if scheme.lower() not in ("bearer", "basic"):
        return None
    found = {key.lower(): value for key, value in _PARAMETER.findall(rest)}
    return Challenge(
        scheme=scheme.lower(), realm=found.get("realm", ""), service=found.get("service", ""), scope=found.get("scope", "")
    )


async def find_credentials(host: str, repository: str, *, report: Callable[[str], None]) -> Credentials:
    """Return the node's login for a repository. Raises like `read_credentials`."""
    if not (path := os.environ.get(CREDENTIALS_VARIABLE)):
        return ANONYMOUS

    def warn(text: str) -> None:
        trio.from_thread.run_sync(report, f"warning: {text}")

    return await trio.to_thread.run_sync(partial(read_credentials, Path(path), host, repository, report=warn))
