"""Where Debian's packages come from: the mirror, the keyring, and the host's settings for reaching a mirror.

Nothing else of the host's apt is used. Its pins, hooks and other sources would make an image depend on the host.

When Debian retires a release, each of its three suites first expires, then leaves the mirrors, and appears on
archive.debian.org before or after that. An expired Release file may be a replay that hides security updates, so it is accepted
only from that archive, and only over HTTPS.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

from formation.core.errors import HostError, UsageError
from formation.core.linux.packages import install_hint
from formation.pack.host_tools import run_tool

# Debian 13 renamed the keyring, and keeps the old name as a link for now.
KEYRINGS = ("/usr/share/keyrings/debian-archive-keyring.gpg", "/usr/share/keyrings/debian-archive-keyring.pgp")
# Both queries only read local files.
_QUERY_TIMEOUT_S = 60
# Proxies, certificates, timeouts, and the date checks that a snapshot mirror needs switched off (apt.conf(5)).
_NETWORK_SETTING = re.compile(r"Acquire::(https?::\S+|ForceIPv[46]|Retries|Check-Valid-Until|Check-Date) ", re.IGNORECASE)
# A URL with a password is not copied, because other users can read the cache directory.
_HOST_SOURCE = re.compile(r"^Debian (\S+) main ((?:https?://|mirror\+)[^\s@]+?)/?$", re.MULTILINE)
_MIRROR_URL = re.compile(r"(https?://|file:/)[^\s@#]+")
# apt's errors for a suite that the mirror lacks, and for one that has expired. A network failure has other words.
_RETIRED = re.compile(r" ([a-z-]+) Release' (?:does not have|no longer has) a Release|/dists/([a-z-]+)/\w*Release is expired")
# The end of long-term support, from Debian's distro-info-data.
SUPPORT_ENDS = {"bookworm": date(2028, 6, 30), "trixie": date(2030, 6, 30)}
ARCHIVE_URL = "https://archive.debian.org"


@dataclass(frozen=True, slots=True, kw_only=True)
class Mirror:
    """The URLs of Debian's archive and of its security archive."""

    archive: str
    security: str
    archived: frozenset[str] = frozenset()
    """The suites that come from `ARCHIVE_URL` instead."""
    omitted: frozenset[str] = frozenset()

    def sources(self, suite: str, *, keyring: str) -> str:
        """Return the sources.list of a suite."""
        urls = {suite: self.archive, f"{suite}-updates": self.archive, f"{suite}-security": self.security}
        for name in self.archived:
            repository = "debian-security" if name.endswith("-security") else "debian"
            urls[name] = f"{ARCHIVE_URL}/{repository}"
        lines = []
        for name, url in urls.items():
            if name in self.omitted:
                continue
            options = f"signed-by={keyring}"
            if url.startswith(f"{ARCHIVE_URL}/"):
                options += " check-valid-until=no"
            lines.append(f"deb [{options}] {url} {name} main\n")
        return "".join(lines)

    def after_failure(self, suite: str, error: str, *, may_use_archive: bool, today: date) -> Mirror | None:
        """Return what to try if apt's error says that a suite is retired; None if there is nothing."""
        retired = {gone or expired for gone, expired in _RETIRED.findall(error)}
        retired &= {suite, f"{suite}-updates", f"{suite}-security"} - self.omitted
        if may_use_archive and retired - self.archived:
            return replace(self, archived=self.archived | retired)
        # Each point release includes the updates. Security updates are never skipped while Debian publishes them.
        optional = {f"{suite}-updates", *([f"{suite}-security"] if today > SUPPORT_ENDS[suite] else [])}
        return replace(self, omitted=self.omitted | retired) if retired and retired <= optional else None


DEBIAN = Mirror(archive="http://deb.debian.org/debian", security="http://deb.debian.org/debian-security")


def check_mirror(value: object) -> tuple[str, ...]:
    """Return the URLs of `node.debian_mirror`. Raises UsageError if they are invalid."""
    assert isinstance(value, list)
    if len(value) > 2 or not all(_MIRROR_URL.fullmatch(url) for url in value):
        raise UsageError(
            "node.debian_mirror must have one or two http, https or file URLs without a password",
            hint='for example ["http://ftp.de.debian.org/debian"]; a password goes in /etc/apt/auth.conf.d',
        )
    return tuple(value)


def mirrors_for(suite: str, configured: Sequence[str]) -> tuple[Mirror, ...]:
    """Return the mirrors to try in order: `node.debian_mirror` alone, or the host's mirror of this suite and then Debian's."""
    if configured:
        archive, *rest = (url.rstrip("/") for url in configured)
        return (Mirror(archive=archive, security=rest[0] if rest else f"{archive}-security"),)
    shown = _query("apt-get", "indextargets", "--format", "$(ORIGIN) $(CODENAME) $(COMPONENT) $(REPO_URI)")
    url_of = dict(reversed(_HOST_SOURCE.findall(shown)))
    own = Mirror(archive=url_of.get(suite, DEBIAN.archive), security=url_of.get(f"{suite}-security", DEBIAN.security))
    return (DEBIAN,) if own == DEBIAN else (own, DEBIAN)


def find_keyring() -> str:
    """Return the path of Debian's keyring. Raises HostError if it is not installed."""
    for path in KEYRINGS:
        if Path(path).exists():
            return path
    raise HostError(
        f"{KEYRINGS[0]} is missing; apt needs it to verify Debian's packages", hint=install_hint("debian-archive-keyring")
    )


def host_network_settings() -> str:
    """Return the host's apt settings for reaching a mirror, as apt.conf lines. They can contain a proxy's password."""
    return "".join(f"{line}\n" for line in _query("apt-config", "dump").splitlines() if _NETWORK_SETTING.match(line))


def _query(*command: str) -> str:
    try:
        return run_tool(list(command), timeout_s=_QUERY_TIMEOUT_S, hint="")
    except HostError:
        return ""  # A host whose own apt is misconfigured has nothing to inherit.
