"""Miniflux and PostgreSQL run under a writing client, while a private registry moves Miniflux's tag three times.

Every version has Debian's Miniflux. They differ in a migration of this test, which runs after Miniflux's own. Run pytest with
`-s` to see the messages, and the time without traffic.
"""

import hashlib
import json
import os
import shutil
import threading
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count, pairwise
from pathlib import Path

import httpx
import pytest

from formation.cli.demo.machines import Machines
from formation.core.units import MIB
from tests.debian_packages import prefix_once, unpack
from tests.e2e.app_images import PATH, hub_mirror, sql, stand_in_layers
from tests.e2e.conftest import Commands, wait_for
from tests.e2e.test_notify import webhook  # noqa: F401
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, make_tar, member, plain, running_registry

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    NEEDS_REGISTRY,
]

PORT, PATIENCE_S = 18_059, 1200
LOGIN, HTPASSWD = "me:hunter2", "me:$2b$04$XIykCiVltYJIr58qgBMVRucrgtqWjhmjU4099fS8Je/EmfVM./W5q"
START = """#!/bin/sh -e
miniflux -migrate
psql "$DATABASE_URL" -q -v ON_ERROR_STOP=1 -f /migration.sql
exec miniflux
"""
ADDS_A_COLUMN = "ALTER TABLE categories ADD COLUMN IF NOT EXISTS color text;"
FAILS_ON_A_LONG_TITLE = "ALTER TABLE categories ALTER COLUMN title TYPE varchar(40);"
# It has no transaction, and its only copy of the titles ends with its connection.
LOSES_ALL_TITLES_IF_ONE_HAS_A_SLASH = """
CREATE TEMPORARY TABLE old AS SELECT id, title FROM categories;
UPDATE categories SET title = id;
ALTER TABLE categories ADD CONSTRAINT no_slash CHECK (title !~ '/');
UPDATE categories SET title = old.title FROM old WHERE old.id = categories.id;
"""


def publish(registry, migration):
    prefix = prefix_once(
        "miniflux", "usr/bin/miniflux", lambda to: unpack("trixie", "miniflux", into=to, has_dependencies=False)
    )
    program = member("usr/bin/miniflux", (prefix / "usr/bin/miniflux").read_bytes(), mode=0o755)
    own = make_tar(program, member("start", START, mode=0o755)), make_tar(member("migration.sql", migration))
    run = {"Cmd": ["/start"], "Env": [f"PATH={PATH}", "LISTEN_ADDR=0.0.0.0:8080"], "ExposedPorts": {"8080/tcp": {}}}
    layout = Layout(registry.folder / "layout")
    layout.add_image(*stand_in_layers("postgres:15"), *own, run=run, compress=plain)
    registry.push(f"oci:{layout.root}:latest", "miniflux:2", "--preserve-digests", f"--dest-creds={LOGIN}")
    shutil.rmtree(layout.root)


class Writer:
    """Creates categories through Miniflux's API, and remembers when each was acknowledged."""

    def __init__(self):
        self.acknowledged, self.stopped = {}, threading.Event()
        self.client = httpx.Client(base_url=f"http://127.0.0.1:{PORT}/v1", headers={"X-Auth-Token": "token"}, trust_env=False)

    def write(self, title):
        self.client.post("/categories", json={"title": title}, timeout=30).raise_for_status()
        self.acknowledged[title] = time.monotonic()

    def run(self):
        numbers = count()
        while not self.stopped.wait(0.5):
            with suppress(httpx.HTTPError):
                self.write(f"category {next(numbers)}")

    def check(self, *, since_s):
        """Assert that the app serves and has lost nothing, and return the longest time without an acknowledgement."""
        before = set(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > len(before), what="a write")
        assert before <= {row["title"] for row in self.client.get("/categories", timeout=60).json()}
        return max(end - start for start, end in pairwise(sorted(self.acknowledged.values())) if end > since_s)


