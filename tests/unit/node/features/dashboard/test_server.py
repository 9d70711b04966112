"""The dashboard's HTTP server: sign-in, and what a session may access."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.core.intent import LIFETIME_MS
from formation.node.features.dashboard.feeds import IDLE_S_MAX
from formation.node.features.dashboard.responses import web_files
from formation.node.features.dashboard.server import PORT, USE_INTERVAL_S, Dashboard
from formation.node.features.dashboard.sessions import SESSION_LIFETIME_S, TICKET_LIFETIME_S, BrowserSession, Grant, Identity
from formation.node.features.guest.attach import EXEC_VERB, USAGE_COMMAND
from formation.testing.guest_agent import FakeProgram
from tests.unit.node.asgi import Client, from_elsewhere
from tests.unit.node.features.dashboard.test_sessions import PLACE
from tests.unit.node.nodes import OTHER, USER, Nodes, eventually, running

Clock = trio.abc.Clock


@dataclass
class Clients:
    """Clients of one node: a local operator, a remote operator and a browser."""

    operator: Client
    elsewhere: Client
    browser: Client

    async def sign_in(self, permits: Mapping[str, str] | None = None, **more: Mapping[str, str]) -> dict[str, str]:
        """Sign in and return the session's header."""
        answer = await self.operator.post("/v1/dashboard", json.dumps({"permits": permits or {}, **more}).encode())
        ticket = answer.json()["url"].partition("#sign-in=")[2]
        session = (await self.browser.post("/sign-in", ticket.encode())).json()["session"]
        return {"authorization": f"Bearer {session}"}


def clients_of(nodes: Nodes, index: int = 0, *, taken: tuple[str, ...] = ()) -> Clients:
    dashboard = nodes[index].dashboard

    async def listen(_: Dashboard, bind: str) -> str:
        await trio.lowlevel.checkpoint()
        if bind in taken:
            raise HostError("the port is in use", hint="")
        return f"http://{bind}"

    dashboard.listen_with(listen)
    api = nodes.api(index)
    return Clients(Client(api), Client(from_elsewhere(api)), Client(dashboard))


@asynccontextmanager
async def one_node(directory: Path) -> AsyncIterator[Clients]:
    async with running(directory) as nodes:
        yield clients_of(nodes)


async def test_only_static_files_are_served_without_a_session(tmp_path: Path, autojump_clock: Clock) -> None:
    """Their Content-Security-Policy allows no other scripts."""
    async with one_node(tmp_path) as at:
        page = await at.browser.get("/")
        assert page.status == 200
        assert page.headers["content-type"] == "text/html; charset=utf-8"
        policy = dict(part.strip().partition(" ")[::2] for part in page.headers["content-security-policy"].split(";"))
        assert (policy["default-src"], policy["script-src"], policy["frame-ancestors"]) == ("'none'", "'self'", "'none'")
        for path in web_files():
            answer = await at.browser.get(path)
            assert (answer.status, answer.headers["x-content-type-options"]) == (200, "nosniff")
        for path in ("/v1/status", "/v1/vms", "/v1/events", "/tasks", "/apps/shop", "/settings", "/feeds"):
            assert (await at.browser.get(path)).error() == (401, "denied")
            assert (await at.browser.get(path, authorization="Bearer ")).error() == (401, "denied")
        for path in ("/run.py", "/../run.py", "/web/main.js", "/metrics"):
            assert (await at.browser.get(path)).error() == (404, "not_found")


def test_the_page_loads_nothing_from_other_hosts() -> None:
    """It also uses no API that turns text into markup or code."""
    for path, (_, data) in web_files().items():
        text = re.sub(r"http://www.w3.org/2000/svg|://(USER@)?HOST/", "", data.decode())
        assert "//" not in re.sub(r"^\s*//.*$|(?<=[;,{]) //.*$", "", text, flags=re.MULTILINE).replace("/u", ""), path
        assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|\beval\b|new Function", text), path
        named = re.findall(r'(?:src|href|from)=?\s*"(?:\./)?([\w.]+\.\w+)"', text)
        assert {f"/{name}" for name in named} <= set(web_files()), path


async def test_a_ticket_works_once_and_expires(tmp_path: Path, autojump_clock: Clock) -> None:
    """Sessions expire too."""
    async with one_node(tmp_path) as at:
        url = (await at.operator.post("/v1/dashboard")).json()["url"]
        address, _, ticket = url.partition("/#sign-in=")
        assert address == f"http://127.0.0.1:{PORT}"
        first = await at.browser.post("/sign-in", ticket.encode())
        headers = {"authorization": f"Bearer {first.json()['session']}"}
        assert (await at.browser.post("/sign-in", ticket.encode())).error() == (401, "denied")
        assert (await at.browser.get("/v1/status", **headers)).json()["node"]["name"] == "n0"
        late = (await at.operator.post("/v1/dashboard")).json()["url"].partition("/#sign-in=")[2]
    # The node is stopped first, so that the long sleeps do not run all its timers.
    await trio.sleep(TICKET_LIFETIME_S)
    assert (await at.browser.post("/sign-in", late.encode())).error() == (401, "denied")
    await trio.sleep(SESSION_LIFETIME_S)
    assert (await at.browser.get("/v1/status", **headers)).error() == (401, "denied")


