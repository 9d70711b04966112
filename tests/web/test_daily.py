"""A day's work in the dashboard of a real node, behind nginx with its default settings."""

import os
import subprocess
import threading
from contextlib import closing, contextmanager
from http.server import HTTPServer
from urllib.parse import urlsplit

import pytest

from formation.cli.demo.machines import Machines
from tests.e2e.conftest import Commands, wait_for
from tests.e2e.test_notify import Webhook
from tests.unit.net.ingress.world import free_port
from tests.web.browser import DRIVER, browser
from tests.web.keyboard import PHONE, act, choose, fill, look, see, task_text
from tests.web.test_access import is_open, sign_in
from tests.web.test_page import needs, save_screenshot
from tests.web.test_second_user import finish

pytestmark = [pytest.mark.deep("dashboard"), pytest.mark.processes, pytest.mark.timeout(1200), needs(DRIVER), needs("nginx")]

PATIENCE_S = 180
NGINX = """daemon off; pid nginx.pid; events {}
http { access_log off; TEMP server { listen 127.0.0.1:PORT; location / { GUARD proxy_pass SITE; } } }
"""
SHOP = """services:
  db:
    image: sleeper
    entrypoint: [sh, -c, 'echo "quiet $$TITLE $$GONE."; printf "%03000d\\n" 0; exec sleep 9999']
    environment: [TITLE, GONE]
    volumes: [/path/to/shop:/data]
    stop_grace_period: 1s
  web:
    image: sleeper
    entrypoint: [sh, -c, 'echo FATAL first; seq 12000; while sleep 1; do seq 150; done']
    stop_grace_period: 1s
"""
NEVER_HEALTHY = "    healthcheck: {test: [CMD, 'false'], start_period: 1h}\n"
# Twenty apps like the real one, of which two have problems.
TWENTY = """
const real = fetch;
window.fetch = async (path, options) => {
  const response = await real(path, options);
  if (path !== "v1/overview") return response;
  const overview = await response.json();
  const urls = [{ url: "http://192.0.2.1/", remark: "" }];
  const apps = Array.from({ length: 20 }, (_, index) => ({ ...overview.apps[0], name: `app-${index}`, urls }));
  apps[17].state = { tone: "bad", text: "degraded", hint: "" };
  const problem = (kind, { name, owner }, text) => ({ kind, app: name, owner, text, hint: `see formation app logs ${name}` });
  const warnings = [problem("service", apps[17], "app-17 keeps ending"), problem("backup", apps[9], "its backup has failed")];
  return Response.json({ ...overview, apps, warnings, summary: { tone: "bad", text: "2 problems to fix", hint: "" } });
};
"""


@pytest.fixture
def formation(tmp_path):
    with closing(Machines(node_settings=('registry_mirrors = ["docker.io=none"]',))) as machines:
        machines.found("home", "attic")
        yield Commands(machines.cluster, {"HOME": str(tmp_path)})


@contextmanager
def behind_nginx(link, folder, guard=""):
    """Yield the link with the address of the proxy."""
    port, kinds = free_port(), ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temp = " ".join(f"{kind}_temp_path temp;" for kind in kinds)
    config = NGINX.replace("TEMP", temp).replace("PORT", str(port)).replace("SITE", link["address"])
    (folder / "nginx.conf").write_text(config.replace("GUARD", guard))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf", "-g", "master_process off;"]) as nginx:
        try:
            wait_for(lambda: is_open(f"http://me:pw@127.0.0.1:{port}"), what="nginx")
            yield link["url"].replace(link["address"], f"http://127.0.0.1:{port}")
        finally:
            nginx.terminate()


def paste_and_correct(window):
    choose(window, "Deploy an app")
    fill(window, "app", "shop")
    fill(window, "variables", "TITLE=one\nGONE=soon")
    fill(window, "compose", SHOP.replace("/path/to/shop", "/srv") + "    prots: [80]\n")
    act(window, "Show the plan", expected="/srv is outside the project")
    look(window, "errors")
    window.run("document.querySelector('.errors li:last-child button').click()")
    assert (
        window.run("const area = document.activeElement; return area.value.slice(area.selectionStart, area.selectionEnd)")
        == "    prots: [80]"
    )

    # A plan is withdrawn as soon as the form shows something else.
    fill(window, "compose", SHOP)
    choose(window, "Show the plan")
    see(window, ".task", "needs your answer")
    fill(window, "compose", broken := SHOP.replace("[sh, -c, 'echo FATAL", "[shh, -c, 'echo FATAL"))
    window.wait("document.querySelector('.task') === null")

    act(window, "Show the plan", confirm="Deploy", expected="failed")
    window.wait("document.querySelector('[name=compose]')?.value === arguments[0]", broken)
    look(window, "failed-deployment")
    fill(window, "compose", SHOP)
    act(window, "Show the plan", confirm="Deploy", expected="shop is up")


