"""An app's logs are interleaved, and followed across restarts without losing or repeating a line."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import pytest
from hypothesis import given, strategies

from formation.apps.status import logs
from formation.client.vms.log_lines import LINE_SIZE_MAX_BYTES, LogCursor, format_time
from formation.core.errors import UnavailableError, UsageError

pytestmark = pytest.mark.timeout(120)


class Cluster:
    """VMs whose logs are served as a node does. Each response ends after the stored lines, as when a guest exits."""

    def __init__(self) -> None:
        self.vms: dict[str, dict[str, Any]] = {}
        self.lines: dict[str, list[tuple[int, str]]] = {}
        self.unreachable: set[str] = set()
        self.followed: set[str] = set()
        self.release = threading.Event()
        self.release.set()

    def add(self, name: str, *lines: tuple[int, str], phase: str = "running") -> None:
        self.lines[name] = list(lines)
        spec = {"name": name, "app": {"app": "shop", "service": name.partition("-")[0]}}
        self.vms[name] = {"vm_id": name, "spec": spec, "phase": phase, "status": {}, "node": "n1", "placement": {"a": 1}}

    def request(self, vm_id: str, query: Mapping[str, str]) -> Iterator[bytes]:
        if vm_id in self.unreachable:
            raise UnavailableError("node n2 is unreachable", hint="")
        if query.get("since") == "soon":
            raise UsageError("since: not a time", hint="")
        yield b""
        stored = self.lines[vm_id][-int(query["tail"]) :] if int(query["tail"]) else []
        yield "".join(
            f"{format_time(at)} {text}\r\n" for at, text in stored if format_time(at) >= query.get("since", "")
        ).encode()
        if "follow" in query:
            self.followed.add(vm_id)
            self.release.wait()

    def read(self, *, lines: int = 200, follow: bool = False, since: str = "") -> Iterator[logs.LogLine]:
        def poll() -> list[Any]:
            return list(self.vms.values())

        return logs._Interleaver(self.request, since).run(poll(), lines, poll if follow else None)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(logs, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(logs, "HOLD_S", 0.005)
    yield (cluster := Cluster())
    cluster.release.set()


def take(lines: Iterator[logs.LogLine], count: int) -> list[str]:
    return [f"{line.vm}: {line.text}" for line in islice(lines, count)]


def test_past_lines_are_ordered_by_time_and_an_unreachable_node_is_reported(cluster: Cluster) -> None:
    cluster.add("web", (1, "old"), (20, "b"), (15, "after a clock step"))
    cluster.add("db", (10, "a"), (30, "c"), phase="stopped")
    cluster.add("cache")
    cluster.unreachable.add("cache")
    expected = ["db: a", "web: b", "web: after a clock step", "db: c", "cache: node n2 is unreachable"]
    assert take(cluster.read(lines=2), 9) == expected
    with pytest.raises(UsageError, match="since"):
        next(cluster.read(since="soon"))


@pytest.mark.parametrize("follow", [False, True])
def test_a_reader_that_fails_unexpectedly_does_not_pass_for_an_empty_log(cluster: Cluster, follow: bool) -> None:
    cluster.add("web", (1, "a"))
    del cluster.lines["web"]
    with pytest.raises(KeyError):
        next(cluster.read(follow=follow), None)


def test_following_continues_across_restarts_stand_ins_and_outages(cluster: Cluster) -> None:
    cluster.add("web", (5, "not asked for"), (5, "tick"))
    lines = cluster.read(lines=1, follow=True)
    assert take(lines, 1) == ["web: tick"]
    cluster.lines["web"] += [(5, "tick"), (9000, "rebooted")]
    assert take(lines, 2) == ["web: tick", "web: rebooted"]
    cluster.unreachable.add("web")
    assert take(lines, 1) == ["web: node n2 is unreachable"]
    cluster.add("web-next", (9001, "standing in"))
    assert take(lines, 1) == ["web-next: standing in"]
    del cluster.vms["web-next"]
    cluster.lines["web"].append((9002, "written meanwhile"))
    cluster.unreachable.clear()
    assert take(lines, 1) == ["web: written meanwhile"]


def test_vms_beyond_a_nodes_streams_are_polled(cluster: Cluster) -> None:
    cluster.release.clear()
    for number in range(logs.STREAM_COUNT_MAX + 1):
        cluster.add(f"web-{number}", (1, "a"))
    lines = cluster.read(follow=True)
    take(lines, len(cluster.vms))
    last = f"web-{logs.STREAM_COUNT_MAX}"
    for at in (2, 3):
        cluster.lines[last].append((at, str(at)))
        assert take(lines, 1) == [f"{last}: {at}"]
    assert last not in cluster.followed


def test_a_followed_line_is_not_repeated_under_its_earlier_stored_time() -> None:
    cursor = LogCursor()
    assert len(list(cursor.feed(f"{format_time(1000)} a\n{format_time(5040)} b\n".encode()))) == 2
    assert cursor.resume() == format_time(3040)
    assert list(cursor.feed(f"{format_time(5000)} b\n{format_time(5010)} lost\n".encode())) == [(5010, "lost")]


@given(strategies.lists(strategies.binary() | strategies.sampled_from([b"\n", b"0000-99-99T00:00:00.000Z ", b"x" * 40_000])))
def test_any_bytes_give_bounded_lines(pieces: list[bytes]) -> None:
    cursor = LogCursor()
    lines = [*(line for piece in pieces for line in cursor.feed(piece)), *cursor.finish()]
    assert all(len(text) <= LINE_SIZE_MAX_BYTES and "\n" not in text for _, text in lines)
    cursor.resume()
