"""The reference home: six Compose projects that are laid out as most home servers are, and know nothing of Formation.

| project | programs | data |
|---|---|---|
| proxy | Traefik, which reads labels and has the only published port; Apache as its login | `appdata/traefik`; PostgreSQL |
| database | PostgreSQL, for the login and the feeds | `appdata/postgres` |
| feeds | Miniflux | PostgreSQL |
| wiki | Fossil | `appdata/fossil`: SQLite with its default journal |
| downloads | Transmission | `appdata/transmission`; the drop folder `data/drop`; the library `data/media` |
| media | MiniDLNA | `appdata/minidlna`; the library, read-only |

`appdata` is on the server's own disk, and `data` and `usb` stand for external ones. All nodes see the host's file system.
"""

from __future__ import annotations

import hashlib
import io
import os
import secrets
import shlex
import shutil
import threading
import time
import wave
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx

from formation.core.units import MIB
from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import OUTSIDE_ADDRESS, Lan, Node, home_lan
from tests.e2e.homelab.reference.images import fossil, images, postgres
from tests.e2e.homelab.reference.visitor import DOMAIN, FEEDS_TOKEN, LOGIN, Visitor, Writer

PROJECTS = ("database", "proxy", "feeds", "wiki", "downloads", "media")
_MIXED = os.environ.get("FORMATION_TEST_MIXED_HOME")
ON_HOST = PROJECTS if _MIXED == "all" else ("proxy", "wiki", "media") if _MIXED else ()
"""The projects that run on the host's kernel. In a mixed home, each exchanges requests or files with one in a VM."""
PATIENCE_S = 240
USER_ID = 1000
# With this, reading the wiki's database takes long enough for several commits to happen meanwhile.
ATTACHMENT_SIZE_BYTES = 64 * MIB
_LOG_LINE_COUNT = 15
_VARIABLES = f"""\
APPDATA={{appdata}}
DATA={{data}}
DOMAIN={DOMAIN}
PUID={USER_ID}
PGID={USER_ID}
DB_PASSWORD=open-sesame
"""
_ADD_TOKEN = (
    "psql",
    "-U",
    "miniflux",
    "-c",
    f"INSERT INTO api_keys (user_id, token, description) VALUES (1, '{FEEDS_TOKEN}', '')",
)
_CREATE_WIKI = f"""
    export USER={LOGIN[0]} HOME=/tmp
    fossil init /tmp/wiki.fossil
    fossil user password {LOGIN[0]} {LOGIN[1]} -R /tmp/wiki.fossil
    fossil sql -R /tmp/wiki.fossil "INSERT INTO config VALUES ('http_authentication_ok', 1, now())"
    head -c {ATTACHMENT_SIZE_BYTES} /dev/urandom >/tmp/scans
    fossil unversioned add /tmp/scans --as scans -R /tmp/wiki.fossil
"""


def place_flags(project: str) -> list[str]:
    return ["--on-host"] if project in ON_HOST else []


