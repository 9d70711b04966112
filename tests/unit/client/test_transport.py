"""The client against a server that sends raw bytes."""

from __future__ import annotations

import signal
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from tempfile import TemporaryDirectory

import pytest

from formation.api.host import RUN_DOCTOR
from formation.client.node import CATCH_UP_ATTEMPT_COUNT_MAX, LINE_SIZE_MAX_BYTES, Client
from formation.core.errors import DeniedError, UnavailableError, UsageError

_OK = b"HTTP/1.1 200 OK\r\n"


@contextmanager
def _serving(
    response: bytes, *, after: bytes = b"\r\n\r\n", delay_s: float = 0, before: Sequence[bytes] = ()
) -> Iterator[tuple[Client, bytearray]]:
    """Yield a client and the bytes received from it. The server responds and closes once it has read `after`.

    Each response in `before` is sent to one earlier connection.
    """
    received = bytearray()

    def serve() -> None:
        for each in (*before, response):
            received.clear()
            with listener.accept()[0] as connection, suppress(OSError):
                while after not in received and (data := connection.recv(4096)):
                    received.extend(data)
                time.sleep(delay_s)
                connection.sendall(each)

    with TemporaryDirectory(prefix="f-") as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/s")
        listener.listen()
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield Client(f"{directory}/s"), received
        thread.join()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "no valid HTTP response"),
        (b"SSH-2.0\r\n\r\n", "no valid HTTP response"),
        (_OK + b"Content-Length: 9\r\n\r\n{}", "cut off"),
        (_OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n", "cut off"),
        (_OK + b"\r\n<html>", "not JSON"),
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n", "HTTP 502"),
    ],
)
def test_a_broken_response_means_an_unavailable_node(response: bytes, message: str) -> None:
    with _serving(response) as (client, _), pytest.raises(UnavailableError, match=message):
        client.get("/v1/status")


def test_a_request_waits_for_a_node_that_is_catching_up() -> None:
    behind = b'HTTP/1.1 503 \r\n\r\n{"code": "unavailable", "detail": "this node is still catching up with the cluster"}'
    refusals = [behind] * (CATCH_UP_ATTEMPT_COUNT_MAX - 1)
    with _serving(_OK + b"\r\n[1]", before=refusals) as (client, _):
        assert client.get("/v1/vms") == [1]
    with _serving(behind, before=refusals) as (client, _), pytest.raises(UnavailableError, match="still catching up"):
        client.get("/v1/vms")


def test_the_doctor_gets_longer_than_other_requests() -> None:
    with _serving(_OK + b"\r\n[]", delay_s=0.3) as (client, _):
        assert Client(client.host, timeout_s=0.1).fetch(RUN_DOCTOR) == []


def test_an_early_rejection_of_a_large_body_is_reported() -> None:
    body = b'{"code": "denied", "detail": "too large"}'
    response = b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    with _serving(response) as (client, _), pytest.raises(DeniedError, match="too large"):
        list(client.post_stream("/v1/x", {}, [bytes(1 << 20)] * 16))


def test_an_empty_chunk_does_not_end_the_body_and_proxies_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ALL_PROXY", "http://proxy.invalid")
    with _serving(_OK + '\r\n{"a": "\u2028"}\n{}'.encode(), after=b"\r\n0\r\n\r\n") as (client, received):
        assert list(client.post_stream("/v1/a b", {"q": "x y"}, [b"a", b"", b"b"])) == [{"a": "\u2028"}, {}]
    assert received.startswith(b"POST /v1/a%20b?q=x+y HTTP/1.1\r\n")
    assert received.endswith(b"\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n")


@contextmanager
def _silent_node() -> Iterator[Client]:
    with TemporaryDirectory(prefix="f-") as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/s")
        listener.listen()
        yield Client(f"{directory}/s")


def test_a_silent_node_times_out() -> None:
    with _silent_node() as client, pytest.raises(UnavailableError, match="timed out"):
        client.get("/v1/status", timeout_s=0.01)


@pytest.mark.slow
def test_a_signal_that_does_not_interrupt_the_read_is_still_handled() -> None:
    """A signal for another thread has the effect of one that arrives just before the read."""
    handled_s: list[float] = []

    def handle(*_: object) -> None:
        handled_s.append(time.monotonic())
        raise InterruptedByTest

    class InterruptedByTest(BaseException):
        pass

    before, deadline_s = signal.signal(signal.SIGUSR1, handle), time.monotonic() + 20
    threading.Timer(0.3, signal.raise_signal, [signal.SIGUSR1]).start()
    try:
        with _silent_node() as client, pytest.raises(InterruptedByTest):
            client.get("/v1/status", timeout_s=20)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert handled_s[0] < deadline_s, "the handler ran only when the request timed out"


def test_sizes_are_limited() -> None:
    with _serving(_OK + b"\r\n" + bytes(LINE_SIZE_MAX_BYTES)) as (client, _), pytest.raises(UnavailableError, match="too long"):
        list(client.events({}))
    with pytest.raises(UsageError, match="too long"):
        client.get("/" + "x" * 70_000)


@pytest.mark.parametrize("path", ["/v1/values/a/../b", "//v1/status", "/v1/./status"])
def test_a_path_that_httpx_would_rewrite_is_rejected(path: str) -> None:
    with pytest.raises(UsageError, match="invalid API path"):
        Client("/nonexistent").get(path)


def test_cookies_are_not_stored() -> None:
    with _serving(_OK + b"Set-Cookie: a=b\r\nContent-Length: 2\r\n\r\n{}") as (client, _):
        assert client.get("/v1/status") == {}
    assert not client._http.cookies
