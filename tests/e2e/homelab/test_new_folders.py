"""A service gets a further host folder while the others of its app keep running."""

import subprocess

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = MARKS


class Films:
    """An app whose player has a changing list of folders."""

    def __init__(self, lan, options):
        self.lan, self.options, self.node = lan, options, lan.add_node("attic")
        self.project = lan.project("films", "")

    def folder(self, name):
        (path := self.lan.directory / "media" / name).mkdir(parents=True, exist_ok=True)
        (path / "name").write_text(path.name)
        return path

    def up(self, *mounts):
        """Deploy the player with these mounts, and return the plan."""
        volumes = [f"{self.folder(name)}:/{name.replace('/', '-')}:{access}" for name, access in mounts]
        (self.project / "compose.yaml").write_text(f"""
            services:
              db: {{image: box, command: [sh, -c, "cat /proc/sys/kernel/random/uuid >/run/id; exec sleep 9999"], init: true}}
              player: {{image: box, command: sleep 9999, init: true, volumes: {volumes}}}
        """)
        done = self.node.formation("up", "--yes", *self.options, cwd=self.project)
        return " ".join((done.stdout + done.stderr).split())

    def run(self, service, script, **options):
        return self.node.formation("vm", "exec", f"films-{service}", "--", "sh", "-ec", script, **options).stdout

    def db_run(self):
        return self.run("db", "cat /run/id", status=None)

    def is_served(self, name):
        """Whether a process on the host has this folder mounted."""
        found = subprocess.run(f"grep -qs '/media/{name} ' /proc/[0-9]*/mountinfo", shell=True, check=False)
        return found.returncode == 0


@pytest.mark.parametrize(
    "options",
    [
        pytest.param((), id="vm", marks=pytest.mark.deep("homelab")),
        pytest.param(("--on-host",), id="host", marks=pytest.mark.deep("host")),
    ],
)
def test_a_further_folder_leaves_the_other_services_running(options):
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        app = Films(lan, options)
        mounts = [("movies", "ro")]
        app.up(*mounts)
        assert (first := app.db_run())

        mounts += [("shows", "rw"), ("music", "ro")]
        assert "restart too" not in app.up(*mounts)
        assert app.run("player", "cat /movies/name /music/name; touch /shows/new; ! touch /music/new") == "moviesmusic"
        assert ((app.folder("shows") / "new").exists(), app.db_run()) == (True, first)

        app.node.stop_node()
        app.node.start_node()
        mounts += [("shows/old", "rw"), ("books", "rw")]
        app.up(*mounts)
        assert app.run("player", "cat /shows/name /shows-old/name /books/name") == "showsoldbooks"
        assert (app.db_run(), app.is_served("books")) == (first, True)
        assert "Nothing would change" in app.node.formation("plan", cwd=app.project).stderr

        assert "it loses a host directory" in app.up(*mounts[:-1])
        assert (app.db_run() != first, app.is_served("books")) == (True, False)

        # Only the node sees that this one contains another, so it falls back to a restart.
        before, alias = app.db_run(), app.folder("alias")
        mounts[-1] = ("sports/golf", "ro")
        app.up(*mounts)
        app.node.run(f"mount --bind {app.folder('sports')} {alias}")
        lan.stack.callback(subprocess.run, ("umount", "--lazy", alias), check=False)
        assert (app.db_run(), "restart too" in app.up(*mounts, ("alias", "ro"))) == (before, False)
        assert app.run("player", "cat /alias/golf/name") == "golf"
        wait_for(lambda: app.db_run() not in ("", before), what="db runs again", timeout_s=120)

        app.up(*mounts, ("alias", "ro"), ("photos", "ro"))
        assert app.is_served("photos")
        app.node.formation("folder", "withdraw", app.folder("photos"), "--yes")
        wait_for(lambda: not app.is_served("photos"), what="the app has lost a withdrawn folder", timeout_s=120)
