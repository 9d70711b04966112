"""Registry logins, from the files that `docker login`, `podman login` and `skopeo login` write, and from their helpers.

A client reads its user's files, and sends one login with the request that needs it. A node reads the file in its own
`REGISTRY_AUTH_FILE`. No message quotes a file or a helper's output. Everything here blocks.
Source: containers-auth.json(5); docker-login(1).
"""

from __future__ import annotations

import base64
import re
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgspec

from formation.core.crypto.keys import read_secret_file
from formation.core.errors import HostError, UsageError
from formation.core.files.text_file import decode_text
from formation.core.units import KIB

CREDENTIALS_VARIABLE = "REGISTRY_AUTH_FILE"
# Enough for several hundred registries.
_FILE_SIZE_MAX_BYTES = 256 * KIB
# The passwords of cloud registries are tokens of a few KiB.
LOGIN_SIZE_MAX_BYTES = 64 * KIB
# A cloud provider's helper makes a request of its own. One that waits for a passphrase never finishes.
HELPER_TIMEOUT_S = 60.0
_HELPER_NAME = re.compile(r"[A-Za-z0-9_.-]*")
_HELPER_HAS_NONE = b"credentials not found"
# The username with which a helper marks its secret as an identity token.
_TOKEN_USER = "<token>"  # noqa: S105
_HUB, _HUB_ALIASES, _HUB_URL = "docker.io", ("index.docker.io", "registry-1.docker.io"), "https://index.docker.io/v1/"


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """The login for one repository. Both fields are empty for anonymous access."""

    basic: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9+/=]*\Z")] = field(default="", repr=False)
    """The base64 of NAME:PASSWORD."""
    identity_token: str = field(default="", repr=False)
    """An OAuth 2 refresh token, which takes precedence at a token server."""


ANONYMOUS = Credentials()


class RegistryLogin(msgspec.Struct, frozen=True):
    """A client's login, as the body of a request that may pull an image."""

    host: str
    """The only registry that may get it."""
    credentials: Credentials

    def credentials_for(self, host: str) -> Credentials:
        """Return the credentials if they are this registry's, and otherwise none."""
        return self.credentials if _scope_of(host) == _scope_of(self.host) else ANONYMOUS


