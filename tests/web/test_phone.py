"""One machine as the guide sets it up, and a paired phone that does everything else. FORMATION_SCREENSHOTS keeps pictures."""

import re
import shutil
from contextlib import closing, suppress

import httpx
import pytest

from formation.cli.demo.machines import Machines
from tests.e2e.app_images import PATH, hub_mirror, stand_in_layers
from tests.e2e.conftest import Commands, wait_for
from tests.e2e.test_notify import webhook  # noqa: F401
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, make_tar, member, plain
from tests.web.browser import DRIVER, browser
from tests.web.keyboard import PHONE, act, choose, fill, look, see, task_text
from tests.web.test_page import HOSTILE, needs

pytestmark = [pytest.mark.deep("dashboard"), pytest.mark.vm, pytest.mark.processes, needs(DRIVER), NEEDS_REGISTRY]

PORT, PATIENCE_S = 18_062, 900
BACKUP_COUNT = "[...document.querySelectorAll('#backups option')].filter((option) => option.innerText.includes('usb')).length"
# It appends each POST to its file, and cannot start or go on once that has a line which it cannot parse.
PROGRAM = """
import http.server, os, pathlib, sys
notes = pathlib.Path("/data/notes")
def read():
    text = notes.read_text() if notes.exists() else ""
    if "<img" in text:
        print("cannot parse the note", text.splitlines()[-1], flush=True)
        os._exit(3)
    return text
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{sys.argv[1]} {os.environ['TITLE']}\\n{read()}".encode())
    def do_POST(self):
        with notes.open("ab") as file:
            file.write(self.rfile.read(int(self.headers["content-length"])) + b"\\n")
            file.flush()
            os.fsync(file.fileno())
        self.do_GET()
read()
print("serving notes", flush=True)
http.server.HTTPServer(("", 8000), Handler).serve_forever()
"""
COMPOSE = f"""services:
  web:
    image: notes:1
    env_file: .env
    ports: ["{PORT}:8000"]
    volumes: ["./data:/data", "/etc/localtime:/etc/localtime:ro"]
    restart: always
  cache:
    image: redis:7
"""


def publish(hub, version):
    layout = Layout(hub.folder / "layout")
    run = {"Cmd": ["python3", "/notes.py", version], "Env": [f"PATH={PATH}"]}
    layout.add_image(*stand_in_layers("python:3.11-slim"), make_tar(member("notes.py", PROGRAM)), run=run, compress=plain)
    hub.push(f"oci:{layout.root}:latest", "library/notes:1", "--preserve-digests")
    shutil.rmtree(layout.root)


@pytest.fixture
def home(tmp_path):
    with hub_mirror(tmp_path / "hub", "redis:7") as hub:
        publish(hub, "one")
        # `formation init` sets the address.
        settings = (f'registry_mirrors = ["docker.io={hub.host}", "docker.io=none"]', 'public_address = "lan"')
        machines = Machines(node_settings=settings)
        with closing(machines):
            machines.found("home", "attic")
            formation = Commands(machines.cluster, {"HOME": str(tmp_path)})
            (tmp_path / "usb").mkdir()
            formation("key", "backup", str(tmp_path / "words.txt"))
            formation("backup", "target", "add", "usb", str(tmp_path / "usb"))
            yield formation, hub


def page_of(url):
    found = []

    def responds():
        try:
            found.append(httpx.get(url, trust_env=False, timeout=30).text)
        except httpx.HTTPError:
            return False
        return True

    wait_for(responds, what=url, timeout_s=120)
    return found[-1]


def deploy(formation, window):
    window.resize(*PHONE)
    window.open(formation.json("dashboard", "pair", "--allow-actions")["url"])
    choose(window, "Deploy an app")
    fill(window, "app", "notes")
    fill(window, "variables", "TITLE=Shopping")
    fill(window, "compose", COMPOSE.replace("./data", "/srv"))
    act(window, "Show the plan", expected="/srv is outside the project")
    look(window, "form")
    fill(window, "compose", COMPOSE)
    act(window, "Show the plan", confirm="Deploy", expected="notes is up: release 1")
    url = window.wait("document.querySelector('#services .url a')?.href")
    assert page_of(url) == "one Shopping\n"
    httpx.post(url, content="milk", trust_env=False, timeout=30)
    return url


