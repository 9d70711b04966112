"""Who can read and act through the dashboard of a real node, and who cannot. No guest is started."""

import hashlib
import json
import ssl
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import httpx
import pytest

from formation.cli.demo.machines import Machines
from tests.e2e.conftest import Commands, wait_for
from tests.web.browser import DRIVER, browser
from tests.web.keyboard import PHONE, act, choose, fill, look, see
from tests.web.test_page import HOSTILE, needs

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
deep = pytest.mark.deep("dashboard")

WEB = "services:\n  web:\n    image: nginx\n"
# What a page of another origin can try. Each attempt gives what that page could read of the response.
ATTEMPTS = """
const [origin, done] = arguments;
const body = JSON.stringify({ kind: "deploy", app: "planted", compose: "services: {}" });
const read = (path, options) => fetch(origin + path, { credentials: "include", ...options }).then((r) => r.text(), () => "");
const framed = new Promise((resolve) => {
  const frame = Object.assign(document.createElement("iframe"), { src: origin });
  frame.onload = () => resolve(frame.contentDocument?.body.innerText ?? "");
  document.body.append(frame);
});
Promise.all([
  ...["/v1/overview", "/tasks", "/apps/shop"].flatMap((path) => [read(path), read(path, { credentials: "omit" })]),
  read("/tasks", { method: "POST", body }),
  read("/tasks", { method: "POST", body, mode: "no-cors" }),
  read("/sign-out", { method: "POST", mode: "no-cors" }),
  read("/resume", { method: "POST" }),
  framed,
  document.cookie + Object.values(localStorage) + Object.values(sessionStorage),
]).then(done);
"""


@pytest.fixture(scope="module")
def machine():
    with closing(Machines(node_settings=('registry_mirrors = ["docker.io=none"]',))) as machines:
        machines.found("home", "attic")
        yield machines


@pytest.fixture
def formation(machine, tmp_path):
    yield (commands := Commands(machine.cluster, {"HOME": str(tmp_path)}))
    commands("dashboard", "revoke", "--all")


def sign_in(link):
    address, _, ticket = link["url"].partition("/#sign-in=")
    client = httpx.Client(base_url=address, verify=False, trust_env=False, timeout=60)
    client.headers["authorization"] = f"Bearer {client.post('/sign-in', content=ticket).json()['session']}"
    return client


def outcome_of(client, **action):
    """Start an action, and return its task once that has ended or asks."""
    task_id, found = client.post("/tasks", json=action).raise_for_status().json()["id"], []

    def has_outcome():
        found[:] = (task for task in client.get("/tasks").json() if task["id"] == task_id)
        return any(found[0][name] for name in ("result", "error", "question"))

    wait_for(has_outcome, what="the action", timeout_s=120)
    return found[0]


def is_open(address):
    try:
        return httpx.get(address, verify=False, trust_env=False).is_success
    except httpx.ConnectError:
        return False


def test_only_a_link_that_allows_actions_acts_and_only_until_it_is_revoked(formation, tmp_path):
    assert not is_open("https://127.0.0.1:4791")
    for command in (("dashboard",), ("dashboard", "pair", "tablet")):
        with closing(sign_in(formation.json(*command))) as reader:
            assert reader.get("/v1/overview").json()["apps"] == []
            refusals = (reader.get("/tasks"), reader.post("/tasks", json={"kind": "deploy", "app": "shop", "compose": WEB}))
            assert [(each.status_code, each.json()["detail"]) for each in refusals] == [(403, "this session is read-only")] * 2
    assert list(tmp_path.iterdir()) == []

    link = formation.json("dashboard", "pair", "--allow-actions")
    served = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((urlsplit(link["address"]).hostname, 4791)))
    assert hashlib.sha256(served).digest().hex(":").upper() == link["fingerprint"]
    with closing(sign_in(link)) as phone:
        task = outcome_of(phone, kind="deploy", app="shop", compose=WEB, variables="PASSWORD=hunter2")
        assert (task["question"]["title"], "hunter2" in json.dumps(task)) == ("Deploy shop?", False)
        assert list((tmp_path / "formation-apps").iterdir()) == []
        assert phone.post("/v1/intents", content=b"").status_code == 403
        listed = [(row["name"], row["is_paired"], row["may_act"]) for row in formation.json("dashboard", "sessions")]
        assert listed == [("", False, False), ("tablet", True, False), ("phone", True, True)]
        node = formation.network.nodes[0]
        seed = (node.folder / "account.key").read_text().split()[-1]
        assert all(
            secret not in (node.folder / "dashboard.json").read_text() for secret in (seed, phone.headers["authorization"][7:])
        )

        formation("dashboard", "revoke", "phone")
        assert phone.post(f"/tasks/{task['id']}/confirm").status_code == 401
    assert formation.json("app", "list") == []
    formation("dashboard", "revoke", "tablet")
    wait_for(lambda: not is_open(link["address"]), what="the closed port")


