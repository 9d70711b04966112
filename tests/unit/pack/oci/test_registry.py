"""The registry client, against Debian's docker-registry and against a misbehaving fake."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
import trio

from formation.core.crypto.registry_login import ANONYMOUS, Credentials
from formation.core.errors import DeniedError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import Digest, digest_of
from formation.pack.oci import registry as registry_module
from formation.pack.oci.registry import Registry
from formation.pack.oci.registry_auth import parse_challenge
from formation.pack.store.blobs import BlobStore
from tests.private_authority import authoritys_certificate
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, make_tar, member, running_registry

BLOB = bytes(range(256)) * 20_000
DIGEST = digest_of(BLOB)


async def fetch(host: str, store: BlobStore, *, credentials: Credentials = ANONYMOUS) -> list[int]:
    """Fetch the blob, and return the reported progress increments in bytes."""
    came: list[int] = []
    with trio.fail_after(60):
        async with Registry(host, "some/image", credentials=credentials) as registry:
            with store.open_partial(DIGEST, size_bytes=len(BLOB)) as partial:
                await registry.fetch_blob(DIGEST, partial, came.append)
    return came


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    store = BlobStore(tmp_path / "store")
    store.prepare()
    return store


@pytest.mark.slow
@NEEDS_REGISTRY
async def test_manifests_are_fetched_from_a_real_registry_by_tag_and_digest(tmp_path: Path, store: BlobStore) -> None:
    layout = Layout(tmp_path / "layout")
    digest = layout.add_image(make_tar(member("a", "a")), tag="1")
    with running_registry(tmp_path / "registry") as local:
        local.push(f"oci:{layout.root}:1", "some/image:1")
        async with Registry(local.host, "some/image") as registry:
            data = await registry.fetch_document("1")
            assert digest_of(data) == digest
            assert await registry.fetch_document(digest) == data
            with pytest.raises(NotFoundError, match="some/image was not found: manifest unknown"):
                await registry.fetch_document("2")


@pytest.mark.slow
@NEEDS_REGISTRY
async def test_a_registry_with_basic_auth_needs_the_right_password(tmp_path: Path) -> None:
    # "secret", as htpasswd -B writes it.
    (tmp_path / "users").write_text("me:$2b$05$ioI.R2/H/1sJah7NkNONB.ykJyUKvAFgXlAFvB7FqTnI8NMAa0dBG\n")
    settings = [f"auth: {{htpasswd: {{realm: here, path: {tmp_path / 'users'}}}}}"]
    with running_registry(tmp_path / "registry", settings=settings) as local:
        for credentials, error in [
            (ANONYMOUS, DeniedError),
            (Credentials(basic="bWU6d3Jvbmc="), DeniedError),
            (Credentials(basic="bWU6c2VjcmV0"), NotFoundError),
        ]:
            async with Registry(local.host, "some/image", credentials=credentials) as registry:
                with pytest.raises(error):
                    await registry.fetch_document("1")


class FakeHandler(BaseHTTPRequestHandler):
    """A request handler that delegates to the test's function."""

    answer: Callable[[FakeHandler], None]
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.close_connection = True
        type(self).answer(self)

    do_HEAD = do_POST = do_CONNECT = do_GET  # noqa: N815

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""

    def respond(self, status: int, data: bytes = b"", **headers: object) -> None:
        self.send_response(status)
        for name, value in {"Content_Length": len(data), "Connection": "close", **headers}.items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    @property
    def offset(self) -> int:
        return int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").removesuffix("-"))


@contextmanager
def misbehaving(answer: Callable[[FakeHandler], None], *, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Run a fake registry that responds with `answer`, and yield its host."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Own", (FakeHandler,), {"answer": answer}))
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture(autouse=True)
def _short_retry_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_module, "_WAIT_S_FIRST", 0.001)


async def test_an_interrupted_download_resumes(store: BlobStore) -> None:
    asked: list[int] = []

    def breaks_off(request: FakeHandler) -> None:
        asked.append(request.offset)
        rest = BLOB[request.offset :]
        request.respond(
            206 if request.offset else 200,
            rest[:2_000_000],
            Content_Length=len(rest),
            Content_Range=f"bytes {request.offset}-9/9",
        )

    with misbehaving(breaks_off) as host:
        assert sum(await fetch(host, store)) == len(BLOB)
    assert asked == [0, 2_000_000, 4_000_000]
    assert store.path_of(DIGEST).read_bytes() == BLOB


async def test_a_download_restarts_if_the_registry_ignores_the_range(store: BlobStore) -> None:
    with store.open_partial(DIGEST, size_bytes=len(BLOB)) as partial:
        partial.append(b"something else")
    with misbehaving(lambda request: request.respond(200, BLOB)) as host:
        await fetch(host, store)
    assert store.path_of(DIGEST).read_bytes() == BLOB


