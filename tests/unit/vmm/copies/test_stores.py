"""Scans of many stores at once, in real threads."""

import threading
from types import SimpleNamespace

import trio
from trio.testing import wait_all_tasks_blocked

from formation.vmm.copies import stores


async def test_scans_of_many_sets_leave_threads_for_the_rest_of_the_node(tmp_path, monkeypatch):
    disk, limiter = threading.Event(), trio.to_thread.current_default_thread_limiter()
    monkeypatch.setattr(stores, "_is_whole", lambda *_: disk.wait())
    held = stores.Stores(SimpleNamespace(folder=tmp_path, now_ms=lambda: 0))
    async with trio.open_nursery() as nursery:
        for letter in "abcdefgh":
            for other in "abcdefgh":
                nursery.start_soon(held.is_whole, f"vm-{letter}{other * 15}", bytes(32))
        await wait_all_tasks_blocked()
        borrowed_count = limiter.borrowed_tokens
        disk.set()
    assert borrowed_count == 0