class Home:
    """The server `attic` with the home's files, a backup disk, a site with downloads, and a visitor."""

    def __init__(self, lan: Lan, server: Node | None = None) -> None:
        self.lan = lan
        self.appdata, self.data, self.usb = (lan.directory / name for name in ("appdata", "data", "usb"))
        self.projects = lan.directory / "projects"
        for name, image in images().items():
            lan.publish(name, image)
        self.fossil_root = fossil().extract(lan.directory / "fossil")
        self.postgres_root = postgres().extract(lan.directory / "postgres")
        """These roots have the apps' own programs, to examine a backup without Formation."""
        self._site = BUSYBOX.extract(lan.directory / "site")
        lan.outside.start("httpd -f -p 0.0.0.0:80 -h /tmp", root=self._site)
        self.server = server or lan.add_node("attic")
        self._lay_out()
        self.visitor = Visitor(lan.client, server=self.server.address, certificate=self.appdata / "traefik/home.pem")
        self.writers = {
            "wiki": Writer(self.visitor.add_page, self.visitor.pages),
            "feeds": Writer(self.visitor.add_category, self.visitor.categories),
        }
        self.songs: set[str] = set()

    def deploy(self) -> None:
        for name in PROJECTS:
            self.server.formation("up", "--yes", *place_flags(name), cwd=self.projects / name)
        self.server.formation("vm", "exec", "database-postgres", "--", *_ADD_TOKEN)
        self.server.formation("backup", "target", "add", "usb", self.usb)

    def deploy_in_docker(self) -> None:
        self.lan.stack.enter_context(self.server.running_docker())
        self.server.run("docker network create proxy; docker network create database")
        for name in PROJECTS:
            self.server.run("docker compose up -d --wait", cwd=self.projects / name)
        self.server.run(f"docker exec postgres {shlex.join(_ADD_TOKEN)}")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Run the writers meanwhile."""
        stopped = threading.Event()
        with ThreadPoolExecutor(len(self.writers)) as pool:
            running = [pool.submit(writer.write_until, stopped) for writer in self.writers.values()]
            try:
                yield
            finally:
                stopped.set()
        for writer in running:
            writer.result()

    def acknowledged(self) -> dict[str, set[str]]:
        """Wait until each writer has had another success, and return all entries so far by app."""
        for app, writer in self.writers.items():
            self._await_write(app, writer)
        return {app: set(writer.acknowledged) for app, writer in self.writers.items()}

    def expect_only(self, entries: dict[str, set[str]]) -> None:
        """Forget the writes since this result of `acknowledged`, after the apps have gone back to an earlier state."""
        for app, writer in self.writers.items():
            writer.acknowledged = list(entries[app])

    def drop_torrent(self) -> None:
        """Put a new song on the site, and its torrent into the drop folder."""
        name, song = f"{secrets.token_hex(4)}.wav", _song()
        (self._site / "tmp" / name).write_bytes(song)
        (self.data / "drop" / f"{name}.torrent").write_bytes(_torrent(name, song))
        self.songs.add(name)

    def check(self) -> None:
        """Assert that the apps accept writes, and have all that they have acknowledged."""
        self.acknowledged()
        for app, writer in self.writers.items():
            assert not (lost := self.ask(writer.lost)), f"{app} has lost {len(lost)} acknowledged writes"
        self.wait_until(lambda: self.visitor.downloads() == self.songs, "Transmission has all songs")
        self.wait_until(lambda: self.visitor.song_count() == len(self.songs), "MiniDLNA lists all songs")

    def ask(self, request):
        """Return the result of a visitor's request, which is repeated while an app is starting or its database is locked."""
        results = []
        self.wait_until(lambda: results.append(request()) is None, "the app responds")
        return results[0]

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        """Poll a visitor's request, which may fail meanwhile."""

        def holds() -> bool:
            try:
                return condition()
            except httpx.HTTPError as exc:
                print(time.strftime("%X"), f"not yet: {what}: {exc!r}", flush=True)
                return False

        wait_for(holds, what=what, timeout_s=PATIENCE_S)

    def destroy_server(self) -> None:
        """Remove the server with all that was on its own disk."""
        self.server.cut_power()
        self.server.unplug()
        for directory in (self.server.directory, self.appdata, self.projects):
            shutil.rmtree(directory)

    def print_apps(self) -> None:
        for name in PROJECTS:
            self.server.formation("app", "show", name, status=None)
            self.server.formation("compose", "-p", name, "logs", "--tail", str(_LOG_LINE_COUNT), status=None)

    def _await_write(self, app: str, writer: Writer) -> None:
        count = len(writer.acknowledged)
        wait_for(lambda: len(writer.acknowledged) > count, what=f"{app} acknowledges a write", timeout_s=PATIENCE_S)

    def _lay_out(self) -> None:
        shutil.copytree(Path(__file__).with_name("projects"), self.projects, dirs_exist_ok=True)
        shutil.copytree(Path(__file__).with_name("appdata"), self.appdata, dirs_exist_ok=True)
        (self.projects / ".env").write_text(_VARIABLES.format(appdata=self.appdata, data=self.data))
        for name in PROJECTS:
            (self.projects / name / ".env").symlink_to("../.env")
        self.server.run(_CREATE_WIKI, root=self.fossil_root)
        script = f"""
            mkdir -p appdata/fossil appdata/postgres appdata/transmission data/drop data/media/downloads
            mv {self.fossil_root}/tmp/wiki.fossil appdata/fossil
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=home \\
                -addext 'subjectAltName=DNS:*.{DOMAIN}' -keyout appdata/traefik/home.key -out appdata/traefik/home.pem
            chown -R {USER_ID}:{USER_ID} appdata data
        """
        self.server.run(script, cwd=self.lan.directory)


@contextmanager
def running_home(deploy: Callable[[Home], None] = Home.deploy) -> Iterator[Home]:
    """Yield the deployed home, under its writers."""
    with home_lan() as lan:
        home = Home(lan)
        try:
            deploy(home)
            with home.writing():
                home.drop_torrent()
                home.check()
                yield home
        finally:
            home.print_apps()


def _song() -> bytes:
    """Return a second of noise as a WAV file."""
    with wave.open(file := io.BytesIO(), "wb") as song:
        song.setparams((1, 2, 8000, 0, "NONE", ""))
        song.writeframes(os.urandom(2 * song.getframerate()))
    return file.getvalue()


def _torrent(name: str, content: bytes) -> bytes:
    """Return a torrent of one piece (BEP 3), with the site as its web seed (BEP 19)."""
    piece = hashlib.sha1(content, usedforsecurity=False).digest()
    info = {"length": len(content), "name": name, "piece length": MIB, "pieces": piece}
    return _bencode({"info": info, "url-list": f"http://{OUTSIDE_ADDRESS}/{name}"})


def _bencode(value: dict | int | str | bytes) -> bytes:
    if isinstance(value, dict):
        return b"d%be" % b"".join(_bencode(key) + _bencode(item) for key, item in sorted(value.items()))
    if isinstance(value, int):
        return b"i%de" % value
    data = value.encode() if isinstance(value, str) else value
    return b"%d:%b" % (len(data), data)