class AppLogins(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The logins with which an owner's nodes pull an app's updates."""

    app: str
    logins: dict[str, Credentials]
    """By HOST/REPOSITORY. An anonymous one keeps what is stored, and the logins of other repositories are removed."""


class _Entry(msgspec.Struct):
    auth: str = ""
    username: str = ""
    password: str = ""
    identitytoken: str = ""


class _AuthFile(msgspec.Struct, rename="camel"):
    auths: dict[str, _Entry] | None = None
    cred_helpers: dict[str, str] | None = None
    creds_store: str = ""


class _HelperResponse(msgspec.Struct, rename="pascal"):
    username: str
    secret: str


def parse_login(data: bytes) -> RegistryLogin:
    """Decode a request's body, or raise UsageError."""
    try:
        return msgspec.json.decode(data[:LOGIN_SIZE_MAX_BYTES], type=RegistryLogin)
    except (ValueError, RecursionError):
        raise UsageError(
            "the request's body is not a registry login", hint='send none, or {"host": …, "credentials": {"basic": …}}'
        ) from None


def read_credentials(path: Path, host: str, repository: str, *, report: Callable[[str], None]) -> Credentials:
    """Return the login for a repository: from the host's helper, else from the default helper, else from the file itself.

    A helper that fails is only reported, because a public image needs no login.

    Raises:
      UsageError: the file is unreadable or invalid. The message never includes its content.
    """
    file = _read_file(path)
    host = _scope_of(host)
    repository = f"library/{repository}" if host == _HUB and "/" not in repository else repository
    helpers, entries = file.cred_helpers or {}, file.auths or {}
    own = _keys_for(helpers, host, repository)
    if helper := helpers[own[0]] if own else file.creds_store:
        try:
            for server in dict.fromkeys((*own, *_keys_for(entries, host, repository), _HUB_URL if host == _HUB else host)):
                if (found := _run_helper(f"docker-credential-{helper}", server)) != ANONYMOUS:
                    return found
        except HostError as exc:
            report(f"cannot get the login for {host}: {exc.message}")
    for entry in (entries[key] for key in _keys_for(entries, host, repository)):
        found = Credentials(basic=entry.auth or _basic(entry.username, entry.password), identity_token=entry.identitytoken)
        if found != ANONYMOUS:
            return found
    return ANONYMOUS


def _read_file(path: Path) -> _AuthFile:
    hint = f"skopeo login --authfile {path} HOST writes one"
    try:
        data, _ = read_secret_file(path, size_max_bytes=_FILE_SIZE_MAX_BYTES)
        file = msgspec.json.decode(decode_text(data), type=_AuthFile)
        for entry in (file.auths or {}).values():
            base64.b64decode(entry.auth, validate=True)
        if not all(_HELPER_NAME.fullmatch(name) for name in (file.creds_store, *(file.cred_helpers or {}).values())):
            raise ValueError("invalid helper name")
    except OSError as exc:
        raise UsageError(f"cannot read {path}: {exc.strerror}", hint=hint) from exc
    except (ValueError, RecursionError):
        raise UsageError(f"{path} is not a valid registry credentials file", hint=hint) from None
    return file


def _keys_for(table: Mapping[str, object], host: str, repository: str) -> list[str]:
    """Return the keys that cover a repository: the longest namespace first, and a plain name before a URL.

    Last come URLs of the same host with another path, because Docker reduces a URL to its host.
    """
    keys = [key for key in table if f"{host}/{repository}/".startswith(f"{_scope_of(key)}/")]
    urls = [key for key in table if "://" in key and key not in keys and _scope_of(key).partition("/")[0] == host != _HUB]
    return sorted(keys, key=lambda key: (-len(_scope_of(key)), "://" in key)) + urls


def _scope_of(key: str) -> str:
    """Return the HOST or HOST/NAMESPACE of a key. `https://index.docker.io/v1/` is Docker Hub; `…/v1/access-token` is not."""
    host, _, path = key.rpartition("://")[2].rstrip("/").partition("/")
    host = _HUB if host.lower() in _HUB_ALIASES else host.lower()
    return host if path in ("", "v1", "v2") else f"{host}/{path}"


def _run_helper(program: str, server: str) -> Credentials:
    """Request a server's login from a credential helper. Raises HostError if the helper fails."""
    try:
        done = subprocess.run(
            [program, "get"], input=server.encode(), capture_output=True, timeout=HELPER_TIMEOUT_S, check=False
        )
    except OSError as exc:
        raise HostError(f"{program} could not run: {exc.strerror}", hint="put it in PATH") from exc
    except subprocess.TimeoutExpired:
        raise HostError(f"{program} did not finish in {HELPER_TIMEOUT_S:g} s", hint="unlock its store") from None
    # The output is never quoted, because it may be a secret.
    hint = f"run echo {server} | {program} get"
    if done.returncode:
        if _HELPER_HAS_NONE in done.stdout:
            return ANONYMOUS
        raise HostError(f"{program} failed with status {done.returncode}; to see why, {hint}", hint=hint)
    try:
        login = msgspec.json.decode(done.stdout[:_FILE_SIZE_MAX_BYTES], type=_HelperResponse)
    except (ValueError, RecursionError):
        raise HostError(f"{program} returned an invalid response", hint=hint) from None
    if login.username == _TOKEN_USER:
        return Credentials(identity_token=login.secret)
    return Credentials(basic=_basic(login.username, login.secret))


def _basic(username: str, password: str) -> str:
    return base64.b64encode(f"{username}:{password}".encode()).decode() if password else ""