async def test_a_session_can_read_only_what_the_page_shows(tmp_path: Path, autojump_clock: Clock) -> None:
    async with one_node(tmp_path) as at:
        headers = await at.sign_in()
        for path in ("/v1/overview", "/v1/status", "/v1/nodes", "/v1/vms", "/v1/state", "/v1/net/mesh"):
            answer = await at.browser.get(path, **headers)
            assert (answer.status, answer.headers["cache-control"]) == (200, "no-store")
        assert (await at.browser.get("/v1/events", "follow=0&since=0", **headers)).body.count(b"\nevent: ") > 0
        for path in (
            "/v1/accounts",
            "/v1/vms/web/console",
            "/v1/vms/web/exec",
            "/v1/nodes/n0/api/metrics",
            "/v1/vms/../doctor",
        ):
            assert (await at.browser.get(path, **headers)).error() == (403, "denied")
        for path in ("/v1/intents", "/v1/dashboard", "/v1/voters", "/v1/vms/web/use"):
            assert (await at.browser.post(path, b"{}", **headers)).error() == (403, "denied")


async def test_only_the_socket_gives_tickets(tmp_path: Path, autojump_clock: Clock) -> None:
    async with one_node(tmp_path) as at:
        assert (await at.elsewhere.post("/v1/dashboard")).error() == (403, "denied")
        assert (await at.elsewhere.get("/v1/dashboard/sessions")).error() == (403, "denied")
        assert (await at.elsewhere.post("/v1/dashboard/revocations", b'{"is_all": true}')).error() == (403, "denied")
        assert (await at.operator.post("/v1/dashboard", b'{"may_act": true}')).error() == (400, "usage")
        for body in (b"{", b"[]", b'{"permits": []}', b'{"permits": {"vm": 1}}', b'{"permits": {"vm": "a\\nb"}}'):
            assert (await at.operator.post("/v1/dashboard", body)).error() == (400, "usage")


