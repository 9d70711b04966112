"""Ann's laptop, which uses the reference home's apps through Traefik, and writes to them all the time."""

from __future__ import annotations

import re
import secrets
import ssl
import threading
import time
from collections.abc import Callable
from pathlib import Path

import httpx

from tests.e2e.homelab.lan import Device

DOMAIN = "home.example"
LOGIN = ("ann", "sesame")
FEEDS_TOKEN = "the-laptop"
# A browser waits five minutes for a response.
REQUEST_TIMEOUT_S = 120
# Fossil rejects a save if another of its processes, such as its backoffice, begins to write between the save's first read and
# its first write. That also happens on a plain host, where it is rare. An emulated guest makes it frequent.
_FOSSIL_RACE = "database is locked: {INSERT INTO rcvfrom"
SAVE_ATTEMPT_COUNT = 5
_ANSWER_LENGTH_MAX = 2000
WRITE_PAUSE_S = 0.3


class Visitor:
    """Calls the apps' own HTTP interfaces. An unreachable app or a failed request raises `httpx.HTTPError`."""

    def __init__(self, device: Device, *, server: str, certificate: Path) -> None:
        self.device = device
        self.server = server
        """The address to which the home's names lead."""
        trusted = ssl.create_default_context(cafile=certificate)
        self._client = device.lan.stack.enter_context(httpx.Client(verify=trusted, timeout=REQUEST_TIMEOUT_S, trust_env=False))

    def request(self, method: str, place: str, *, auth=LOGIN, headers=(), **options) -> httpx.Response:
        """Request `APP/PATH`, and return the response whatever its status."""
        app, _, path = place.partition("/")
        host = f"{app}.{DOMAIN}"
        headers = {"Host": host, "Referer": f"https://{host}/", **dict(headers)}
        url, extensions = f"https://{self.server}/{path}", {"sni_hostname": host}
        with self.device.entered():
            return self._client.request(method, url, auth=auth, headers=headers, extensions=extensions, **options)

    def add_page(self, name: str) -> None:
        page = {"page": name, "content": f"Notes on {name}", "isnew": "true"}
        for _ in range(SAVE_ATTEMPT_COUNT):
            response = self.request("POST", "wiki/wikiajax/save", data=page)
            if _FOSSIL_RACE not in response.text:
                break
        assert response.raise_for_status().json()["name"] == name

    def pages(self) -> set[str]:
        return set(self.request("GET", "wiki/wikiajax/list").raise_for_status().json())

    def add_category(self, title: str) -> None:
        self._call_feeds("POST", json={"title": title})

    def categories(self) -> set[str]:
        return {row["title"] for row in self._call_feeds("GET").json()}

    def downloads(self) -> set[str]:
        """Return the names of Transmission's complete torrents."""
        place, header = "downloads/transmission/rpc", "X-Transmission-Session-Id"
        session = {header: self.request("POST", place).headers.get(header, "")}
        call = {"method": "torrent-get", "arguments": {"fields": ["name", "percentDone"]}}
        torrents = self.request("POST", place, headers=session, json=call).raise_for_status().json()["arguments"]["torrents"]
        return {torrent["name"] for torrent in torrents if torrent["percentDone"] == 1}

    def song_count(self) -> int:
        """Return the number of audio files in MiniDLNA's index."""
        return int(re.search(r"Audio files</td><td>(\d+)", self.request("GET", "media/").raise_for_status().text)[1])

    def _call_feeds(self, method: str, **options) -> httpx.Response:
        return self.request(method, "feeds/v1/categories", headers={"X-Auth-Token": FEEDS_TOKEN}, **options).raise_for_status()


class Writer:
    """Adds entries to one app, and records those that the app has acknowledged."""

    def __init__(self, add: Callable[[str], None], read: Callable[[], set[str]]) -> None:
        self._add, self._read = add, read
        self.acknowledged: list[str] = []
        self.failures: list[str] = []
        self.longest_s = 0.0

    def write(self, name: str) -> None:
        self._add(name)
        self.acknowledged.append(name)

    def lost(self) -> set[str]:
        """Return the acknowledged entries that the live app lacks."""
        expected = set(self.acknowledged)
        return expected - self._read()

    def write_until(self, stopped: threading.Event) -> None:
        while not stopped.wait(WRITE_PAUSE_S):
            # Random names spread the writes over the database's indexes.
            name, started_s = secrets.token_hex(8), time.monotonic()
            try:
                self.write(name)
            except httpx.HTTPError as exc:
                answer = exc.response.text[:_ANSWER_LENGTH_MAX] if isinstance(exc, httpx.HTTPStatusError) else ""
                self.failures.append(f"{time.strftime('%X')} after {time.monotonic() - started_s:.1f} s: {exc!r} {answer}")
            self.longest_s = max(self.longest_s, time.monotonic() - started_s)