@pytest.mark.timeout(3000)
def test_a_phone_deploys_an_app_hears_that_it_broke_and_restores_it(home, webhook):  # noqa: F811
    formation, _ = home
    formation("notify", "add", f"json://127.0.0.1:{webhook.server_port}/")
    with browser(wait_s=PATIENCE_S) as window:
        url = deploy(formation, window)
        see(window, "#log", "serving notes")
        assert "press Enter" not in window.run("return document.querySelector('#log').innerText")

        # The open page gets a backup that it has not asked for.
        see(window, "#backups select", "usb")
        listed_count = window.run(f"return {BACKUP_COUNT}")
        formation("app", "backup", "notes")
        window.wait(f"{BACKUP_COUNT} > {listed_count}")
        act(window, "Back up now", expected="notes is backed up to usb")
        look(window, "app")

        # The app ends while it responds.
        with suppress(httpx.HTTPError):
            httpx.post(url, content=HOSTILE, trust_env=False, timeout=30)
        wait_for(lambda: any("/#/app/notes" in text for text in webhook.messages), what="a message", timeout_s=PATIENCE_S)
        window.open_tab(re.search(r"https://\S+/#/app/notes", "\n".join(webhook.messages))[0])
        window.resize(*PHONE)
        see(window, ".warnings", "notes-web")
        see(window, ".title", "degraded")
        choose(window, "Read the log")
        window.wait("document.activeElement.id === 'log'")
        window.press(*"/PARSE")
        see(window, "#log", f"cannot parse the note {HOSTILE}")
        see(window, "#log", "in all that is kept")
        window.wait("![...document.querySelectorAll('#log .log p')].some((line) => !line.innerText.includes('parse'))")
        assert window.run("return [document.title, document.querySelector('main img, main script')]") == ["Formation", None]
        look(window, "broken-app")

        choose(window, "Restore")
        see(window, ".task", "It loses what it has written since")
        assert "./data" in task_text(window)
        choose(window, "Cancel")
        see(window, ".task", "nothing was changed")
        assert len(formation.json("app", "history", "notes")) == 1
        act(window, "Restore", confirm="Restore", expected="notes is restored")
        assert page_of(url) == "one Shopping\nmilk\n"
        see(window, ".title", "running")
        look(window, "restored")
        assert [text for text in window.complaints() if "SEVERE" in text or "Content Security" in text] == []

        # The phone stays paired through a restart of the node, and no longer than its owner wants.
        node = formation.network.nodes[0]
        formation.network.kill(node)
        see(window, ".headline", "No connection to the node")
        formation.network.start(node)
        window.wait("document.querySelector('main:not(.stale) #log')")
        formation("dashboard", "revoke", "phone")
        assert formation.json("dashboard", "sessions") == []
        with pytest.raises(httpx.ConnectError):
            httpx.get(window.run("return location.origin"), trust_env=False, verify=False)


@pytest.mark.timeout(3000)
def test_a_phone_stops_edits_updates_and_rolls_back_an_app(home):
    formation, hub = home
    with browser(wait_s=PATIENCE_S) as window:
        url = deploy(formation, window)
        act(window, "Stop", confirm="Stop", expected="Stopped")
        assert formation.json("app", "show", "notes")["state"] == "stopped"
        act(window, "Start", expected="Started")
        act(window, "Restart cache", expected="Restarted cache.")

        act(window, "Back up now", expected="notes is backed up to usb")
        httpx.post(url, content="eggs", trust_env=False, timeout=30)
        act(window, "Test the restore from usb", expected="notes starts from its backup at usb")
        act(window, "Open a copy", expected="is up as a sealed clone")
        assert page_of(window.run("return document.querySelector('.task .url a').href")) == "one Shopping\nmilk\n"
        look(window, "copy")
        choose(window, window.run("return document.querySelector('.task a.button').innerText"))
        act(window, "Remove", confirm="Remove", expected="is removed")
        choose(window, "Apps")
        look(window, "apps")
        choose(window, "Details of notes")

        see(window, "summary", "compose.yaml")
        choose(window, "Edit")
        see(window, "h1", "Edit notes")
        fill(window, "New value of TITLE", "Chores")
        act(window, "Show the plan", confirm="Deploy", expected="notes is up: release 2")
        assert page_of(url) == "one Chores\nmilk\neggs\n"
        act(window, "Roll back to release 1", confirm="Roll back", expected="notes is up: release 3")
        assert page_of(url) == "one Shopping\nmilk\neggs\n"

        act(window, "Check for updates", expected="No tag has a new image")
        publish(hub, "two")
        act(window, "Check for updates", expected="There is a new image for notes:1")
        act(window, "Update now", confirm="Update", expected="done")
        assert "rehears" in task_text(window), task_text(window)
        assert page_of(url) == "two Shopping\nmilk\neggs\n"
        look(window, "updated")
