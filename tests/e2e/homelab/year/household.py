"""The reference home as its owner has set it up for the year."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import count
from pathlib import Path

from formation.core.errors import FormationError
from tests.e2e.homelab.lan import NETWORK, Lan, home_lan
from tests.e2e.homelab.reference.home import PROJECTS, Home
from tests.e2e.homelab.year import watchers
from tests.e2e.homelab.year.disk import Disk
from tests.e2e.homelab.year.history import Recorder
from tests.e2e.homelab.year.machine import Machine
from tests.e2e.homelab.year.plan import BACKUP_EVERY_S, DRILL_EVERY_S, UPDATED_APPS
from tests.e2e.upgrade.versions import todays_wheel

HOME_ADDRESS = f"{NETWORK}.250"
# Longer than any notice or boot takes on a busy machine.
PATIENCE_S = 600
POLL_PAUSE_S = 3.0
# The image's own first start, which in an emulated guest on a busy machine would outlast the health check's start period.
_CREATE_DATABASE = """
    export PATH="$PATH:/usr/local/sbin:/usr/lib/postgresql/15/bin" LANG=C.UTF-8 PGDATA=/var/lib/postgresql/data
    POSTGRES_PASSWORD=open-sesame postgres.sh postgres -c fsync=off &
    until pg_isready -U postgres -h 127.0.0.1; do kill -0 $!; sleep 1; done
    gosu postgres pg_ctl stop
"""


class Household(Home):
    """One server, whose disk also has `appdata` and the projects, and a USB disk for its backups."""

    server: Machine

    def __init__(self, lan: Lan, recorder: Recorder) -> None:
        server = lan.add_node("attic", kind=Machine)
        server.disk.hold(lan.directory / "appdata", lan.directory / "projects")
        super().__init__(lan, server)
        self.recorder = recorder
        self.usb_disk = Disk(lan.directory / "usb.img", self.usb)
        lan.stack.callback(self.usb_disk.destroy)
        self.usb /= "formation"
        self.words = lan.directory / "words.txt"
        self.numbers = count(2)
        """For the names of versions, editions and machines."""
        self.good_images = {}
        """The last good image that was published for each app."""

    def set_up(self) -> None:
        server, service = self.server, "{}:{}".format(*watchers.SERVICE)
        server.formation("key", "backup", self.words)
        shutil.copy(self.projects / "database/init.sql", self.postgres_root / "docker-entrypoint-initdb.d")
        self.lan.nas.run(_CREATE_DATABASE, root=self.postgres_root)
        server.run(f"cp -aT {self.postgres_root}/var/lib/postgresql/data {self.appdata}/postgres")
        self.deploy()
        server.formation("net", "address", HOME_ADDRESS)
        self.visitor.server = HOME_ADDRESS
        server.formation("notify", "add", f"json://{service}/ann")
        server.formation("notify", "add", "--heartbeat", f"http://{service}/ping")
        for app in UPDATED_APPS:
            server.formation("app", "updates", app, "--mode", "apply", "--window", "always", "--every", "1m")
        self.drop_torrent()
        self.wait_until(self.has_songs, "the song is in the library")
        for app in PROJECTS:
            server.formation("app", "backup", app)
        # The first backups, with the images, may take longer than two of these intervals.
        schedule = ("--every", f"{BACKUP_EVERY_S}s", "--drill-every", f"{DRILL_EVERY_S}s")
        server.formation("backup", "target", "add", "usb", self.usb, *schedule)
        server.disk.sync()

    @cached_property
    def wheel(self) -> Path:
        """The code under test."""
        return todays_wheel(self.lan.directory)

    def has_songs(self) -> bool:
        return self.visitor.downloads() == self.songs and self.visitor.song_count() == len(self.songs)


def holds_soon(condition, *, pause_s: float = POLL_PAUSE_S) -> bool:
    """Poll a condition, during which the apps and the node may be away."""
    deadline_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            if condition():
                return True
            error = None
        except (*watchers.REQUEST_ERRORS, FormationError) as exc:
            error = exc
        if time.monotonic() > deadline_s:
            print(time.strftime("%X"), f"gave up waiting; the last error: {error!r}", flush=True)
            return False
        time.sleep(pause_s)


@contextmanager
def running_household(recorder: Recorder, logs: Path) -> Iterator[Household]:
    """Yield the home under its watchers. The machines' logs go to `logs`."""
    with home_lan(logs) as lan, ExitStack() as stack:
        stack.enter_context(watchers.notification_service(lan.outside, recorder))
        home = Household(lan, recorder)
        home.set_up()
        for app in home.writers:
            stack.enter_context(watchers.repeating(partial(watchers.write, home, recorder, app), watchers.WRITE_PAUSE_S))
        stack.enter_context(watchers.repeating(partial(watchers.sample, home, recorder), watchers.SAMPLE_PAUSE_S))
        yield home
