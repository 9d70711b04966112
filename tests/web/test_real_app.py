"""The dashboard and `top` on two real nodes with the README's app, while it is healthy and after things break.

To take docs/dashboard.png again, set FORMATION_SCREENSHOTS=DIRECTORY, and FORMATION_HISTORY_S=720 to fill the graphs. Then
copy `readme.png` from that directory.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import msgspec
import pytest

from formation.cli.demo.local_network import local_network
from formation.core.crypto.keys import read_key_file
from formation.core.crypto.ownership import sign_ownership
from formation.core.manifest import Draft
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import ROOT, Commands
from tests.unit.cli.terminal import terminal
from tests.unit.pack.container_images import NEEDS_REGISTRY
from tests.web.browser import DRIVER, browser
from tests.web.keyboard import see
from tests.web.test_page import check_layout, needs, save_screenshot

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, needs(DRIVER), NEEDS_REGISTRY]

HISTORY_S = int(os.environ.get("FORMATION_HISTORY_S", "0"))
# A second app, which keeps failing once a file exists.
FILES = """services:
  web:
    image: python:3.11-slim
    command: sh -c 'python3 -m http.server -d /srv 8000 & until [ -e /broken ]; do sleep 2; done; exit 3'
    ports: ["8081:8000"]
    restart: always
"""


@contextmanager
def home(folder: Path) -> Iterator[Commands]:
    draft = Draft("home", tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("attic", "cellar")))
    with hub_mirror(folder / "hub", "python:3.11-slim", "redis:7") as hub:
        settings = (f'registry_mirrors = ["docker.io={hub.host}", "docker.io=none"]', 'port_mapping = "off"')
        # As `formation init` sets them.
        settings += ('public_address = "lan"', 'route_ports = "on"')
        with local_network(draft, node_settings=settings) as network:
            # Only an owner's ports are open to the LAN.
            key = read_key_file(network.folder / "account.key")
            for node in network.nodes:
                ownership = sign_ownership(key, account=key.account_id, node_id=node.key.node_id)
                node.client.post_json("/v1/owners", msgspec.to_builtins(ownership))
            yield Commands(network)


def deploy(formation: Commands, folder: Path) -> None:
    shutil.copytree(ROOT / "examples/guestbook", folder / "guestbook")
    (folder / "media").mkdir()
    (folder / "media/compose.yaml").write_text(FILES)
    for name in ("guestbook", "media"):
        formation("up", "-f", str(folder / name / "compose.yaml"), timeout_s=600)


@pytest.mark.timeout(900 + HISTORY_S)
def test_the_first_screen_follows_an_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with home(tmp_path) as formation, browser(wait_s=180) as window:
        window.open(formation.json("dashboard")["url"])
        see(window, ".headline code", "formation up")
        check_layout(window, "empty")

        deploy(formation, tmp_path)
        see(window, ".headline", "2 apps without a backup")
        see(window, ".app code", "formation backup target add")
        url = window.wait("document.querySelector('.url a[href*=\":8080\"]')?.href")
        assert "<h1>Guestbook</h1>" in httpx.get(url, trust_env=False, timeout=30).text
        check_layout(window, "no-backup")

        (tmp_path / "usb").mkdir()
        formation("key", "backup", str(tmp_path / "words.txt"))
        formation("backup", "target", "add", "usb", str(tmp_path / "usb"))
        see(window, ".app dd .good", "ago, at usb")
        see(window, ".app dd .good", "(current)")
        time.sleep(HISTORY_S)
        see(window, ".headline", "No problems found")
        see(window, ".graphs b", "MiB")
        see(window, ".services .container", "MiB")
        check_layout(window, "healthy")
        window.resize(1100, 388)
        save_screenshot(window, os.environ.get("FORMATION_SCREENSHOTS", ""), "readme")
        monkeypatch.setenv("FORMATION_CONFIG", formation.network.env["FORMATION_CONFIG"])
        with terminal("top") as seen:
            for text in ("2 of 2 apps running", url, "ago, at usb", "in total"):
                seen.see(text)

        formation("vm", "exec", "media-web", "--", "touch", "/broken")
        see(window, ".warnings code", "formation logs media-web")
        see(window, ".services .bad", "restarting")
        see(window, ".app h2 .bad", "degraded")
        formation.network.kill(formation.network.nodes[1])
        see(window, ".warnings", "cellar is offline")
        see(window, ".headline", "problems to fix")
        check_layout(window, "broken")

        formation.network.kill(formation.network.nodes[0])
        see(window, ".headline", "No connection to the node")
        check_layout(window, "stale")
