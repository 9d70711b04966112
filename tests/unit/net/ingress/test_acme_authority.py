"""Retry-After, renewal information and external account binding, against a scripted authority and against pebble."""

from __future__ import annotations

import base64
import io
import json
import os
import shutil
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import requests
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import capture_logs
from trio.testing import MockClock

from formation.net.ingress.acme_authority import RETRY_AFTER_S_MAX, AccountBinding, Authority, parse_retry_after
from formation.net.ingress.acme_client import LOOK_S, PROBE_S, RETRY_S_MIN, Acme
from tests.private_authority import authoritys_certificate, respond, serve_tls
from tests.unit.net.ingress.world import HOST, asked, free_port, write_certificate

URL = "https://authority.example/"
OTHER = "other.example.net"
HOUR_S = 3600
Response = tuple[int, dict[str, str], Any]
# The issuer's key id, the serial number and their identifier, from RFC 9773 appendix A.
ISSUER_ID, SERIAL = bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4"), 0x87654321
CERTIFICATE_ID = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"


def problem(status: int, code: str, retry_after: str = "") -> Response:
    return status, {"Retry-After": retry_after}, {"type": f"urn:ietf:params:acme:error:{code}", "detail": code}


def window(days: float, retry_after: str = "") -> Response:
    """Renewal information with a short window that starts this many days from now."""
    start, end = (f"{datetime.now(UTC) + timedelta(days=days, hours=hours):%Y-%m-%dT%H:%M:%SZ}" for hours in (0, 1))
    return 200, {"Retry-After": retry_after}, {"suggestedWindow": {"start": start, "end": end}}


class FakeAuthority:
    """Responds in place of the network. `script` holds the responses that come before the usual one, by path."""

    def __init__(self) -> None:
        self.script: dict[str, list[Response]] = {}
        self.requests: list[tuple[str, Any]] = []
        self.pauses: list[float] = []
        self.age_days = 0
        """The age of the next certificate, which is valid for 90 days."""
        self._chain = ""

    def sent(self, path: str) -> list[Any]:
        return [payload for each, payload in self.requests if each == path]

    def respond(self, _: str, url: str, data: str = "", **__: object) -> requests.Response:
        path, text = url.removeprefix(URL), json.loads(data)["payload"] if data else ""
        payload = json.loads(base64.urlsafe_b64decode(text + "==")) if text else None
        self.requests.append((path, payload))
        status, headers, body = self.script[path].pop(0) if self.script.get(path) else (200, {}, self._usual(path, payload))
        response = requests.Response()
        response.status_code, response.raw = status, io.BytesIO((body if isinstance(body, str) else json.dumps(body)).encode())
        response.headers.update({"Replay-Nonce": "AAAA", "Link": f'<{URL}authz>;rel="up"', **headers})
        if path in ("account", "new-order"):
            response.headers["Location"] = f"{URL}{path.removeprefix('new-')}"
        return response

    def _usual(self, path: str, payload: Any) -> Any:
        challenge = {"type": "http-01", "url": f"{URL}challenge", "token": "A" * 22}
        order = {
            "status": "valid",
            "authorizations": [f"{URL}authz"],
            "finalize": f"{URL}finalize",
            "certificate": f"{URL}chain",
        }
        if path == "finalize":
            self._issue(x509.load_der_x509_csr(base64.urlsafe_b64decode(payload["csr"] + "==")))
        is_validated = self.requests[-2:-1] != [] and self.requests[-2][0] != "new-order"
        paths = {"newNonce": "nonce", "newAccount": "account", "newOrder": "new-order", "renewalInfo": "ari"}
        return {
            "dir": {name: URL + each for name, each in paths.items()},
            "authz": {"status": "valid" if is_validated else "pending", "challenges": [challenge]},
            "challenge": challenge,
            "chain": self._chain,
            **dict.fromkeys(("new-order", "order", "finalize"), order),
        }.get(path, {})

    def _issue(self, request: x509.CertificateSigningRequest) -> None:
        name, begin = x509.Name([]), datetime.now(UTC) - timedelta(days=self.age_days)
        builder = x509.CertificateBuilder(name, name, request.public_key(), SERIAL, begin, begin + timedelta(days=90))
        for extension in (request.extensions[0].value, x509.AuthorityKeyIdentifier(ISSUER_ID, None, None)):
            builder = builder.add_extension(extension, critical=False)
        self._chain = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(Encoding.PEM).decode()


@pytest.fixture
def authority(monkeypatch: pytest.MonkeyPatch) -> FakeAuthority:
    fake = FakeAuthority()
    monkeypatch.setattr(requests.Session, "request", staticmethod(fake.respond))
    monkeypatch.setattr("formation.net.ingress.acme_authority.time", SimpleNamespace(time=time.time, sleep=fake.pauses.append))
    return fake