async def test_a_corrupt_partial_download_is_fetched_again(store: BlobStore) -> None:
    """Another registry may have sent the bad bytes, so this is not an error."""
    with store.open_partial(DIGEST, size_bytes=len(BLOB)) as partial:
        partial.append(b"something else")

    def answer(request: FakeHandler) -> None:
        request.respond(206 if request.offset else 200, BLOB[request.offset :], Content_Range=f"bytes {request.offset}-9/9")

    with misbehaving(answer) as host:
        await fetch(host, store)
    assert store.path_of(DIGEST).read_bytes() == BLOB


async def test_a_busy_registry_is_retried_a_limited_number_of_times(store: BlobStore) -> None:
    """Retry-After is honoured only if it is short."""
    answers = [lambda r: r.respond(503), lambda r: r.respond(429, Retry_After=0), lambda r: r.respond(200, BLOB)]
    with misbehaving(lambda request: answers.pop(0)(request)) as host:
        await fetch(host, store)
    count = 0

    def busy(request: FakeHandler) -> None:
        nonlocal count
        count += 1
        request.respond(500, b'{"errors":[{"code":"UNKNOWN","message":"the disk\\u0007 burns"}]}')

    with misbehaving(busy) as host, pytest.raises(UnavailableError, match="is busy: 500 the disk burns"):
        await Registry(host, "a/b").fetch_document("1")
    assert count == registry_module.ATTEMPT_COUNT_MAX
    with misbehaving(lambda r: r.respond(429, Retry_After=7200)) as host, pytest.raises(UnavailableError, match="is busy: 429"):
        await Registry(host, "a/b").fetch_document("1")


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (lambda r: r.respond(200, BLOB[:-1] + b"!"), "does not match digest"),
        (lambda r: r.respond(200, BLOB + b"!"), "sent more bytes than the blob's declared size"),
        (
            lambda r: r.respond(307, Location="http://192.0.2.1/blob"),
            "redirected to 'http://192.0.2.1/blob', which is not allowed",
        ),
        (lambda r: r.respond(307, Location="file:///etc/passwd"), "redirected"),
        (lambda r: r.respond(307, Location=r.path), "redirected too many times"),
        (lambda r: r.respond(401, WWW_Authenticate='Bearer realm="http://192.0.2.1/token"'), "which is not allowed"),
        (lambda r: r.respond(418), "rejected the request: 418"),
    ],
)
async def test_wrong_data_and_unsafe_redirects_are_rejected(
    store: BlobStore, answer: Callable[[FakeHandler], None], why: str
) -> None:
    with misbehaving(answer) as host, pytest.raises(UsageError, match=why):
        await fetch(host, store)
    assert not store.has_blob(Digest(DIGEST))


async def test_a_token_is_sent_only_to_its_registry(store: BlobStore) -> None:
    """The token server gets the password, the registry gets the token, and a redirect target gets neither."""
    seen: list[tuple[str, str]] = []

    def elsewhere(request: FakeHandler) -> None:
        seen.append(("store", request.headers.get("Authorization", "")))
        request.respond(200, BLOB)

    with misbehaving(elsewhere) as other:

        def answer(request: FakeHandler) -> None:
            given = request.headers.get("Authorization", "")
            seen.append((request.path.partition("?")[0], given))
            if request.path.startswith("/token"):
                assert "scope=repository%3Asome%2Fimage%3Apull" in request.path
                request.respond(200, b'{"token":"abc"}')
            elif given != "Bearer abc":
                request.respond(401, WWW_Authenticate=f'Bearer realm="http://{request.headers["Host"]}/token",service="here"')
            else:
                request.respond(307, Location=f"http://{other}/blob")

        with misbehaving(answer) as host:
            await fetch(host, store, credentials=Credentials(basic="bWU6c2VjcmV0"))
    path = f"/v2/some/image/blobs/{DIGEST}"
    assert seen == [(path, ""), ("/token", "Basic bWU6c2VjcmV0"), (path, "Bearer abc"), ("store", "")]


async def test_an_unreachable_registry_is_unavailable() -> None:
    """Remote registries always use TLS."""
    async with Registry("localhost:1", "a/b") as registry:
        with pytest.raises(UnavailableError, match="localhost:1/a/b is not reachable"):
            await registry.fetch_document("1")
    assert Registry("registry.example", "a")._base == "https://registry.example/v2/a"
    assert Registry("docker.io", "alpine")._base == "https://registry-1.docker.io/v2/library/alpine"