def read_the_log(window):
    see(window, "#log", "quiet one soon.")
    see(window, "#log", "0… [cut]")
    window.wait("document.querySelector('.file pre')?.textContent === arguments[0]", SHOP)
    window.run("document.querySelector('.log').scrollTop = 3000")
    see(window, "#log", "Follow")
    state = "const log = document.querySelector('.log'); return [log.scrollTop, log.innerText]"
    before = window.run(state)
    window.run_async("setTimeout(arguments[0], 5000)")
    assert window.run(state) == before
    fill(window, "Search the log", "fatal")
    see(window, "#log", "FATAL first")
    see(window, "#log", "in all that is kept")
    look(window, "search")


def open_five_windows(window):
    address = window.run("return location.href")
    pages = [address] * 3 + [window.run("return document.querySelector('#services a.name').href")] * 2
    first = window.handle()
    handles = [window.open_window(page) for page in pages]
    for handle in handles:
        window.switch_to(handle)
        see(window, ".log", "quiet one")
        assert window.run("return [document.hidden, document.querySelector('.stale')]") == [False, None]
    for handle in handles:
        window.close_window(handle)
    window.switch_to(first)


def edit(window, compose):
    choose(window, "Edit")
    fill(window, "compose", compose)
    choose(window, "Show the plan")
    see(window, ".task", "needs your answer")
    choose(window, "Deploy")


@pytest.mark.vm
def test_an_app_from_its_first_paste_to_its_removal(formation, tmp_path):
    (tmp_path / "Formfile").write_text('NAME sleeper\nFROM busybox\nMEMORY 192\nENTRYPOINT ["sleep", "9999"]\n')
    formation("image", "build", str(tmp_path), timeout_s=600)
    link = formation.json("dashboard", "pair", "--address", "127.0.0.1", "--allow-actions")
    with browser(wait_s=PATIENCE_S) as window:
        window.resize(*PHONE)
        with behind_nginx(formation.json("dashboard", "--allow-actions"), tmp_path) as url:
            window.open(url)
            paste_and_correct(window)
            read_the_log(window)
            open_five_windows(window)

        window.open(link["url"])
        window.run(TWENTY)
        window.wait("document.querySelectorAll('.apps li').length === 20")
        assert window.run("return [...document.querySelectorAll('.apps .name')].map((a) => a.innerText)")[:2] == [
            "app-17",
            "app-9",
        ]
        assert window.run("return document.querySelector('.apps').getBoundingClientRect().bottom + scrollY") < 2 * PHONE[1]
        look(window, "twenty")
        window.run("location.hash = '#/app/shop'; location.reload()")

        choose(window, "Edit")
        fill(window, "New value of TITLE", "two $x")
        choose(window, "Delete GONE")
        look(window, "variables")
        assert "soon" not in window.run("return document.body.innerHTML")
        choose(window, "Show the plan")
        see(window, ".task", "this deletes the variables GONE")
        choose(window, "Deploy")
        wait_for(lambda: formation.json("app", "history", "shop")[-1]["outcome"] == "applying", what="the release")
        node = formation.network.nodes[0]
        formation.network.kill(node)
        formation.network.start(node)
        window.wait("/done|failed/u.test(document.querySelector('.task h2')?.innerText)")
        assert "shop is up: release" in task_text(window), task_text(window)
        see(window, "#log", "quiet two $x .")

        edit(window, SHOP + NEVER_HEALTHY)
        wait_for(lambda: formation.json("app", "history", "shop")[-1]["outcome"] == "applying", what="the release")
        choose(window, "Cancel")
        see(window, ".task", "what was done until then stays")
        assert formation.json("app", "show", "shop")["state"] == "interrupted"

        window.run("location.hash = '#/app/shop'")
        act(window, "Remove", confirm="Remove", expected="Its data stays in the volume of /path/to/shop")
        act(window, "Delete its data", confirm="Remove", expected="shop is removed.")
        assert (formation.json("app", "list"), formation.json("volume", "list")) == ([], [])


def test_a_proxy_may_have_its_own_password_and_its_refusal_signs_nobody_out(formation, tmp_path):
    (tmp_path / "users").write_text("me:{PLAIN}pw\n")
    guard = f"auth_basic home; auth_basic_user_file users; if (-f {tmp_path}/expired) {{ return 401; }}"
    with browser() as window, behind_nginx(formation.json("dashboard", "--allow-actions"), tmp_path, guard) as url:
        # The browser remembers the password, as after its dialog.
        window.open(password := f"http://me:pw@{urlsplit(url).netloc}/icon.svg")
        window.open(url)
        see(window, "main", "Deploy an app")
        (tmp_path / "expired").touch()
        see(window, ".headline", "a proxy has responded with status 401")
        (tmp_path / "expired").unlink()
        window.open(password)
        window.open(url.partition("#")[0])
        see(window, "main:not(.stale)", "Deploy an app")