async def show(_: dict[str, str]) -> None:
    await trio.lowlevel.checkpoint()


def acme_at(folder: Path, url: str = f"{URL}dir", binding: AccountBinding | None = None) -> Acme:
    return Acme(url, folder=folder, key_path=folder / "key", show=show, binding=binding)


async def reconcile(acme: Acme, *hostnames: str) -> None:
    await acme.reconcile(dict.fromkeys(hostnames or (HOST,), "owner"), covered=())


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [
        ("120", 120),
        ("Thu, 01 Jan 1970 01:00:00 GMT", HOUR_S),
        ("Thu Jan  1 01:00:00 1970", HOUR_S),
        ("9" * 5000, RETRY_AFTER_S_MAX),
        *((text, 0) for text in ("", "-5", "nan", "soon", "²")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date(header: str, delay_s: float) -> None:
    assert parse_retry_after(header, now_s=0) == delay_s


@pytest.mark.parametrize(
    ("path", "response", "delays_others"),
    [
        ("new-order", problem(429, "rateLimited", "7200"), False),
        ("new-order", (503, {"Retry-After": "7200"}, "maintenance"), True),
        ("account", problem(429, "rateLimited", "7200"), True),
    ],
)
async def test_nothing_is_retried_before_the_authority_allows_it(
    tmp_path: Path, mock_clock: MockClock, authority: FakeAuthority, path: str, response: Response, delays_others: bool
) -> None:
    """A rate limit on one domain does not delay other domains."""
    acme, authority.script[path] = acme_at(tmp_path), [response]
    await reconcile(acme, HOST, OTHER)
    assert len(acme.errors()) == 1 + delays_others
    assert all("asked for a pause" in text for text in acme.errors().values())
    authority.requests.clear()
    mock_clock.jump(2 * RETRY_S_MIN)
    await reconcile(acme, HOST, OTHER)
    assert authority.requests == []
    mock_clock.jump(7200)
    await reconcile(acme, HOST, OTHER)
    assert (acme.errors(), len(list(tmp_path.glob("*.pem")))) == ({}, 2)


async def test_new_certificates_are_limited_per_account(
    tmp_path: Path, authority: FakeAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Withdrawing a name does not reset the limit, and a failed order does not count."""
    monkeypatch.setattr("formation.net.ingress.acme_client.NEW_PER_WEEK_MAX", 2)
    acme, authority.script["new-order"] = acme_at(tmp_path), [problem(400, "rejectedIdentifier")]
    for number in range(3):
        await reconcile(acme, f"a{number}.example.org")
    assert acme.errors() == {}
    await acme.reconcile({"b.example.org": "owner", HOST: "other"}, covered=())
    assert ["new hostnames per week" in lack for lack in acme.errors().values()] == [True]


async def test_a_failed_challenge_is_repeated_when_a_visitor_arrives_but_restarts_do_not_reset_the_limit(
    tmp_path: Path, mock_clock: MockClock, authority: FakeAuthority
) -> None:
    challenges = [{"type": "http-01", "url": f"{URL}challenge", "token": "A" * 22}]
    authority.script["authz"] = [(200, {}, {"status": each, "challenges": challenges}) for each in ("pending", "invalid") * 9]
    visited_s = 0

    async def last_visit_s() -> int:
        return visited_s

    acme = Acme(f"{URL}dir", folder=tmp_path, key_path=tmp_path / "key", show=show, last_visit_s=last_visit_s)
    for offset_s, count in ((-HOUR_S * 9, 1), (-HOUR_S * 9, 1), (PROBE_S, 2), (3 * PROBE_S, 2)):
        visited_s = round(time.time() + offset_s + trio.current_time())
        await reconcile(acme)
        assert len(authority.sent("new-order")) == count
        mock_clock.jump(PROBE_S)
    for _ in range(5):
        await reconcile(acme := acme_at(tmp_path))
    assert (len(authority.sent("new-order")), len(acme.errors())) == (5, 1)


async def test_an_order_is_polled_at_the_pace_that_the_authority_sets(tmp_path: Path, authority: FakeAuthority) -> None:
    pending = {"status": "pending", "challenges": [{"type": "http-01", "url": f"{URL}challenge", "token": "A" * 22}]}
    authority.script["authz"] = [(200, {}, pending), (200, {"Retry-After": "17"}, pending)]
    acme = acme_at(tmp_path)
    await reconcile(acme)
    assert (acme.errors(), 17 in authority.pauses) == ({}, True)


@pytest.mark.parametrize(
    ("age_days", "info", "replaces"),
    [
        (1, partial(window, -1), [CERTIFICATE_ID]),
        (70, partial(window, 5), []),
        (85, partial(window, 50), [CERTIFICATE_ID]),
        (1, partial(problem, 500, "serverInternal"), []),
        (70, partial(problem, 500, "serverInternal"), [None]),
        (70, lambda: (200, {}, {"suggestedWindow": 7}), [None]),
    ],
)
async def test_renewal_follows_the_authoritys_suggestion_or_else_the_lifetime(
    tmp_path: Path, authority: FakeAuthority, age_days: int, info: Callable[[], Response], replaces: list[str | None]
) -> None:
    authority.age_days, authority.script[f"ari/{CERTIFICATE_ID}"] = age_days, [info()]
    for acme in (acme_at(tmp_path), acme_at(tmp_path)):
        await reconcile(acme)
        assert acme.errors() == {}
    assert [order.get("replaces") for order in authority.sent("new-order")[1:]] == replaces


async def test_renewal_information_is_refreshed_when_the_authority_says(
    tmp_path: Path, mock_clock: MockClock, authority: FakeAuthority
) -> None:
    """An order that may not replace the certificate is repeated as a plain order."""
    acme, path = acme_at(tmp_path), f"ari/{CERTIFICATE_ID}"
    await reconcile(acme)
    authority.script = {path: [window(50, str(int(1.5 * LOOK_S))), window(-1)], "new-order": [problem(409, "alreadyReplaced")]}
    for request_count in (1, 1, 2):
        mock_clock.jump(LOOK_S)
        await reconcile(acme)
        assert len(authority.sent(path)) == request_count
    assert [order.get("replaces") for order in authority.sent("new-order")] == [None, CERTIFICATE_ID, None]
    assert acme.errors() == {}


@pytest.mark.parametrize("where", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "the host's store"])
async def test_a_private_authority_is_trusted_once_the_host_trusts_it(nursery, tmp_path, monkeypatch, where):
    """`SSL_CERT_FILE` adds to the host's store: it may be there for a registry."""
    certificate = authoritys_certificate(tmp_path / "own.pem")
    port = await serve_tls(nursery, certificate, partial(respond, 200, b"{}"))
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(authoritys_certificate(tmp_path / "other.pem")))
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    def ask():
        authority = Authority(f"https://127.0.0.1:{port}/dir", key_path=tmp_path / "key", binding=None)
        return authority.renewal_time(certificate.read_bytes())

    with pytest.raises(Exception, match="CERTIFICATE_VERIFY_FAILED"):
        await trio.to_thread.run_sync(ask)
    if where.isupper():
        monkeypatch.setenv(where, str(certificate))
    else:
        monkeypatch.setattr("formation.core.crypto.trust_store._BUNDLES", [str(certificate)])
    assert await trio.to_thread.run_sync(ask) is None


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(shutil.which("pebble") is None, reason="needs an authority: apt install pebble")
async def test_an_account_is_bound_with_the_key_in_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each mistake names its setting, the key is never shown, and the file is needed only once."""
    port, secret = free_port(), base64.urlsafe_b64encode(b"\xfb\xff" * 16).decode().rstrip("=")
    write_certificate(tmp_path, "localhost")
    pem, key_file, folder = str(tmp_path / "site.pem"), tmp_path / "eab.key", tmp_path / "certificates"
    folder.mkdir()
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", pem)
    monkeypatch.setenv("no_proxy", "localhost")
    config = {"listenAddress": f"127.0.0.1:{port}", "certificate": pem, "privateKey": pem}
    binding = {"externalAccountBindingRequired": True, "externalAccountMACKeys": {"kid": secret}}
    (tmp_path / "pebble.json").write_text(json.dumps({"pebble": config | binding}))

    async def error_with(text: bytes | None, hostname: str = HOST, *, is_set: bool = True) -> str:
        key_file.unlink(missing_ok=True)
        if text is not None:
            key_file.write_bytes(text)
        acme = acme_at(
            folder, f"https://localhost:{port}/dir", AccountBinding(key_id="kid", key_file=key_file) if is_set else None
        )
        await reconcile(acme, hostname)
        return "".join(acme.errors().values())

    env = os.environ | {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_VA_ALWAYS_VALID": "1"}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(trio.run_process, ("pebble", "-config", str(tmp_path / "pebble.json")), env=env))
        await (await asked(port)).aclose()
        with capture_logs() as logs:
            assert "requires external account binding" in await error_with(None, is_set=False)
            assert "cannot read node.ingress_acme_eab_key_file" in await error_with(None)
            assert "does not contain a base64url key" in await error_with(f"key = {secret}".encode())
            assert "cannot register with node.ingress_acme_eab_key_id" in await error_with(secret[::-1].encode())
            assert await error_with(f"{secret}\r\n".encode("utf-16")) == ""
            assert await error_with(None, OTHER) == ""
        assert secret not in str(logs)
        assert len(list(folder.glob("*.pem"))) == 2
        nursery.cancel_scope.cancel()
