"""The services that the guide uses on the internet: a DNS host, a certificate authority and a notification service."""

from __future__ import annotations

import json
import ssl
import subprocess
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from tests.e2e.conftest import wait_for
from tests.e2e.homes.internet import Internet

ADDRESS = "198.51.100.53"
ACME_URL = f"https://{ADDRESS}:14000/dir"
LETS_ENCRYPT_HOST = "acme-v02.api.letsencrypt.org"
NTFY_URL = f"ntfy://{ADDRESS}:8081/topic"


class _Ntfy(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.messages.append(self.rfile.read(int(self.headers["content-length"])).decode())
        self.send_response(200)
        self.end_headers()


class Outside:
    """Runs pebble, its DNS server and a stand-in for ntfy on a server of `internet`."""

    def __init__(self, stack: ExitStack, internet: Internet, folder: Path, *, lifetime_s: int = 90 * 24 * 3600) -> None:
        self._stack, self._device, self._folder = stack, internet.server(ADDRESS), folder
        self.certificate = folder / "pebble.pem"
        """The certificate of the authority's API."""
        self.root = folder / "root.pem"
        """The root of the certificates that it issues."""
        folder.mkdir()
        self._start_name_server()
        self._start_authority(lifetime_s)
        ntfy = stack.enter_context(self._device.inside(lambda: HTTPServer((ADDRESS, 8081), _Ntfy)))
        ntfy.messages = self.messages = list[str]()
        threading.Thread(target=ntfy.serve_forever).start()
        stack.callback(ntfy.shutdown)

    def add_record(self, name: str, kind: str, value: str) -> None:
        path, body = {"A": ("add-a", {"addresses": [value]}), "TXT": ("set-txt", {"value": value})}[kind]
        self._request(f"http://{ADDRESS}:8055/{path}", json.dumps({"host": name, **body}).encode())

    def _start_name_server(self) -> None:
        unused = [f"-{flag}=" for flag in ("defaultIPv4", "defaultIPv6", "http01", "https01", "tlsalpn01")]
        self._start("pebble-challtestsrv", "-dns01=:53", *unused)

    def _start_authority(self, lifetime_s: int) -> None:
        key = self._folder / "pebble.key"
        subject = ("-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{ADDRESS},DNS:{LETS_ENCRYPT_HOST}")
        files = ("-keyout", key, "-out", self.certificate)
        subprocess.run(
            ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *files), check=True, capture_output=True
        )
        addresses = {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443}
        settings = addresses | {
            "certificate": str(self.certificate),
            "privateKey": str(key),
            "certificateValidityPeriod": lifetime_s,
        }
        (self._folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
        quick = ("env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0")
        self._start(*quick, "pebble", "-config=pebble.json", f"-dnsserver={ADDRESS}:53")

        def has_root() -> bool:
            try:
                return self.root.write_bytes(self._request(f"https://{ADDRESS}:15000/roots/0")) > 0
            except OSError:
                return False

        wait_for(has_root, what="pebble responds")

    def _start(self, *command: str) -> None:
        with (self._folder / "log").open("ab") as log:
            process = self._device.inside(lambda: subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log))
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def _request(self, url: str, body: bytes | None = None) -> bytes:
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=self.certificate)))
        with self._device.inside(lambda: opener.open(url, body, timeout=30)) as response:
            return response.read()