async def test_a_free_port_is_used_if_the_default_is_taken(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        at = clients_of(nodes, taken=(f"127.0.0.1:{PORT}",))
        assert (await at.operator.post("/v1/dashboard")).json()["address"] == "http://127.0.0.1:0"


async def test_the_log_of_a_remote_vm_needs_the_tickets_permit(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, observers=1) as nodes:
        vm_id, guest = await nodes.boot()
        await guest.console.feed(b"hello\n")
        await nodes.phase(vm_id, "running", 1)
        at = clients_of(nodes, 1)
        outsider, owner = await at.sign_in(), await at.sign_in({vm_id: nodes.permit(vm_id)})
        assert (await at.browser.get(f"/v1/vms/{vm_id}/logs", "tail=9", **outsider)).error() == (403, "denied")
        assert (await at.browser.get(f"/v1/vms/{vm_id}/logs", "tail=9", **owner)).body == b"hello\n"


@pytest.mark.parametrize(("key", "status"), [(USER, 200), (OTHER, 403)], ids=["owner", "other"])
async def test_a_paired_device_reads_only_its_accounts_guests(tmp_path: Path, autojump_clock: Clock, key, status: int) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        dashboard = nodes[0].dashboard
        identity = Identity(uid=0, place=PLACE | {"account": key.account_id}, public_key=key.public_key)
        ticket, _ = dashboard.sessions.issue(BrowserSession(grant=Grant(address="https://192.0.2.1:4791", identity=identity)))
        secret, _ = await dashboard.sessions.sign_in(ticket, is_tls=True)
        phone = Client(lambda scope, receive, send: dashboard({**scope, "scheme": "https"}, receive, send))
        for name in (vm_id, "web"):
            assert (await phone.get(f"/v1/vms/{name}/logs", "tail=9", authorization=f"Bearer {secret}")).status == status
        if key is OTHER:
            assert (await phone.get(f"/v1/vms/{vm_id}/use", authorization=f"Bearer {secret}")).status == status


async def test_a_session_on_loopback_reads_only_its_accounts_guests(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        at, sessions = clients_of(nodes), nodes[0].dashboard.sessions
        for key, status in ((USER, 200), (OTHER, 403), (None, 403)):
            identity = key and Identity(uid=0, place=PLACE | {"account": key.account_id}, public_key=key.public_key)
            ticket, _ = sessions.issue(BrowserSession(grant=Grant(address="http://127.0.0.1:4790", identity=identity)))
            secret, _ = await sessions.sign_in(ticket, is_tls=False)
            assert (await at.browser.get(f"/v1/vms/{vm_id}/logs", "tail=9", authorization=f"Bearer {secret}")).status == status


async def test_a_name_that_two_sessions_share_revokes_neither(tmp_path: Path, autojump_clock: Clock) -> None:
    async with one_node(tmp_path) as at:
        phones = [await at.sign_in(name="phone") for _ in range(2)]
        first = (await at.operator.get("/v1/dashboard/sessions")).json()[0]["id"]
        for name, status, expected in (("phone", 409, [200, 200]), (first, 200, [401, 200]), ("phone", 200, [401, 401])):
            assert (
                await at.operator.post("/v1/dashboard/revocations", json.dumps({"sessions": [name]}).encode())
            ).status == status
            assert [(await at.browser.get("/v1/status", **phone)).status for phone in phones] == expected


async def test_a_feed_has_all_kept_lines_for_its_session_until_nobody_asks(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes, trio.open_nursery() as nursery:
        await nursery.start(nodes[0].dashboard.feeds.run)
        vm_id, guest = await nodes.boot()
        await guest.console.feed(b"first\n" + b"more\n" * 10_001)
        at = clients_of(nodes)
        owner, other = await at.sign_in({vm_id: nodes.permit(vm_id)}), await at.sign_in()
        request = f"/v1/vms/{vm_id}/logs?tail=all&follow=1".encode()
        for body, headers in ((request, other), (b"/v1/accounts", owner)):
            assert (await at.browser.post("/feeds", body, **headers)).error() == (403, "denied")
        path = f"/feeds/{(await at.browser.post('/feeds', request, **owner)).json()['id']}"
        await trio.sleep(1)
        assert (await at.browser.get(path, **other)).status == 404
        assert (await at.browser.get(path, **owner)).body.startswith(b"first\n")
        await guest.console.feed(b"last\n")
        await trio.sleep(1)
        answer = await at.browser.get(path, **owner)
        assert (answer.body, answer.headers["x-accel-buffering"]) == (b"last\n", "no")
        await trio.sleep(IDLE_S_MAX + 1)
        assert (await at.browser.get(path, **owner)).status == 404
        nursery.cancel_scope.cancel()


async def test_usage_is_polled_until_the_browser_disconnects(tmp_path: Path, autojump_clock: Clock) -> None:
    asked_s: list[float] = []

    async def use(run: FakeProgram) -> int:
        assert run.program == USAGE_COMMAND
        while await run.read():
            asked_s.append(trio.current_time())
            await run.write(b"load 1 2 3\nend\n")
        return 0

    async with running(tmp_path) as nodes:
        vm_id, vm = await nodes.boot()
        vm.guest.programs[USAGE_COMMAND.arguments[0]] = use
        at = clients_of(nodes)
        async with at.browser.open(
            "GET", f"/v1/vms/{vm_id}/use", headers=await at.sign_in({vm_id: nodes.permit(vm_id)})
        ) as call:
            await call.until(b"end\n")
            await call.until(b"end\n")
            assert asked_s[1] - asked_s[0] == pytest.approx(USE_INTERVAL_S, abs=0.2)
        await eventually(lambda: not vm.guest.running)


@pytest.mark.parametrize("index", [0, 1], ids=["here", "elsewhere"])
@pytest.mark.slow
async def test_console_input_needs_an_unexpired_permit_for_that_vm(tmp_path: Path, autojump_clock: Clock, index: int) -> None:
    """A log permit or another VM's permit is not enough, even while another session has the console open."""
    async with running(tmp_path, observers=1) as nodes:
        vm_id, guest = await nodes.boot()
        await nodes.phase(vm_id, "running", index)
        at, path, permit = clients_of(nodes, index), f"/v1/vms/{vm_id}/console", nodes.permit(vm_id, verb=EXEC_VERB)
        typist = await at.sign_in(consoles={vm_id: permit})
        reader = await at.sign_in({vm_id: permit}, consoles={"vm-other": permit})

        async def type_as(session: dict[str, str]) -> int:
            return (await at.browser.request("POST", f"{path}/input", body=b"ls\n", headers=session)).status

        async with at.browser.open("GET", path, headers=typist):
            await eventually(lambda: bool(guest.console._followers))
            await trio.sleep(1)
            assert (await type_as(reader), await type_as(typist)) == (403, 204)
            await trio.sleep(LIFETIME_MS / 1000)
            assert await type_as(typist) == 403
        assert guest.typed == b"ls\n"