@pytest.fixture
def feeds(tmp_path):
    project = shutil.copytree(Path(__file__).with_name("feeds_app"), tmp_path / "feeds")
    (project / "theme").mkdir()
    # This is too large for the VM's secrets, so it becomes a layer of the image.
    (project / "theme/font").write_bytes(os.urandom(MIB))
    (tmp_path / "htpasswd").write_text(HTPASSWD)
    settings = [f"auth: {{htpasswd: {{realm: here, path: {tmp_path / 'htpasswd'}}}}}"]
    with ExitStack() as stack:
        hub = stack.enter_context(hub_mirror(tmp_path / "hub", "postgres:15"))
        registry = stack.enter_context(running_registry(tmp_path / "registry", settings=settings))
        publish(registry, "")
        (tmp_path / "auth").write_text(json.dumps({"auths": {registry.host: {"auth": b64encode(LOGIN.encode()).decode()}}}))
        machines = Machines(node_settings=(f'registry_mirrors = ["docker.io={hub.host}", "docker.io=none"]',))
        stack.enter_context(closing(machines)).found("home", "attic")
        variables = {"REGISTRY": registry.host, "PORT": str(PORT), "REGISTRY_AUTH_FILE": str(tmp_path / "auth")}
        yield Commands(machines.cluster, variables), registry, project


def test_a_good_version_goes_live_and_two_bad_ones_lose_no_write(feeds, webhook):  # noqa: F811
    (formation, registry, project), writer = feeds, Writer()
    up = partial(formation, "up", "-f", str(project / "compose.yaml"), timeout_s=PATIENCE_S)
    up()
    sql(formation, "feeds-db", "INSERT INTO api_keys (user_id, token, description) VALUES (1, 'token', 'writer')")
    writer.write("a title that is much longer than forty characters")
    formation("key", "backup", str(project.with_name("words.txt")))
    formation("notify", "add", f"json://127.0.0.1:{webhook.server_port}/")
    font = hashlib.sha256((project / "theme/font").read_bytes()).hexdigest()
    check = ("--check-service", "miniflux", "--check", f"sha256sum /theme/font | grep {font}")
    print(formation("app", "updates", "feeds", "--mode", "apply", "--window", "always", "--every", "1m", *check).stdout)

    def messages():
        return [text for text in webhook.messages if "miniflux:2" in text]

    def in_miniflux(*command):
        return formation("vm", "exec", "feeds-miniflux", "--", *command).stdout

    def move_tag(migration, meanwhile=lambda: None):
        since_s, message_count = time.monotonic(), len(messages())
        publish(registry, migration)
        meanwhile()
        wait_for(lambda: len(messages()) > message_count, what="the update's message", timeout_s=PATIENCE_S)
        print(f"after {time.monotonic() - since_s:.0f} s: {messages()[-1]}")
        print(f"{writer.check(since_s=since_s):.1f} s without traffic; {len(writer.acknowledged)} writes so far")
        return json.loads(formation("app", "updates", "feeds", "-o", "json").stdout)["last"]["outcome"]

    def write_what_the_rehearsal_lacks():
        wait_for(lambda: "feeds--rehearsal" in formation("vm", "list").stdout, what="the rehearsal", timeout_s=PATIENCE_S)
        writer.write("TCP/IP")

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        writing = pool.submit(writer.run)
        stack.callback(writer.stopped.set)
        assert move_tag(ADDS_A_COLUMN) == "updated"
        assert "nothing has changed" in up().stdout
        assert "nothing has changed" in up("--pull", "always").stdout

        assert move_tag(LOSES_ALL_TITLES_IF_ONE_HAS_A_SLASH, write_what_the_rehearsal_lacks) == "undone"
        assert sql(formation, "feeds-db", "SELECT count(*) FROM pg_constraint WHERE conname = 'no_slash'") == "0"
        assert "nothing has changed" in up().stdout
        assert in_miniflux("cat", "/migration.sql") == ADDS_A_COLUMN

        in_miniflux("touch", "/dev/shm/since-its-start")
        assert move_tag(FAILS_ON_A_LONG_TITLE) == "rejected"
        in_miniflux("ls", "/dev/shm/since-its-start")
    writing.result()
    print(*webhook.messages, formation("app", "updates", "feeds").stdout, formation("app", "history", "feeds").stdout, sep="\n")
    assert len(messages()) == 3
    assert "feeds--rehearsal" not in formation("vm", "list").stdout
