"""What observes the home all year: the owner's phone, an outside monitor, the writers, and a look at the server."""

from __future__ import annotations

import json
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx

from formation.api.node import GET_STATUS
from formation.core.errors import FormationError
from formation.core.units import KIB, MIB
from tests.e2e.homelab.lan import OUTSIDE_ADDRESS, Device
from tests.e2e.homelab.reference.home import Home
from tests.e2e.homelab.year.history import Heartbeat, Message, Recorder, Sample, Write

SERVICE = (OUTSIDE_ADDRESS, 8080)
# Shorter pauses would make the wiki's list of pages, which is its health check, too slow for an emulated guest.
WRITE_PAUSE_S = 2.0
SAMPLE_PAUSE_S = 5.0
# Fossil sends some errors as a page with the status 200.
REQUEST_ERRORS = (httpx.HTTPError, ValueError, LookupError, TypeError)


@contextmanager
def notification_service(device: Device, recorder: Recorder) -> Iterator[None]:
    """Take messages as a webhook, and heartbeats as a monitor."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))["message"]
            print(f"{time.strftime('%X')} message: {body}", flush=True)
            self._accept(Message(at_s=time.time(), body=body))

        def do_GET(self) -> None:
            self._accept(Heartbeat(at_s=time.time()))

        def log_message(self, *_) -> None:
            pass

        def _accept(self, record: Message | Heartbeat) -> None:
            recorder.add(record)
            self.send_response(200)
            self.end_headers()

    with device.inside(lambda: ThreadingHTTPServer(SERVICE, Handler)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def repeating(work: Callable[[], object], pause_s: float) -> Iterator[None]:
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(pause_s):
            work()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
    running.result()


def write(home: Home, recorder: Recorder, app: str) -> bool:
    """Add an entry, and return whether the app has acknowledged it."""
    name = secrets.token_hex(8)
    try:
        home.writers[app].write(name)
    except REQUEST_ERRORS:
        return False
    recorder.add(Write(at_s=time.time(), app=app, name=name))
    return True


def sample(home: Home, recorder: Recorder) -> None:
    """Record the server's state, unless it is off."""
    server, at_s = home.server, time.time()
    with suppress(OSError, FormationError):
        node = Path(f"/proc/{server.node_pid()}")
        problems = sorted({each["kind"] for each in server.client.fetch(GET_STATUS)["warnings"] if "kind" in each})
        places = [Path(line.split()[4]) for line in (node / "mountinfo").read_text().splitlines()]
        usage = {
            "memory_mib": sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s*(\d+)", (node / "status").read_text()))) // KIB,
            "descriptors": len(list((node / "fd").iterdir())),
            # The disks of all machines are mounted there.
            "mounts": sum(place.parent != home.lan.directory for place in places),
            "processes": len(server.processes()),
            "disk_mib": server.disk.used_bytes() // MIB,
        }
        recorder.add(Sample(at_s=at_s, process=f"{server.name}/{node.name}", problems=tuple(problems), usage=usage))
