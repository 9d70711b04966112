"""When a runner asks a registry, and when a moved tag is due. The node is a fake, so that weeks take no time."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from formation.apps.engine.progress import Reporter
from formation.apps.engine.turn import Turn
from formation.apps.updates.request import UpdateRequest
from formation.apps.updates.tag_records import DAY_MS, tag_problems
from formation.apps.updates.tags import TagWatch
from formation.client import intents
from formation.client.images.names import docker_reference
from formation.core.app import AppRelease
from formation.core.ids import digest_of
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.workflows.journal import pack
from tests.unit.apps.model import service

HOUR_MS = DAY_MS // 24


def image_of(name, version, architecture="amd64"):
    return digest_of(f"{name} {version} {architecture}".encode())


def pulled(name, written="", **fields):
    made = service(name)
    return replace(made, spec=replace(made.spec, image=image_of(name, "1"), image_name=written or name, **fields))


class Node:
    """Stands for a node's API and the registry behind it. A version serves as the registry's digest."""

    def __init__(self):
        self.now_ms, self.versions, self.requests = 20_000 * DAY_MS, {"web": "1", "db": "1"}, []
        self.busy_for, self.knows_origins, self.journal = (), True, None
        self.release = AppRelease(number=1, created_ms=0, services=(pulled("web"), pulled("db")))

    def fetch(self, _operation, *digests, **_):
        if digests:
            return {"digest": digests[0], "layers": []}
        return [{"digest": image_of(name, "1"), "name": docker_reference(name).image_name} for name in self.versions]

    def post_stream(self, path, query, *_, **__):
        verb, name = path.rpartition("/")[2], query["reference"].rpartition("/")[2].partition(":")[0]
        self.requests.append(f"{verb} {name}")
        if verb in self.busy_for:
            yield from ({"retry_after_s": 7200}, {"error": {"code": "unavailable", "message": "busy", "hint": "wait"}})
        elif verb == "import":
            yield {"image": {"digest": image_of(name, query["digest"], query["platform"].removeprefix("linux/"))}}
        else:
            version = self.versions[name]
            has_moved = not self.knows_origins or version != "1"
            yield {"result": {"has_moved": has_moved, "is_known": self.knows_origins, "digest": version, "manifest": version}}

    def watch(self, *, after_ms=0, asked="", **settings):
        self.now_ms += after_ms
        policy = UpdatePolicy(**{"window": "always"} | settings)
        session = SimpleNamespace(api=self, name="shop", owner="me", signer=SimpleNamespace(account_id="me"))
        turn = Turn(session, Reporter(None), pack(UpdateRequest(policy=policy, asked=asked)))
        turn.workflow, turn.journal = SimpleNamespace(workflow_id=f"id {asked}"), self.journal or turn.journal
        self.journal = turn.journal
        return TagWatch(turn, policy)

    def run(self, **options):
        """Return the images that a run would apply."""
        watch = self.watch(**options)
        services = watch.pull(self.release, watch.due(watch.check(self.release))) or ()
        self.due_in_ms = watch.finish() - self.now_ms
        return [each.spec.image for each in services if each not in self.release.services]

    def problems(self):
        return [text for text, _ in tag_problems(SimpleNamespace(app="shop", journal=self.journal.encode()), self.now_ms)]


@pytest.fixture
def node(monkeypatch):
    node = Node()
    monkeypatch.setattr(intents, "time", SimpleNamespace(time=lambda: node.now_ms / 1000, time_ns=lambda: node.now_ms * 10**6))
    return node


def test_only_tags_are_checked_and_each_only_once(node):
    node.versions["pinned"] = "2"
    others = replace(pulled("web"), name="worker"), pulled("built"), pulled("pinned", f"pinned:latest@{digest_of(b'')}")
    node.release = replace(node.release, services=(*node.release.services, *others))
    assert node.run(excluded=("db",)) == node.run(excluded=("db",), after_ms=1000) == []
    assert node.requests == ["compare web"]


def test_an_update_waits_for_its_window(node):
    node.versions["web"] = "2"
    assert node.run(window="03:00-05:00") == []
    assert 3 * HOUR_MS <= node.due_in_ms < 3.2 * HOUR_MS
    assert node.run(window="03:00-05:00", after_ms=node.due_in_ms) == [image_of("web", "2")]


def test_the_owners_request_counts_once(node):
    node.versions["web"] = "2"
    assert node.run(asked="check") == []
    assert [node.run(asked="apply", mode="notify", wait_days=3) for _ in range(2)] == [[image_of("web", "2")], []]


def test_the_days_start_again_with_each_image_and_endless_waiting_is_a_problem(node):
    for version in range(2, 18):
        node.versions["web"] = str(version)
        assert node.run(after_ms=2 * DAY_MS, wait_days=3) == []
        assert bool(node.problems()) == (version == 17)
    assert node.run(after_ms=3 * DAY_MS, wait_days=3) == [image_of("web", "17")]


def test_the_checked_digest_is_pulled_once_for_each_architecture(node):
    node.release = replace(node.release, services=(pulled("web", other_images={"arm64": image_of("web", "1", "arm64")}),))
    node.versions["web"] = "2"
    moved = node.watch().check(node.release)
    node.versions["web"] = "3"
    for _ in range(2):
        (web,) = node.watch().pull(node.release, moved)
        assert web.bases == {name: image_of("web", "2", name) for name in ("amd64", "arm64")}
    assert node.requests.count("import web") == 2


@pytest.mark.parametrize("verb", ["compare", "import"])
def test_a_busy_registry_is_left_alone_and_is_a_problem_in_the_end(node, verb):
    node.versions["web"], node.busy_for = "2", [verb]
    assert node.run() == node.run(after_ms=HOUR_MS) == node.problems() == []
    assert node.requests[node.requests.index(f"{verb} web") + 1 :] == []
    node.run(after_ms=3 * DAY_MS)
    assert "app shop gets no updates of web: busy" in node.problems()
    node.busy_for = ()
    assert node.run(after_ms=3 * HOUR_MS) == [image_of("web", "2")]
    assert node.problems() == []


def test_a_pull_begins_only_when_the_one_before_it_has_succeeded(node):
    node.versions, node.busy_for = {"web": "2", "db": "2"}, ["import"]
    assert node.run() == []
    assert node.requests == ["compare web", "compare db", "import web"]


def test_a_node_that_has_not_pulled_an_image_compares_its_content_once(node):
    node.knows_origins, node.versions["web"] = False, "2"
    for _ in range(2):
        assert [tag.image for tag in node.watch(after_ms=DAY_MS).check(node.release)] == ["web"]
        node.watch().finish()
    assert node.requests.count("import db") == node.requests.count("import web") == 1
