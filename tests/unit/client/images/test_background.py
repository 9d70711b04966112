"""Several pulls at once."""

import threading
from functools import partial

import pytest

from formation.client.connections import CURRENT_TRACKER
from formation.client.images.background import PULL_COUNT_MAX, BackgroundPulls
from formation.core.errors import NotFoundError


def test_pulls_run_at_once_and_report_in_order_in_the_callers_thread() -> None:
    names, together, reports = list(map(str, range(2 * PULL_COUNT_MAX))), threading.Barrier(PULL_COUNT_MAX, timeout=60), []

    def pull(name, report):
        together.wait()
        report(name)
        return name

    with BackgroundPulls({name: partial(pull, name) for name in names}, ()) as pulls:
        for name in names:
            assert pulls.result(name, lambda text: reports.append((text, threading.get_ident())), needs_all=True) == name
    assert reports == [(name, threading.get_ident()) for name in names]


def test_an_older_node_gets_one_pull_at_a_time() -> None:
    with BackgroundPulls({"a": lambda _: threading.get_ident()}, [{"name": "old", "version": "0.3.0"}]) as pulls:
        assert pulls.result("a", print, needs_all=True) == threading.get_ident()


def test_a_failure_ends_the_wait_for_another_pull_and_cancels_it() -> None:
    class Connection(threading.Event):
        def shutdown(self, _):
            self.set()

    def slow(_):
        CURRENT_TRACKER.get().add(connection)
        connection.wait(60)

    def mistyped(_):
        raise NotFoundError("no such image", hint="")

    connection = Connection()
    with BackgroundPulls({"slow": slow, "mistyped": mistyped}, ()) as pulls, pytest.raises(NotFoundError):
        pulls.result("slow", print, needs_all=True)
    assert connection.wait(60)
