import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from formation.apps.engine.urls import Endpoint
from formation.apps.recovery import visits
from formation.apps.recovery.urls import visitable
from formation.apps.recovery.visits import Result, Visit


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
        (finding,) = visits.visit_all([Visit(service="web", url=f"{scheme}://127.0.0.1:{server.getsockname()[1]}")]).values()
    assert (finding.result is Result.RESPONDS) == responds, finding


class Proxy(BaseHTTPRequestHandler):
    """Responds as Traefik does, by the first label of the hostname."""

    def do_GET(self):
        host = self.headers["Host"]
        status, body = {"wiki": (401, b""), "api": (404, b"{}"), "down": (502, b""), "secure": (308, b"")}.get(
            host.partition(".")[0], (404, b"404 page not found\n")
        )
        self.send_response(status)
        self.send_header("Location", f"https://{host}/")
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize(
    ("url", "address", "result", "cause"),
    [
        ("http://wiki.home.test/", "127.0.0.1", Result.RESPONDS, ""),
        ("http://api.home.test/", "127.0.0.1", Result.RESPONDS, ""),
        ("http://wiki.home.test/", "", Result.ONLY_HERE, ""),
        ("http://wiki.home.test/", "127.0.0.2", Result.SILENT, "its name leads to 127.0.0.2"),
        ("http://down.home.test/", "127.0.0.1", Result.SILENT, "502"),
        ("http://other.home.test/", "127.0.0.1", Result.SILENT, "no route"),
        ("https://secure.home.test/", "127.0.0.1", Result.SILENT, "only redirects"),
    ],
)
def test_a_hostname_needs_a_route_at_the_proxy_and_must_not_lead_to_the_lost_machine(monkeypatch, url, address, result, cause):
    monkeypatch.setattr(visits, "_resolve", lambda _: address)
    with HTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        finding = visits.Visitor().visit(Visit(service="web", url=url, origins=(f"http://127.0.0.1:{server.server_port}",)))
        server.shutdown()
    assert (finding.result, cause in finding.cause) == (result, True), finding


def test_a_router_that_does_not_forward_its_own_clients_is_no_failure(monkeypatch):
    monkeypatch.setattr(visits, "_resolve", lambda _: "203.0.113.10")
    monkeypatch.setattr(visits.Visitor, "_why_unserved", lambda _, __, origin: "refused" * ("203.0.113.10" in origin))
    visit = Visit(service="web", url="http://wiki.home.test/", origins=("http://127.0.0.1:80",))
    assert visits.Visitor().visit(visit).result is Result.ONLY_HERE


def test_only_what_this_machine_can_reach_is_tried():
    urls = ["192.168.1.53", "http://192.168.1.53:80/", "no address on the LAN", "udp://10.0.0.1:53", "tcp://INGRESS:22"]
    endpoints = [Endpoint("dns", url) for url in (*urls, "http://192.168.1.11:8080/")]
    assert visitable(endpoints) == endpoints[-1:]
