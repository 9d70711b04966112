"""Autoscaling of a service on four real nodes with real guests."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from tests.e2e.conftest import Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

# Concurrent requests. Each makes the guest fork, which keeps an emulated CPU busy.
CLIENT_COUNT = 6


def running(formation: Commands) -> list[dict[str, Any]]:
    return [vm for vm in formation.json("vm", "list") if vm["phase"] == "running"]


@contextmanager
def load_on(url: str) -> Iterator[None]:
    """Request the page as fast as it is served."""
    is_over = threading.Event()

    def ask() -> None:
        while not is_over.is_set():
            try:
                with urlopen(url, timeout=10) as answer:
                    answer.read()
            except (URLError, OSError):
                # A busy guest may refuse some.
                is_over.wait(0.1)

    clients = [threading.Thread(target=ask, daemon=True) for _ in range(CLIENT_COUNT)]
    for client in clients:
        client.start()
    try:
        yield
    finally:
        is_over.set()
        for client in clients:
            client.join(timeout=15)


def test_a_service_scales_out_under_load_and_back_in(formation: Commands) -> None:
    """One replica runs when idle, and two on different nodes under load. The removed replica leaves nothing behind."""
    policy = ("--replicas", "1..2", "--target-cpu", "20", "--cooldown-out", "15s", "--cooldown-in", "30s")
    formation("vm", "create", "hello", "web", *policy)
    (first,) = running(formation)
    assert {vm["phase"] for vm in formation.json("vm", "list")} == {"running", "standby"}
    address, port = first["status"]["address"], first["status"]["ports"][0][2]
    with load_on(f"http://{address}:{port}/"):
        wait_for(lambda: len(running(formation)) == 2, what="a second replica", timeout_s=240)
    one, two = running(formation)
    assert one["node"] != two["node"]
    assert "web-2" in formation("vm", "show", "web").stdout

    wait_for(lambda: len(running(formation)) == 1, what="one replica again", timeout_s=240)
    (left,) = running(formation)
    gone = next(vm["vm_id"] for vm in (one, two) if vm["vm_id"] != left["vm_id"])
    wait_for(lambda: not list(formation.network.folder.glob(f"**/vms/{gone}")), what="its disk is gone")
    assert hypervisors_of(gone) == set()

    formation("vm", "delete", "web", "--yes")
    assert formation.json("vm", "list") == []
