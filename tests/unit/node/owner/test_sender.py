"""The real Apprise, in its child process, against local servers."""

import email
import email.policy
import json
import re
from functools import partial

import pytest
import trio

from formation.node.owner.sender import Call, send
from tests.private_authority import authoritys_certificate, serve_tls

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("network")
TEXT = "db <b>ü</b> timed out, error=418"


async def serve_http(received, status, stream):
    data = b""
    async for chunk in stream:
        data += chunk
        head, end, body = data.partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if end and len(body) >= (int(length[1]) if length else 0):
            received.append(json.loads(body)["message"] if body else head.split()[1].decode())
            await stream.send_all(b"HTTP/1.0 %d X\r\n\r\n{}" % status)
            return


async def serve_mail(received, status, stream):
    await stream.send_all(b"220 hello\r\n")
    async for line in stream:
        if line.lower().startswith(b"data"):
            await stream.send_all(b"354 go on\r\n")
            data = b""
            while not data.endswith(b"\r\n.\r\n"):
                data += await stream.receive_some()
            received.append(email.message_from_bytes(data[:-5], policy=email.policy.default).get_body(("plain",)).get_content())
        await stream.send_all(b"250 ok\r\n" if status == 200 or not received else b"%d no\r\n" % status)


@pytest.mark.parametrize("status", [200, pytest.param(503, marks=deep)])
@pytest.mark.parametrize(
    "url",
    [
        "json://{}/secret",
        pytest.param("ntfy://{}/secret", marks=deep),
        pytest.param("mailto://{}?from=node@example.com&to=me@example.com", marks=deep),
        "http://{}/secret",
    ],
)
async def test_a_call_arrives_and_its_result_is_reported(nursery, url, status):
    received, is_heartbeat = [], url.startswith("http")
    handler = partial(serve_mail if url.startswith("mail") else serve_http, received, status)
    (listener,) = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
    url = url.format("{}:{}".format(*listener.socket.getsockname()))
    error = await send(Call(url=url, is_heartbeat=is_heartbeat, title="Problem", body=TEXT))
    assert error == ("" if status == 200 else "the server responded with status 503")
    assert received == ["/secret" if is_heartbeat else TEXT]


@pytest.mark.parametrize("url", ["jsons://{}/", "https://{}/", "mailtos://{}?mode=ssl&from=node@example.com&to=me@example.com"])
async def test_a_private_authority_is_trusted_once_the_host_trusts_it(nursery, tmp_path, monkeypatch, url):
    certificate = authoritys_certificate(tmp_path / "own.pem")
    port = await serve_tls(nursery, certificate, partial(serve_mail if url.startswith("mail") else serve_http, [], 200))
    call = Call(url=url.format(f"127.0.0.1:{port}"), is_heartbeat=url.startswith("http"), body=TEXT)
    assert await send(call) == "the server's certificate is not trusted"
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert await send(call) == ""


@deep
async def test_a_refused_connection_is_named():
    with trio.socket.socket() as closed:
        await closed.bind(("127.0.0.1", 0))
        url = "json://{}:{}/secret".format(*closed.getsockname())
        assert await send(Call(url=url, body=TEXT)) == "the connection was refused"


@deep
@pytest.mark.parametrize(
    ("url", "cause"),
    [("nothing://secret", "scheme"), ("syslog://user", "system log"), ("json://a.invalid/?%74emplate=secret", "a file")],
)
async def test_unknown_and_local_urls_are_rejected(url, cause):
    error = await send(Call(url=url, is_check=True))
    assert cause in error
    assert "secret" not in error
