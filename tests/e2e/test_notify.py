"""Two real machines of one owner, and a real webhook."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.test_join import machines  # noqa: F401

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900), pytest.mark.deep("clusters")]


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.messages.append(json.loads(self.rfile.read(int(self.headers["content-length"])))["message"])
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def webhook():
    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        server.messages = []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def test_a_machine_that_joins_later_reports_the_loss_of_the_first(machines, webhook):  # noqa: F811
    first, second = map(machines.new, ("first", "second"))
    first("init")
    first.start()
    first("notify", "add", "hunter2", status=2)
    added = first("notify", "add", "-", stdin=f"json://127.0.0.1:{webhook.server_port}/hunter2\n")
    first("notify", "test")
    assert "Notifications work" in webhook.messages.pop()
    first("account", "rotate")
    second("join", first.invite("--same-owner"))
    second.start()
    stored = second.folder / "data" / "owner-settings.json"
    wait_for(lambda: stored.exists() and "destination" in stored.read_text(), what="the destination", timeout_s=120)

    first.stop()
    wait_for(lambda: bool(webhook.messages), what="the message", timeout_s=240)
    assert "the machine first is offline" in webhook.messages[0]
    assert "the machine first is offline" in second("status").stderr
    (row,) = second.json("notify", "list")
    assert "reachable again: first" in second("notify", "remove", row["name"]).stderr
    assert second.json("notify", "list") == []
    assert "hunter2" not in added.stdout + added.stderr + "".join((one.folder / "log").read_text() for one in machines)