@deep
@pytest.mark.parametrize(
    ("lines", "refusal"),
    [
        ("    env_file: KEY\n", "is outside the project"),
        ("    volumes: ['~/.ssh:/keys:ro']\n", "is outside the project"),
        ("    volumes: ['/var/run/docker.sock:/var/run/docker.sock']\n", "docker-api"),
        ("    devices: ['/dev/ttyS0:/dev/ttyS0']\n", "/dev/ttyS0"),
        ("    environment: {BROKER: 'mqtt://192.168.1.20:1883'}\n", ""),
        ("name: other\n", "another name than shop"),
    ],
)
def test_a_pasted_file_is_granted_no_access_to_the_host(formation, tmp_path, lines, refusal):
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/id").write_text("ed25519")
    compose = WEB + lines.replace("KEY", str(formation.network.nodes[0].folder / "account.key"))
    with closing(sign_in(formation.json("dashboard", "--allow-actions"))) as window:
        task = outcome_of(window, kind="deploy", app="shop", compose=compose)
    if task["question"]:
        assert not any("allow" in line.split()[:2] for line in task["question"]["plan"])
        assert any("formation app allow shop" in step["text"] for step in task["steps"])
    assert refusal in json.dumps(task)
    assert "ed25519" not in json.dumps(task)


@deep
def test_a_key_that_cannot_act_is_refused_at_once_and_a_rotation_signs_its_devices_out(machine, tmp_path):
    key, passphrase = tmp_path / "account.key", tmp_path / "passphrase"
    variables = {"HOME": str(tmp_path), "FORMATION_ACCOUNT_KEY": str(key)}
    key.write_text(f"formation-ed25519-seed-v1\n{'07' * 32}\n")
    key.chmod(0o600)
    passphrase.write_text("hunter2\n")
    formation = Commands(machine.cluster, variables)
    with_passphrase = Commands(machine.cluster, variables | {"FORMATION_PASSPHRASE_FILE": str(passphrase)})
    formation("key", "encrypt", "--passphrase-file", str(passphrase))
    assert "FORMATION_PASSPHRASE_FILE" in formation("dashboard", "--allow-actions", status=2).stderr
    with closing(sign_in(with_passphrase.json("dashboard", "pair", "--allow-actions"))) as phone:
        assert "no app named 'shop'" in outcome_of(phone, kind="restart", app="shop")["error"]["message"]
        with closing(sign_in(Commands(machine.cluster).json("dashboard", "pair", "other", "--allow-actions"))) as other:
            assert not any(task["kind"] == "restart" for task in other.get("/tasks").json())
            with_passphrase("account", "rotate")
            assert (phone.get("/v1/overview").status_code, other.get("/v1/overview").status_code) == (401, 200)
    formation("dashboard", "revoke", "--all")


@needs(DRIVER)
def test_a_bookmark_restores_a_deleted_session_only_in_the_paired_browser(formation):
    link = formation.json("dashboard", "pair", "--address", "127.0.0.1", "--allow-actions")
    with browser(wait_s=120) as window:
        window.open(link["url"])
        see(window, "main", "Deploy an app")
        # As from a notification.
        window.open(f"{link['address']}/#/cluster")
        wait_for(lambda: window.run("return location.search"), what="the address for a bookmark")
        bookmark, secret = window.run("return [location.href, localStorage['formation-session']]")
        window.run("localStorage.clear()")
        window.open(link["address"])
        see(window, "body", "try your bookmark")
        window.open(bookmark)
        choose(window, "Apps")
        see(window, "main", "Deploy an app")
        assert window.run("return document.cookie") == ""

    address, half = f"{link['address']}/resume", urlsplit(bookmark).query.removeprefix("device=")

    def resume(body="", **headers):
        return httpx.post(address, content=body, headers=headers, verify=False, trust_env=False)

    cookie = resume(authorization=f"Bearer {secret}").headers["set-cookie"].partition(";")[0]
    assert (resume(half).status_code, resume(cookie=cookie).status_code) == (401, 401)
    assert min(len(half), len(cookie.partition("=")[2])) > 20
    assert resume(half, cookie=f"app=1; {cookie}").json()["session"] == secret
    # It keeps the port open.
    formation("dashboard", "pair", "other")
    formation("dashboard", "revoke", "phone")
    assert resume(half, cookie=cookie).status_code == 401


class OtherSite(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.headers.append(str(self.headers))
        self.send_response(200)
        self.send_header("content-type", "text/html")
        self.end_headers()
        self.wfile.write(b"<!doctype html><body>")


@needs(DRIVER)
@pytest.mark.parametrize(
    "command", [("pair", "--address", "127.0.0.1"), pytest.param((), marks=deep)], ids=["paired", "loopback"]
)
def test_no_other_page_in_a_signed_in_browser_can_read_or_act(formation, tmp_path, command):
    """The other pages are an app on another port of the same host, and another site."""
    link = formation.json("dashboard", *command, "--allow-actions")
    with browser(wait_s=120) as window, ThreadingHTTPServer(("127.0.0.1", 0), OtherSite) as server:
        server.headers = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        window.resize(*PHONE)
        window.open(link["url"])
        choose(window, "Deploy an app")
        fill(window, "app", "markup")
        fill(window, "compose", f"{WEB}    {json.dumps(HOSTILE)}: 1\n")
        act(window, "Show the plan", expected=HOSTILE[:30])
        assert window.run("return [document.title, document.querySelector('main img, main script')]") == ["Formation", None]
        look(window, "refused")
        secret = window.run("return localStorage['formation-session'] ?? sessionStorage['formation-session']")

        for host in ("127.0.0.1", "localhost"):
            window.open(f"http://{host}:{server.server_port}/")
            assert set(window.run_async(ATTEMPTS, link["address"])) == {""}
        server.shutdown()
        assert secret not in "".join(server.headers)
        with closing(sign_in(formation.json("dashboard", "--allow-actions"))) as owner:
            assert "planted" not in owner.get("/tasks").text
        window.open(link["address"])
        see(window, "main", "Deploy an app")
        formation("dashboard", "revoke", "--all")
        see(window, "body", "No connection to the node" if command else "You are not signed in")
