"""Registry mirrors. The registry itself is on loopback too, so no test can reach a real one."""

from __future__ import annotations

import json
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from hypothesis import given, strategies

from formation.core.errors import NotFoundError, UsageError
from formation.pack.oci.convert import oci_base
from formation.pack.oci.converted import OciBase
from formation.pack.oci.mirrors import Mirror, MirroredRegistry, parse_mirrors
from formation.pack.oci.registry import Registry
from formation.pack.reference import parse_base
from tests.unit.pack.container_images import Layout, make_tar, member

EXPIRED = b64encode(b"me:expired").decode()


class Server(ThreadingHTTPServer):
    """Serves the first entry of a layout as `REPOSITORY:1`, and every entry by its digest."""

    def __init__(self, layout: Layout, repository: str, fault: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.layout, self.repository, self.fault = layout, repository, fault
        self.host = f"127.0.0.1:{self.server_port}"
        self.logins: list[str] = []
        """One for each request."""
        self.manifest_gets: list[str] = []

    @property
    def tagged(self) -> str:
        """The digest that the tag points to."""
        return str(self.layout.entries[0]["digest"])

    def move_tag(self, digest: str) -> None:
        """Point the tag to another entry of the layout, as a publisher's push does."""
        (entry,) = (each for each in self.layout.entries if each["digest"] == digest)
        self.layout.entries.remove(entry)
        self.layout.entries.insert(0, entry)


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        server, (repository, kind, name) = self.server, self.path.removeprefix("/v2/").rsplit("/", 2)
        server.logins.append(self.headers.get("Authorization", ""))
        digest = server.tagged if name == "1" else name
        status, data = (200, server.layout.path(digest).read_bytes()) if repository == server.repository else (404, b"")
        if server.logins[-1] == f"Basic {EXPIRED}" or (server.fault == "login" and not server.logins[-1]):
            status = 401
        elif server.fault == "limit":
            status = 429
        elif server.fault == "busy":
            status = 503
        elif server.fault == "html" or (server.fault == "layer" and kind == "blobs" and data.startswith(b"\x1f\x8b")):
            digest, data = "", b"<" * len(data)
        if (self.command, kind, status) == ("GET", "manifests", 200):
            server.manifest_gets.append(name)
        self.send_response(status)
        self.send_header("Retry-After", "3600")
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Docker-Content-Digest", digest)
        self.send_header("WWW-Authenticate", 'Basic realm="here"')
        self.end_headers()
        self.wfile.write(data if self.command == "GET" else b"")

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None: ...


Serve = Callable[..., Server]


@pytest.fixture
def serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    monkeypatch.delenv("REGISTRY_AUTH_FILE", raising=False)
    layout, servers = Layout(tmp_path / "layout"), []
    layout.add_image(make_tar(member("a", "a")), run={"Volumes": {"/data/": {}, "cache": {}, "/": {}}})

    def start(repository: str = "team/app", fault: str = "") -> Server:
        servers.append(server := Server(layout, repository, fault))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        return server

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


async def pull(directory: Path, host: str, *mirrors: str, lines: list[str] | None = None) -> OciBase:
    return await oci_base(
        parse_base(f"oci:{host}/team/app:1"),
        context_dir=directory,
        cache_dir=directory / "cache",
        report=(lines if lines is not None else []).append,
        mirrors=parse_mirrors([f"{host}={mirror}" for mirror in mirrors]),
    )


async def test_the_first_mirror_with_the_image_serves_all_of_it(tmp_path: Path, serve: Serve) -> None:
    origin, empty, mirror, unused = serve(), serve("other"), serve("proxy/team/app"), serve()
    base = await pull(tmp_path, origin.host, empty.host, f"http://{mirror.host}/v2/proxy/", unused.host)
    assert base.run.options.volumes == ("/cache", "/data")
    assert origin.logins == unused.logins == []


@pytest.mark.parametrize("fault", ["busy", "html", "layer", "login"])
async def test_a_faulty_mirror_falls_back_to_the_registry(tmp_path: Path, serve: Serve, fault: str) -> None:
    origin, mirror, lines = serve(), serve(fault=fault), []
    base = await pull(tmp_path, origin.host, mirror.host, lines=lines)
    assert base.digest == origin.layout.entries[0]["digest"]
    assert any(line.startswith(f"warning: mirror {mirror.host} failed") for line in lines)


async def test_none_keeps_the_registry_itself_from_being_asked(tmp_path: Path, serve: Serve) -> None:
    origin = serve()
    with pytest.raises(NotFoundError):
        await pull(tmp_path, origin.host, serve("other").host, "none")
    assert origin.logins == []


async def test_each_server_gets_only_its_own_login(tmp_path: Path, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    origin, stranger, known = serve(fault="login"), serve(fault="login"), serve("other", fault="login")
    logins = {server.host: b64encode(f"me:{server.host}".encode()).decode() for server in (origin, known)}
    (tmp_path / "auth").write_text(json.dumps({"auths": {host: {"auth": login} for host, login in logins.items()}}))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth"))
    await pull(tmp_path, origin.host, stranger.host, known.host)
    assert set(stranger.logins) == {""}
    for server in (origin, known):
        assert set(server.logins) == {"", f"Basic {logins[server.host]}"}


async def test_an_official_image_is_below_library_on_a_mirror_of_docker_hub(serve: Serve) -> None:
    mirrors = parse_mirrors([f"index.docker.io={serve('hub/library/nginx').host}/hub", "docker.io=none"])
    registry = MirroredRegistry("docker.io", "nginx", mirrors=mirrors, report=print)
    assert [server.host for server in registry._servers] == [mirrors[0].host]
    async with registry:
        assert await registry.resolve_tag("1")


def test_plain_http_is_allowed_only_to_the_mirror_that_was_configured_so() -> None:
    assert Registry("mirror.example:5000", "a")._base.startswith("https://")
    registry = Registry("mirror.example:5000", "a", scheme="http")
    assert registry._checked("http://mirror.example:5000/token")
    for url in ("http://mirror.example/token", "http://cdn.example/blob", "http://127.0.0.1:1/"):
        with pytest.raises(UsageError, match="not allowed"):
            registry._checked(url)


@pytest.mark.parametrize(
    "text", ["https://m.example", "hub=m.example", "a.io=ftp://m", "a.io=https://me:secret@m", "a.io=m:99999", "a.io=m/../x"]
)
def test_an_invalid_entry_is_rejected_without_being_quoted(text: str) -> None:
    with pytest.raises(UsageError, match=r"^node\.registry_mirrors") as error:
        parse_mirrors([text])
    assert "secret" not in error.value.message


@given(strategies.text("a1.:/=[]@-h", max_size=16))
def test_any_text_is_a_mirror_or_a_usage_error(text: str) -> None:
    try:
        (mirror,) = parse_mirrors([f"a.io={text}"])
    except UsageError:
        return
    assert isinstance(mirror, Mirror)
    assert not {"@", "="} & set(mirror.host + mirror.prefix)
