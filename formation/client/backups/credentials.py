"""Finds the credentials for a backup location where AWS's tools and OpenSSH users have them."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from urllib.parse import quote

from formation.backup.target.location import CREDENTIAL_LENGTH_MAX, SSH_PORT, Access, Location, parse_location
from formation.core.errors import HostError, UnavailableError, UsageError
from formation.core.files.user_file import read_user_text
from formation.core.linux.packages import install_hint

SSH_TIMEOUT_S = 30.0
# In the order of rclone's preference. It negotiates a type without regard to the keys that are known.
_KEY_TYPES = ("ecdsa", "rsa", "ed25519")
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
        return access_with_key(location, text, warn=warn)
    found = [(name.upper(), value) for name, _, value in _ASSIGNMENT.findall(text)]
    if file is not None and not 0 < len(found) == len(dict(found)):
        raise UsageError(f"{file} does not have exactly one set of credentials", hint=_FILE_HINT)
    return access_with(location, {**os.environ, **dict(found)}, ask=ask, warn=warn)


def access_with_key(location: str, key: str, *, warn: Callable[[str], None]) -> Access:
    """Complete an SFTP location with a private SSH key."""
    return Access(location=location, ssh_key=key, known_hosts=_host_keys(parse_location(location), warn, key=key))


def access_with(
    location: str, values: Mapping[str, str], *, ask: Callable[[str], str] = lambda _: "", warn: Callable[[str], None]
) -> Access:
    """Complete an S3 or SFTP location from only these variables. Raises `UsageError` if a credential is missing."""
    parsed = parse_location(location)

    def need(name: str, title: str) -> str:
        if not (value := values.get(name) or ask(title)):
            raise UsageError(f"{location} needs credentials", hint=f"set {name}, or use --credentials FILE")
        return value

    if parsed.kind == "sftp":
        password = need("SFTP_PASSWORD", "Password")
        return Access(location=location, secret=password, known_hosts=_host_keys(parsed, warn, password=password))
    key_id, secret = need("AWS_ACCESS_KEY_ID", "Access key id"), need("AWS_SECRET_ACCESS_KEY", "Secret access key")
    return Access(location=_s3_location(parsed, values), key_id=key_id, secret=secret)


def _s3_location(parsed: Location, values: Mapping[str, str]) -> str:
    """Return a location that works without the environment."""
    endpoint = parsed.host or values.get("AWS_ENDPOINT_URL_S3") or values.get("AWS_ENDPOINT_URL", "")
    region = parsed.region or values.get("AWS_REGION") or values.get("AWS_DEFAULT_REGION", "")
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise UsageError("AWS_ENDPOINT_URL is not a URL", hint="start it with https://")
    return f"s3:{endpoint.rstrip('/') or '/'}/{quote(parsed.path.strip('/'))}" + (region and f"?region={quote(region)}")


def _host_keys(location: Location, warn: Callable[[str], None], *, key: str = "", password: str = "") -> str:
    """Return the server's keys that the user trusts, or else those that it presents now."""
    name = location.host if location.port == SSH_PORT else f"[{location.host}]:{location.port}"
    if known := _run("ssh-keygen", "-q", "-F", name, "-f", os.path.expanduser("~/.ssh/known_hosts")):
        return known if f" {_KEY_TYPES[0]}-" in known else _completed(location, known, key=key, password=password)
    # Each type takes a connection, and a firewall may allow only five.
    scans = (_run("ssh-keyscan", "-t", kind, "-p", str(location.port), location.host) for kind in _KEY_TYPES)
    if not (keys := next((scan for scan in scans if re.search(r"^[^#\s]", scan, re.MULTILINE)), "")):
        raise UnavailableError(f"no SSH server responds at {name}", hint="check the host, the port and the network")
    fingerprints = re.findall(r"SHA256:\S+", _run("ssh-keygen", "-l", "-f", "-", text=keys))
    warn(f"{name} is not in ~/.ssh/known_hosts; trusting only its present key: {', '.join(fingerprints)}")
    return keys


def _completed(location: Location, known: str, *, key: str, password: str) -> str:
    """Log in with OpenSSH, to which a server that has a known key proves its other keys. The user's files are not changed."""
    with tempfile.TemporaryDirectory() as folder:
        files = {"hosts": known, "key": f"{key.strip()}\n", "ask": '#!/bin/sh\nprintf "%s\\n" "$SFTP_PASSWORD"\n'}
        for name, content in files.items():
            Path(folder, name).touch(mode=0o700)
            Path(folder, name).write_text(content, encoding="utf-8")
        options = {
            "UserKnownHostsFile": f'"{folder}/hosts"',
            "GlobalKnownHostsFile": os.devnull,
            "StrictHostKeyChecking": "yes",
            "UpdateHostKeys": "yes",
            "IdentityFile": f'"{folder}/key"',
            "IdentitiesOnly": "yes",
            "PreferredAuthentications": "publickey" if key else "password,keyboard-interactive",
            "NumberOfPasswordPrompts": "1",
            "ConnectTimeout": "10",
        }
        env = {**os.environ, "SFTP_PASSWORD": password, "SSH_ASKPASS": f"{folder}/ask", "SSH_ASKPASS_REQUIRE": "force"}
        flags = (f"-o{name}={value}" for name, value in options.items())
        _run(
            "ssh", "-F", os.devnull, *flags, "-p", str(location.port), "-l", location.user, "-s", location.host, "sftp", env=env
        )
        return Path(folder, "hosts").read_text(encoding="utf-8")


def _run(*command: str, text: str = "", env: Mapping[str, str] | None = None) -> str:
    try:
        return subprocess.run(
            command, input=text, env=env, capture_output=True, text=True, timeout=SSH_TIMEOUT_S, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError(f"cannot run {command[0]}: {exc}", hint=install_hint("ssh")) from exc