def test_the_forms_texts_outlast_a_new_session_and_are_discarded_only_on_request(formation):
    text = "document.querySelector('[name=compose]')?.value"
    may_leave = "return dispatchEvent(new Event('beforeunload', { cancelable: true }))"
    with browser() as window:
        window.open(formation.json("dashboard", "--allow-actions")["url"])
        choose(window, "Deploy an app")
        assert window.run(may_leave)
        fill(window, "compose", SHOP)
        assert not window.run(may_leave)

        formation("dashboard", "revoke", "--all")
        see(window, ".notice", "You are not signed in")
        window.open(formation.json("dashboard", "--allow-actions")["url"])
        window.run("window.confirm = () => false")
        choose(window, "Deploy an app")
        window.wait(f"{text} === arguments[0]", SHOP)

        formation("dashboard", "revoke", "--all")
        see(window, ".notice", "You are not signed in")
        first = window.handle()
        window.open_window(formation.json("dashboard", "--allow-actions")["url"])
        see(window, "main", "Deploy an app")
        window.switch_to(first)
        window.wait(f"{text} === arguments[0]", SHOP)

        window.run("window.confirm = () => true")
        choose(window, "Apps")
        choose(window, "Deploy an app")
        window.wait(f"{text} === ''")
        assert window.run(may_leave)


@needs("rclone")
def test_a_phone_adds_a_destination_and_an_sftp_target(formation, tmp_path):
    link = formation.json("dashboard", "pair", "--allow-actions")
    host, port, nas = urlsplit(link["address"]).hostname, free_port(), tmp_path / "nas"
    nas.mkdir()
    serve = ["rclone", "serve", "sftp", nas, f"--addr={host}:{port}", "--user=me", "--pass=hunter2", f"--cache-dir={tmp_path}"]
    with browser(wait_s=PATIENCE_S) as window, HTTPServer((host, 0), Webhook) as webhook, subprocess.Popen(serve) as server:
        try:
            webhook.messages = []
            threading.Thread(target=webhook.serve_forever, daemon=True).start()
            window.resize(*PHONE)
            window.open(link["url"])
            choose(window, "Settings")
            fill(window, "url", f"json://{host}:{free_port()}/")
            act(window, "Add and test", expected="cannot send a test message")
            fill(window, "url", f"json://{host}:{webhook.server_port}/hunter2")
            act(window, "Add and test", expected="has accepted a test message")
            assert ("Notifications work" in webhook.messages[0], len(formation.json("notify", "list"))) == (True, 1)
            choose(window, "Dismiss")

            for name, text in (("name", "nas"), ("location", f"sftp://me@{host}:{port}/backups"), ("secret", "hunter2")):
                fill(window, name, text)
            act(window, "Add the target", confirm="Add", expected="Added nas")
            see(window, ".rows", "sftp://me@")
            save_screenshot(window, os.environ.get("FORMATION_SCREENSHOTS", ""), "settings", is_whole=True)
            assert list((nas / "backups").iterdir())
            assert window.run("return document.querySelector('[name=secret]').value") == ""
            assert "hunter2" not in (formation.network.nodes[0].folder / "dashboard-actions.json").read_text()
        finally:
            server.terminate()
            webhook.shutdown()


@needs("minio")
def test_a_phone_adds_an_s3_target(formation, tmp_path):
    link = formation.json("dashboard", "pair", "--allow-actions")
    address = f"{urlsplit(link['address']).hostname}:{free_port()}"
    env = os.environ | {
        "MINIO_ROOT_USER": "owner",
        "MINIO_ROOT_PASSWORD": "hunter2-hunter2",
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
    }
    serve = ["minio", "server", f"--address={address}", "--certs-dir=certs", "objects"]
    with closing(sign_in(link)) as phone, subprocess.Popen(serve, env=env, cwd=tmp_path) as server:
        try:
            wait_for(lambda: is_open(f"http://{address}/minio/health/cluster"), what="MinIO")
            form = {"name": "cloud", "location": f"s3:http://{address}/home/formation", "key_id": "owner"}
            assert finish(phone, kind="target", app="", new_target=form | {"secret": "wrong"})["error"]
            task = finish(phone, kind="target", app="", new_target=form | {"secret": "hunter2-hunter2"})
            assert (task["error"], (tmp_path / "objects/home/formation").is_dir()) == (None, True)
            assert phone.get("/settings").json()["targets"] == [
                {"name": "cloud", "node": "attic", "location": form["location"]}
            ]
        finally:
            server.kill()
