"""Where a target is, and the credentials that reach it. Pure."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from formation.core.errors import UsageError

FORMS = "give a directory, s3://BUCKET/PREFIX, s3:https://HOST/BUCKET/PREFIX, sftp://USER@HOST/PATH or sftp://USER@HOST/~/PATH"
LOCK_PERMISSIONS = "s3:GetBucketObjectLockConfiguration, s3:GetObjectRetention and s3:PutObjectRetention"
SSH_PORT = 22
# An RSA key of 8,192 bits takes 6 KiB.
CREDENTIAL_LENGTH_MAX = 16 * 1024

_Text = Annotated[str, msgspec.Meta(max_length=CREDENTIAL_LENGTH_MAX, pattern=r"\A[^\x00]*\Z")]


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """A location with its credentials."""

    location: _Text
    key_id: _Text = ""
    secret: _Text = ""
    """S3's secret key, or an SFTP password."""
    ssh_key: _Text = ""
    known_hosts: _Text = ""

    def __repr__(self) -> str:
        return f"Access({self.location!r})"


class Location(NamedTuple):
    """A parsed location."""

    kind: Literal["directory", "s3", "sftp"]
    path: str
    host: str = ""
    """For S3, the endpoint's URL; empty for AWS."""
    port: int = 0
    user: str = ""
    region: str = ""


def parse_location(text: str) -> Location:
    """Parse a location. Raises `UsageError`, which does not repeat the text because that may contain a password."""
    try:
        if not unquote(text).isprintable():
            raise ValueError("it has control characters")
        return Location("directory", text) if text.startswith("/") else _parse_url(text)
    except ValueError as exc:
        raise UsageError(f"invalid backup location: {exc}", hint=FORMS) from None


def _parse_url(text: str) -> Location:
    has_endpoint = text.startswith(("s3:http://", "s3:https://"))
    try:
        url = urlsplit(text.removeprefix("s3:") if has_endpoint else text)
        port = url.port
    except ValueError:
        raise ValueError("its host or port is invalid") from None
    if not (has_endpoint or url.scheme in ("s3", "sftp")) or not url.hostname or url.hostname.startswith("-"):
        raise ValueError("it has none of the known forms")
    if url.password is not None or (url.username is not None and url.scheme != "sftp"):
        raise UsageError("a backup location must not contain credentials", hint="give them with --credentials FILE")
    path, options = unquote(url.path), dict(parse_qsl(url.query, keep_blank_values=True))
    region = "" if url.scheme == "sftp" else options.pop("region", "")
    if options or url.fragment:
        raise ValueError("its only option is ?region=NAME, for S3")
    if url.scheme == "sftp":
        if not url.username or not path:
            raise ValueError("it needs a user and a path")
        return Location("sftp", path.removeprefix("/~/"), url.hostname, port or SSH_PORT, unquote(url.username))
    if not has_endpoint and port is None:
        return Location("s3", url.netloc + path, region=region)
    if not has_endpoint or not path.strip("/"):
        raise ValueError("it names no bucket")
    return Location("s3", path.strip("/"), f"{url.scheme}://{url.netloc}", region=region)
