"""Finds the credentials for a backup location where AWS's tools and OpenSSH users have them."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from urllib.parse import quote

from formation.backup.target.location import CREDENTIAL_LENGTH_MAX, SSH_PORT, Access, Location, parse_location
from formation.core.errors import HostError, UnavailableError, UsageError
from formation.core.files.user_file import read_user_text
from formation.core.linux.packages import install_hint

SSH_TIMEOUT_S = 30.0
_ASSIGNMENT = re.compile(r"""^[ \t]*(?:export +)?(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", re.MULTILINE)
_FILE_HINT = "give a private SSH key, or lines that set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or SFTP_PASSWORD"


def find_access(
    location: str,
    file: Path | None = None,
    *,
    ask: Callable[[str], str] = lambda _: "",
    warn: Callable[[str], None] = lambda _: None,
) -> Access:
    """Complete a location from a file, the environment or the user. Raises `UsageError` if a credential is missing."""
    if location and ":" not in location.partition("/")[0]:
        location = os.path.abspath(os.path.expanduser(location))
    if (parsed := parse_location(location)).kind == "directory":
        return Access(location=location)
    text = "" if file is None else read_user_text(file, size_max_bytes=CREDENTIAL_LENGTH_MAX, hint=_FILE_HINT)
    if parsed.kind == "sftp" and "PRIVATE KEY-----" in text:
        return Access(location=location, ssh_key=text, known_hosts=_host_keys(parsed, warn))
    found = [(name.upper(), value) for name, _, value in _ASSIGNMENT.findall(text)]
    if file is not None and not 0 < len(found) == len(dict(found)):
        raise UsageError(f"{file} does not have exactly one set of credentials", hint=_FILE_HINT)
    values = {**os.environ, **dict(found)}

    def need(name: str, title: str) -> str:
        if not (value := values.get(name) or ask(title)):
            raise UsageError(f"{location} needs credentials", hint=f"set {name}, or use --credentials FILE")
        return value

    if parsed.kind == "sftp":
        return Access(location=location, secret=need("SFTP_PASSWORD", "Password"), known_hosts=_host_keys(parsed, warn))
    key_id, secret = need("AWS_ACCESS_KEY_ID", "Access key id"), need("AWS_SECRET_ACCESS_KEY", "Secret access key")
    return Access(location=_s3_location(parsed, values), key_id=key_id, secret=secret)


def _s3_location(parsed: Location, values: Mapping[str, str]) -> str:
    """Return a location that works without the environment."""
    endpoint = parsed.host or values.get("AWS_ENDPOINT_URL_S3") or values.get("AWS_ENDPOINT_URL", "")
    region = parsed.region or values.get("AWS_REGION") or values.get("AWS_DEFAULT_REGION", "")
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise UsageError("AWS_ENDPOINT_URL is not a URL", hint="start it with https://")
    return f"s3:{endpoint.rstrip('/') or '/'}/{quote(parsed.path.strip('/'))}" + (region and f"?region={quote(region)}")


def _host_keys(location: Location, warn: Callable[[str], None]) -> str:
    """Return the server's keys that the user trusts, or else those that it presents now."""
    name = location.host if location.port == SSH_PORT else f"[{location.host}]:{location.port}"
    if known := _run("ssh-keygen", "-q", "-F", name, "-f", os.path.expanduser("~/.ssh/known_hosts")):
        return known
    if not (keys := _run("ssh-keyscan", "-p", str(location.port), location.host)):
        raise UnavailableError(f"no SSH server responds at {name}", hint="check the host, the port and the network")
    fingerprints = re.findall(r"SHA256:\S+", _run("ssh-keygen", "-l", "-f", "-", text=keys))
    warn(f"{name} is not in ~/.ssh/known_hosts; trusting only its present keys: {', '.join(fingerprints)}")
    return keys


def _run(*command: str, text: str = "") -> str:
    try:
        return subprocess.run(command, input=text, capture_output=True, text=True, timeout=SSH_TIMEOUT_S, check=False).stdout
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError(f"cannot run {command[0]}: {exc}", hint=install_hint("ssh")) from exc
