"""The dashboard page: its pure functions in Node.js, and the whole page in a browser, with hostile text in every field."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest
import trio

from formation.core.event import VmDescribed
from formation.node.features.dashboard.serving import listen_for_browsers
from formation.node.features.guest.attach import EXEC_VERB, USAGE_COMMAND
from formation.testing.guest_agent import FakeProgram
from formation.testing.host import FakeVm
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import Nodes, advertised, eventually, running
from tests.web.browser import DRIVER, Browser, browser

HOSTILE = "<img src=x onerror=\"document.title='broken'\"><script>document.title='broken'</script>"
CONTRAST = (Path(__file__).parent / "contrast.js").read_text()
# WebDriver key codes (section 17.4.2).
TAB, ENTER, ESCAPE = "\ue004", "\ue007", "\ue00c"
# Enough to pass the top bar and the diagram, after which the VMs follow.
TAB_COUNT_MAX = 5


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"this machine lacks {program}: ./bootstrap setup")


@needs("node")
def test_the_javascript_tests_pass() -> None:
    result = subprocess.run(
        ["node", "--test", "--test-reporter=tap", *map(str, Path(__file__).parent.glob("*.test.mjs"))],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert result.returncode == 0, result.stdout
    assert "\n# fail 0\n" in result.stdout
    assert "\n# pass 0\n" not in result.stdout


@needs(DRIVER)
# Four nodes and a browser on one machine, which may be busy.
@pytest.mark.timeout(300)
async def test_the_page_shows_the_cluster_and_never_executes_untrusted_text(tmp_path: Path) -> None:
    """Text from nodes, guests and owners is shown verbatim. When signed out, the page explains how to sign in."""
    async with running(tmp_path, voters=4, hosts=frozenset({0})) as nodes, trio.open_nursery() as nursery:
        vm_id, guest = await make_scene(nodes)
        dashboard = nodes[0].dashboard
        dashboard.listen_with(partial(listen_for_browsers, nursery))
        await nursery.start(dashboard.feeds.run)
        client = Client(nodes.api())
        leave = json.dumps({"permits": {}, "consoles": {vm_id: nodes.permit(vm_id, verb=EXEC_VERB)}}).encode()
        typing_url = (await client.post("/v1/dashboard", leave)).json()["url"]
        await trio.to_thread.run_sync(type_in_page, typing_url, vm_id, guest)
        url = (await client.post("/v1/dashboard", json.dumps({"permits": {vm_id: nodes.permit(vm_id)}}).encode())).json()["url"]
        await trio.to_thread.run_sync(check_page, url, vm_id)
        nursery.cancel_scope.cancel()


def check_page(url: str, vm_id: str) -> None:
    with browser() as window:
        window.open(url)
        window.wait("document.querySelector('.headline code')?.textContent === 'formation up'")
        check_layout(window, "home")
        window.run("document.querySelector('nav a:last-child').click()")
        window.wait(
            "document.querySelectorAll('.vms tbody tr').length === 1 && document.querySelectorAll('.node').length === 4"
        )
        assert "sign-in" not in window.run("return location.href")
        window.wait("document.querySelector('.nodes').textContent.includes('<img src')")
        assert window.wait("[...document.querySelectorAll('.events b')].some((b) => b.textContent === 'vm.ready')")
        check_layout(window, "cluster")
        navigate_by_keyboard(window)
        window.wait("document.querySelector('.log')?.textContent.includes(arguments[0])", HOSTILE)
        window.wait("[...document.querySelectorAll('td')].some((cell) => cell.textContent.startsWith('<img'))")
        assert window.run("return location.hash") == f"#/vm/{vm_id}"
        assert window.run("return document.querySelector('input.console')") is None
        check_layout(window, "vm")
        window.press(ESCAPE)
        window.wait("document.querySelector('.nodes a')")
        window.run("[...document.querySelectorAll('.nodes a')].at(-1).click()")
        window.wait(
            "document.querySelector('h1') && document.querySelector('.facts')?.innerText.includes(arguments[0])", HOSTILE
        )
        check_layout(window, "node")
        assert window.run("return document.title") == "Formation"
        assert window.run("return document.querySelectorAll('img, main script, iframe').length") == 0
        assert window.complaints() == []
        # The node seems to be gone, and then returns.
        window.run("location.hash = '#/'; window.realFetch = fetch; window.fetch = () => Promise.reject(new TypeError())")
        window.wait("document.querySelector('.stale h1')?.textContent === 'No connection to the node'")
        assert window.run("return document.querySelectorAll('.headline').length") == 1
        window.run("window.fetch = realFetch")
        window.wait("document.querySelector('.stale') === null")
        # Simulate DNS rebinding: another origin whose name resolves to this address.
        window.open(url.partition("#")[0].replace("127.0.0.1", "localhost"))
        window.wait("document.querySelector('.notice pre')?.textContent === 'formation dashboard'")
        check_layout(window, "signed-out")


def type_in_page(url: str, vm_id: str, guest: FakeVm) -> None:
    """Type into the console, including a slash, which elsewhere focuses the filter."""
    with browser() as window:
        window.open(url)
        window.wait("document.querySelector('.vms')")
        window.run("location.hash = arguments[0]", f"#/vm/{vm_id}")
        window.wait("document.querySelector('input.console')")
        window.run("document.querySelector('input.console').focus()")
        window.press(*"ls /", ENTER)
        trio.from_thread.run(eventually, lambda: guest.typed == b"ls /\n")
        check_layout(window, "console")
        assert window.complaints() == []


def navigate_by_keyboard(window: Browser) -> None:
    """Navigate to the only VM by keyboard: `/` filters, Escape clears the filter, and Tab and Enter follow links."""
    window.press("/", "x", "x")
    window.wait("document.querySelector('.vms') === null && document.activeElement.value === 'xx'")
    window.press(ESCAPE)
    window.wait("document.querySelector('.vms') && document.activeElement === document.body")
    for _ in range(TAB_COUNT_MAX):
        window.press(TAB)
        if window.run("return document.activeElement.closest('.vms') !== null"):
            window.press(ENTER)
            return
    raise AssertionError("the VM is not among the first things that Tab reaches")


def check_layout(window: Browser, name: str) -> None:
    """Check for horizontal overflow and poor contrast, at two widths and in both colour schemes."""
    folder = os.environ.get("FORMATION_SCREENSHOTS", "")
    for width, scheme in ((390, "light"), (390, "dark"), (1440, "dark"), (1440, "light")):
        window.resize(width, 1000)
        window.prefer(scheme)
        window.wait("document.documentElement.scrollWidth <= innerWidth")
        assert window.run(CONTRAST) == [], f"{name}, {scheme}"
        save_screenshot(window, folder, f"{name}-{width}-{scheme}", is_whole=True)


def save_screenshot(window: Browser, folder: str, name: str, *, is_whole: bool = False) -> None:
    """Save a screenshot if FORMATION_SCREENSHOTS names a directory."""
    if folder:
        (Path(folder) / f"{name}.png").write_bytes(window.screenshot(is_whole=is_whole))


async def make_scene(nodes: Nodes) -> tuple[str, FakeVm]:
    """Create a VM whose guest, owner and node put markup into every field that they control."""

    async def use(run: FakeProgram) -> int:
        busy = 0
        while await run.read():
            busy += 50
            lines = [f"cpu {busy} {busy * 2} 1", "memory 200000 90000", f"process 1 0 R {busy} 900 {HOSTILE[:60]}", "end", ""]
            await run.write("\n".join(lines).encode())
        return 0

    await nodes[3].state.append_event(advertised(nodes[3], version=HOSTILE), nodes.keys[3].node_id)
    vm_id, guest = await nodes.boot()
    await guest.console.feed(f"{HOSTILE}\nready\n".encode())
    guest.guest.programs[USAGE_COMMAND.arguments[0]] = use
    described = nodes.sign(VmDescribed(text=HOSTILE, seen=()), vm_id)
    assert (await nodes.client().post("/v1/intents", described.signed.raw)).status == 202
    return vm_id, guest
