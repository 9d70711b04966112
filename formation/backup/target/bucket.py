"""The requests to S3 for which rclone has no command: object locks, and single unfinished uploads.

Each method blocks for one request, and raises `DeniedError`, `NotFoundError` or `UnavailableError`. A server rejects a
signature that is 15 minutes off, so a wrong clock cannot lock a file for years.
Source: Amazon S3 API Reference.
"""

from __future__ import annotations

import hashlib
import re
from base64 import b64encode
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPException
from typing import NamedTuple
from urllib.parse import quote, urlencode, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request
from xml.etree.ElementTree import Element, ParseError, fromstring

from formation.backup.target.location import Access, parse_location
from formation.core.crypto.trust_store import default_context
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.units import MIB

SILENCE_S_MAX = 30.0
# A page has 1,000 keys of at most 1 KiB.
RESPONSE_SIZE_MAX_BYTES = 4 * MIB
# S3's own limit.
LOCK_DAYS_MAX = 36_500
_DEFAULT_REGION = "us-east-1"
_REGION = re.compile(r"[a-z0-9-]{1,32}")
_CODE = re.compile(rb"<Code>(\w{1,64})</Code>")
_MODES = ("GOVERNANCE", "COMPLIANCE")
# Servers without a feature answer in any of these ways.
_ABSENT = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)


class Lock(NamedTuple):
    """The lock that a bucket gives each new file."""

    mode: str
    days: int


class Bucket:
    """A target's part of a bucket. Paths are relative to the target. Threads may share it."""

    def __init__(self, access: Access) -> None:
        location = parse_location(access.location)
        self._access, self._endpoint, self._region = access, location.host, location.region or _DEFAULT_REGION
        self._name, _, prefix = location.path.strip("/").partition("/")
        self._prefix = prefix and f"{prefix}/"
        # Unlike the default opener, this one follows no redirect.
        self._opener = OpenerDirector()
        for handler in (ProxyHandler(), HTTPHandler(), HTTPSHandler(context=default_context())):
            self._opener.add_handler(handler)

    def lock(self) -> Lock | None:
        """Return the bucket's default lock, if it has one."""
        try:
            found = self._request("GET", None, {"object-lock": ""})
        except NotFoundError:
            return None
        mode, days, years = (found.findtext(f".//{{*}}{name}") for name in ("Mode", "Days", "Years"))
        if not mode:
            return None
        period = re.fullmatch(r"([0-9]{1,5}) ([0-9]{1,3})", f"{days or 0} {years or 0}")
        if mode not in _MODES or period is None or not 0 < (count := int(period[1]) + 365 * int(period[2])) <= LOCK_DAYS_MAX:
            raise self._failure("its object lock settings are invalid")
        return Lock(mode, count)

    def paths(self, start: str, token: str) -> tuple[list[str], str]:
        """Return a page of the paths that begin with `start`, and the token of the next page; empty for the first and last."""
        query = {"list-type": "2", "prefix": self._prefix + start} | ({"continuation-token": token} if token else {})
        found = self._request("GET", None, query)
        keys = (each.text or "" for each in found.iterfind("{*}Contents/{*}Key"))
        paths = [key.removeprefix(self._prefix) for key in keys if key.startswith(self._prefix + start)]
        return paths, found.findtext("{*}NextContinuationToken") or ""

    def extend_lock(self, path: str, lock: Lock) -> None:
        """Lock a file as if it were new. One with a longer or stricter lock stays as it is."""
        until = f"{datetime.now(UTC) + timedelta(days=lock.days):%Y-%m-%dT%H:%M:%SZ}"
        fields = f"<Mode>{lock.mode}</Mode><RetainUntilDate>{until}</RetainUntilDate>"
        body = f'<Retention xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{fields}</Retention>'
        try:
            self._request("PUT", path, {"retention": ""}, body.encode())
        except FormationError as exc:
            try:
                found = self._request("GET", path, {"retention": ""})
            except FormationError:
                raise exc from None
            is_stricter = (found.findtext("{*}Mode"), lock.mode) == ("COMPLIANCE", "GOVERNANCE")
            if not is_stricter and (found.findtext("{*}RetainUntilDate") or "") < until:
                raise

    def uploads(self, start: str) -> list[tuple[str, str]]:
        """Return the path and id of up to 1,000 unfinished uploads whose paths begin with `start`."""
        found = self._request("GET", None, {"uploads": "", "prefix": self._prefix + start})
        uploads = ((each.findtext("{*}Key") or "", each.findtext("{*}UploadId")) for each in found.iterfind("{*}Upload"))
        return [
            (key.removeprefix(self._prefix), each) for key, each in uploads if each and key.startswith(self._prefix + start)
        ]

    def abort(self, path: str, upload_id: str) -> None:
        """Delete the parts of an unfinished upload."""
        self._request("DELETE", path, {"uploadId": upload_id})

    def _request(self, method: str, path: str | None, query: Mapping[str, str], body: bytes = b"") -> Element:
        region = self._region
        status, data, its_region = self._send(method, path, query, body)
        if status >= HTTPStatus.MULTIPLE_CHOICES and its_region != region and _REGION.fullmatch(its_region):
            self._region = its_region
            status, data, _ = self._send(method, path, query, body)
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            cause = code[1].decode() if (code := _CODE.search(data)) else f"status {status}"
            is_denied = status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
            raise self._failure(cause, DeniedError if is_denied else NotFoundError if status in _ABSENT else UnavailableError)
        try:
            # Without a DTD, no entity can expand.
            if b"<!" in data or b"\0" in data:
                raise ValueError("it has a declaration")
            return fromstring(data or b"<Empty/>")  # noqa: S314
        except (ParseError, ValueError, LookupError) as exc:
            raise self._failure("its response is invalid or too long") from exc

    def _send(self, method: str, path: str | None, query: Mapping[str, str], body: bytes) -> tuple[int, bytes, str]:
        """Return the response's status and content, and the region that it names."""
        endpoint = self._endpoint or f"https://s3.{self._region}.amazonaws.com"
        resource = quote(f"/{self._name}" if path is None else f"/{self._name}/{self._prefix}{path}")
        url = f"{endpoint}{resource}?{urlencode(query, quote_via=quote)}"
        headers = {"host": urlsplit(endpoint).netloc}
        if body:
            headers["content-md5"] = b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
            headers["content-type"] = "application/xml"
        try:
            request = Request(url, body or None, self._signed(method, url, headers, body), method=method)  # noqa: S310
            with self._opener.open(request, timeout=SILENCE_S_MAX) as response:
                return response.status, response.read(RESPONSE_SIZE_MAX_BYTES), response.headers.get("x-amz-bucket-region", "")
        except (OSError, HTTPException) as exc:
            raise self._failure(str(exc)) from exc
        except ValueError:
            # Its message would quote a header.
            raise self._failure("its name, region or key is invalid") from None

    def _signed(self, method: str, url: str, headers: Mapping[str, str], body: bytes) -> dict[str, str]:
        """Return the headers with the request's signature. The library gets its credentials only here, and sends nothing."""
        # Only a node with a bucket loads them.
        from requests import PreparedRequest
        from requests_aws4auth import AWS4Auth

        request = PreparedRequest()
        request.method, request.url, request.body = method, url, body
        request.prepare_headers(headers)
        AWS4Auth(self._access.key_id, self._access.secret, self._region, "s3")(request)
        return dict(request.headers)

    def _failure(self, cause: str, kind: type[FormationError] = UnavailableError) -> FormationError:
        return kind(f"cannot use {self._access.location}: {cause}", hint="check the network, the location and the credentials")