async def test_an_outage_is_waited_out_once_the_registry_has_responded(monkeypatch: pytest.MonkeyPatch) -> None:
    waits_s: list[float] = []

    async def sleep(wait_s: float) -> None:
        waits_s.append(wait_s)

    monkeypatch.setattr(registry_module, "_WAIT_S_FIRST", 1.0)
    monkeypatch.setattr(trio, "sleep", sleep)
    with misbehaving(lambda request: request.respond(404)) as host:
        registry = Registry(host, "a/b")
        assert await registry.resolve_tag("1") is None
    async with registry:
        with pytest.raises(UnavailableError) as error:
            await registry.fetch_document("1")
    assert sum(waits_s) >= 50
    assert "resumes" in error.value.hint


async def test_a_login_does_not_follow_a_redirect_to_another_registry(store: BlobStore) -> None:
    """The other registry's own token server is used anonymously, with the scope that it asks for."""
    seen: list[str] = []

    def other_registry(request: FakeHandler) -> None:
        seen.append(f"{request.command} {request.headers.get('Authorization')}")
        if request.path.startswith("/token"):
            request.respond(200 if "scope=theirs" in request.path else 403, b'{"token":"abc"}')
        elif request.headers.get("Authorization") == "Bearer abc":
            request.respond(200, BLOB)
        else:
            request.respond(401, WWW_Authenticate=f'Bearer realm="http://{request.headers["Host"]}/token",scope="theirs"')

    with misbehaving(other_registry) as other, misbehaving(lambda r: r.respond(307, Location=f"http://{other}/b")) as host:
        await fetch(host, store, credentials=Credentials(basic="bWU6c2VjcmV0", identity_token="refresh"))
    assert seen == ["GET None", "GET None", "GET Bearer abc"]


async def test_an_identity_token_is_exchanged_at_the_token_server(store: BlobStore) -> None:
    forms = []

    def answer(request: FakeHandler) -> None:
        if request.command == "POST":
            forms.append(dict(parse_qsl(request.rfile.read(int(request.headers["Content-Length"])).decode())))
            request.respond(200, b'{"access_token":"abc"}')
        elif request.headers.get("Authorization") == "Bearer abc":
            request.respond(200, BLOB)
        else:
            request.respond(401, WWW_Authenticate=f'Bearer realm="http://{request.headers["Host"]}/token",service="here"')

    with misbehaving(answer) as host:
        await fetch(host, store, credentials=Credentials(identity_token="refresh"))
    scope = {"service": "here", "scope": "repository:some/image:pull"}
    assert forms == [{"grant_type": "refresh_token", "refresh_token": "refresh", "client_id": "formation", **scope}]


async def test_a_proxy_is_used_despite_other_proxy_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """httpx on its own fails on a SOCKS proxy that does not apply, and on an IPv6 range."""
    seen = set()
    with misbehaving(lambda request: (seen.add(request.path), request.respond(403))) as proxy:
        for name, value in {"https_proxy": proxy, "all_proxy": "socks5://127.0.0.1:1", "no_proxy": "fd00::/8"}.items():
            monkeypatch.setenv(name, value)
        async with Registry("registry.example", "a/b") as registry:
            with pytest.raises(UnavailableError, match="is not reachable: 403"):
                await registry.fetch_document("1")
    assert seen == {"registry.example:443"}


async def test_the_hosts_certificate_store_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`SSL_CERT_FILE` adds to it, and a wrong one is named in the error."""
    certificate = str(authoritys_certificate(tmp_path / "own.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    with (
        misbehaving(lambda request: request.respond(200, b"{}"), tls=context) as secure,
        misbehaving(lambda request: request.respond(307, Location=f"https://{secure}/")) as host,
    ):

        async def ask() -> bytes:
            async with Registry(host, "a/b") as registry:
                return await registry.fetch_document("1")

        with pytest.raises(UnavailableError, match="is not trusted"):
            await ask()
        monkeypatch.setenv("SSL_CERT_FILE", certificate)
        assert await ask() == b"{}"
        for wrong, why in ((tmp_path / "absent", "No such file"), (__file__, "it has no certificate")):
            monkeypatch.setenv("SSL_CERT_FILE", str(wrong))
            with pytest.raises(UsageError, match=f"cannot use SSL_CERT_FILE=.*: {why}"):
                await ask()
        monkeypatch.delenv("SSL_CERT_FILE")
        monkeypatch.setattr("formation.core.crypto.trust_store._BUNDLES", (certificate,))
        assert await ask() == b"{}"


def test_challenges_are_parsed() -> None:
    assert parse_challenge("Negotiate") is None
    assert parse_challenge('bearer realm="https://a/t",service="b c"') == parse_challenge(
        'Bearer service="b c", realm="https://a/t"'
    )
