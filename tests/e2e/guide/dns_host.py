"""A DNS host with a real name server, Knot, which takes changes by RFC 2136. Let's Encrypt's address leads to pebble."""

from __future__ import annotations

import base64
import secrets
import ssl
import subprocess
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import dns.exception
import dns.message
import dns.query

from formation.core.linux.packages import find_program
from tests.e2e.conftest import wait_for
from tests.e2e.guide.outside import ACME_URL, ADDRESS, LETS_ENCRYPT_HOST, Outside
from tests.e2e.homes.internet import Device, Internet

_CONFIG = """\
server:
  listen: {address}@53
  rundir: {folder}
database:
  storage: {folder}
key:
  - id: home
    algorithm: hmac-sha256
    secret: {secret}
acl:
  - id: update
    key: home
    action: update
template:
  - id: default
    storage: {folder}
    acl: update
zone:
  - domain: org
  - domain: example.org
"""
_APEX = "@ 60 SOA ns.example.org. root.example.org. 1 60 60 60 60\n@ 60 NS ns.example.org.\n"
_ZONES = {
    "org": f"{_APEX}example 60 NS ns.example.org.\nns.example 60 A {ADDRESS}\n{LETS_ENCRYPT_HOST}. 60 A {ADDRESS}\n",
    "example.org": f"{_APEX}ns 60 A {ADDRESS}\n",
}


class _Redirect(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(307)
        self.send_header("Location", ACME_URL)
        self.send_header("Content-Length", "0")
        self.end_headers()


def new_secret() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode()


class Knot:
    """Serves the zones org and example.org. `secret` is the TSIG key that may change them, from the next start."""

    def __init__(self, stack: ExitStack, device: Device, folder: Path) -> None:
        self.secret, self.address = new_secret(), device.address
        self._device, self._folder = device, folder
        folder.mkdir()
        for zone, text in _ZONES.items():
            (folder / f"{zone}.zone").write_text(text)
        stack.callback(self.stop)
        self.start()

    def records(self, name: str, kind: str) -> list[str]:
        response = self._device.inside(lambda: dns.query.udp(dns.message.make_query(name, kind), self.address, timeout=2))
        return [record.to_text() for records in response.answer for record in records]

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()

    def start(self) -> None:
        (self._folder / "knot.conf").write_text(_CONFIG.format(address=self.address, folder=self._folder, secret=self.secret))
        command = (str(find_program("knotd")), "--config", str(self._folder / "knot.conf"))
        with (self._folder / "log").open("ab") as log:
            self._process = self._device.inside(lambda: subprocess.Popen(command, stdout=log, stderr=log))

        def answers() -> bool:
            with suppress(dns.exception.Timeout, OSError):
                return bool(self.records("ns.example.org", "A"))
            return False

        wait_for(answers, what="Knot responds")


class DnsHost(Outside):
    """The outside world, with Knot as its name server."""

    def __init__(self, stack: ExitStack, internet: Internet, folder: Path, *, lifetime_s: int) -> None:
        super().__init__(stack, internet, folder, lifetime_s=lifetime_s)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, folder / "pebble.key")
        server = stack.enter_context(self._device.inside(lambda: HTTPServer((ADDRESS, 443), _Redirect)))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)

    def _start_name_server(self) -> None:
        self.knot = Knot(self._stack, self._device, self._folder / "knot")
