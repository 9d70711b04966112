import socket
import threading

import pytest

from formation.apps.engine.urls import Endpoint
from formation.apps.recovery import visits


@pytest.mark.parametrize(
    ("scheme", "reply", "responds"),
    [
        ("http", b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", True),
        ("http", b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n", False),
        ("http", b"-ERR unknown command\r\n\r\n", True),
        ("https", b"HTTP/1.1 400 Bad Request\r\n\r\n", True),
        # A forwarder accepts the connection, although nothing listens behind it.
        ("http", b"", False),
        ("https", b"", False),
        ("http", None, False),
        ("tcp", b"", True),
        ("tcp", None, False),
    ],
)
def test_any_protocol_counts_as_a_response_but_a_proxys_error_does_not(monkeypatch, scheme, reply, responds):
    def serve():
        with server.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(reply)

    monkeypatch.setattr(visits, "PATIENCE_S", -1)
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if reply is not None:
            server.listen()
            threading.Thread(target=serve, daemon=True).start()
        silent = visits.silent_addresses([Endpoint("web", f"{scheme}://127.0.0.1:{server.getsockname()[1]}")])
    assert (not silent) == responds, silent


def test_only_what_this_machine_can_reach_is_tried():
    urls = ["192.168.1.53", "http://192.168.1.53:80/", "no address on the LAN", "udp://10.0.0.1:53", "tcp://INGRESS:22"]
    endpoints = [Endpoint("dns", url) for url in (*urls, "http://192.168.1.11:8080/")]
    assert visits.visitable(endpoints) == endpoints[-1:]
