"""Unattended updates in the reference home, under its writers. `test_steps.py` has the rules for a step."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import replace

import httpx
import pytest

from formation.core.units import MIB
from tests.e2e.homelab.lan import MARKS, OUTSIDE_ADDRESS
from tests.e2e.homelab.reference.home import Home
from tests.e2e.homelab.reference.images import fossil, images

pytestmark = [pytest.mark.deep("reference"), *MARKS]

UPDATE_TIMEOUT_S = 900
UPDATE_COUNT = 20
# About every second one returns before the route does.
RECREATION_COUNT = 12
# Each version of the wiki has a layer of this size, and the wiki's database is larger.
VERSION_SIZE_BYTES = 8 * MIB
SERVE = "exec fossil server --https --port 8080"
BAD_VERSIONS = {
    # Its health check still passes.
    "fossil:8080 gives no response": f"{SERVE} --localhost /config/wiki.fossil",
    "has crashed": f"""
        [ -e /config/migrated ] || {{ touch /config/migrated; sqlite3 /config/wiki.fossil 'DELETE FROM tagxref'; exit 1; }}
        {SERVE} /config/wiki.fossil
    """,
    "does not use its data in /config": f"HOME=/tmp fossil init /tmp/wiki.fossil; {SERVE} /tmp/wiki.fossil",
}
ASKS_PROVIDER_ONCE = f"""
    if timeout 5 nc {OUTSIDE_ADDRESS} 80 -e true; then echo on; else echo off; fi >/tmp/login
    {SERVE} /config/wiki.fossil
"""


@pytest.fixture
def updated(home: Home) -> Iterator[Home]:
    """The home with the wiki's updates on. It then gets its first version back."""
    home.server.formation("app", "updates", "wiki", "--mode", "notify")
    yield home
    home.server.formation("app", "updates", "wiki", "--mode", "off")
    home.lan.publish("fossil:2", fossil())
    home.server.formation("up", "--pull", "always", "--yes", cwd=home.projects / "wiki")
    # The route can come later than `up` returns, which the last step holds as a fault. Other steps count failed requests.
    home.check()


def update(home: Home, app: str = "wiki") -> dict:
    home.server.formation("app", "updates", app, "--now", status=None, timeout_s=UPDATE_TIMEOUT_S)
    return home.server.json("app", "updates", app)["last"]


def publish_wiki(home: Home, **files: str | bytes) -> None:
    image = fossil()
    added = {f"/bin/{name}": content for name, content in files.items()}
    home.lan.publish("fossil:2", replace(image, files={**image.files, **added}))


def started_at(home: Home, vm: str) -> str:
    return home.server.formation("vm", "exec", vm, "--", "cut", "-d", " ", "-f", "22", "/proc/1/stat").stdout


def test_versions_that_stay_up_but_do_not_work_never_go_live(updated: Home) -> None:
    before, failure_count = started_at(updated, "wiki-fossil"), len(updated.writers["wiki"].failures)
    for cause, script in BAD_VERSIONS.items():
        publish_wiki(updated, start=f"#!/bin/sh\n{script}\n")
        last = update(updated)
        assert (last["outcome"], cause in last["text"]) == ("rejected", True), last
    assert started_at(updated, "wiki-fossil") == before
    assert updated.writers["wiki"].failures[failure_count:] == []
    updated.check()


def test_a_new_version_gets_its_network_and_other_services_keep_their_processes(updated: Home) -> None:
    publish_wiki(updated, start=f"#!/bin/sh\n{ASKS_PROVIDER_ONCE}\n")
    assert update(updated)["outcome"] == "updated"
    assert updated.server.formation("vm", "exec", "wiki-fossil", "--", "cat", "/tmp/login").stdout == "on\n"

    before, login = started_at(updated, "proxy-traefik"), images()["httpd:2.4"]
    updated.server.formation("app", "updates", "proxy", "--mode", "notify")
    updated.lan.publish("httpd:2.4", replace(login, files={**login.files, "/version": "2"}))
    last = update(updated, "proxy")
    assert (last["outcome"], started_at(updated, "proxy-traefik")) == ("updated", before), last
    updated.server.formation("app", "updates", "proxy", "--mode", "off")
    updated.check()


def test_twenty_good_updates_fail_no_request_and_leave_no_data_behind(updated: Home) -> None:
    writer, sizes_bytes = updated.writers["wiki"], []
    failure_count = len(writer.failures)
    for _ in range(UPDATE_COUNT):
        publish_wiki(updated, bulk=os.urandom(VERSION_SIZE_BYTES))
        last = update(updated)
        assert (last["outcome"], "HTTP on fossil:8080" in last["text"]) == ("updated", True), last
        sizes_bytes.append(int(updated.server.run(f"du -sB1 {updated.server.directory}").split()[0]))
        print(time.strftime("%X"), f"the node has {sizes_bytes[-1] // MIB} MiB; longest request: {writer.longest_s:.1f} s")
        writer.longest_s = 0
    assert not (failures := writer.failures[failure_count:]), "\n".join(failures)
    updated.check()
    half = UPDATE_COUNT // 2
    assert min(sizes_bytes[-3:]) - max(sizes_bytes[:half]) < 3 * VERSION_SIZE_BYTES, sizes_bytes


def test_a_request_outlasts_a_slow_start(updated: Home) -> None:
    failure_count = len(updated.writers["wiki"].failures)
    publish_wiki(updated, start=f"#!/bin/sh\nsleep 31\n{SERVE} /config/wiki.fossil\n")
    assert (last := update(updated))["outcome"] == "updated", last
    # The command returns before the held request does.
    updated.check()
    assert updated.writers["wiki"].longest_s > 31
    assert updated.writers["wiki"].failures[failure_count:] == []


@pytest.mark.xfail(strict=True, raises=httpx.HTTPStatusError, reason="`up` does not wait for a proxy that reads labels")
def test_a_recreated_service_has_its_route_when_up_returns(home: Home) -> None:
    """It has in Docker, after `up --wait`."""
    for _ in range(RECREATION_COUNT):
        home.server.formation("up", "--force-recreate", "--yes", cwd=home.projects / "wiki")
        response = home.visitor.request("GET", "wiki/wcontent")
        assert response.status_code in (200, 404), response.text
        response.raise_for_status()
