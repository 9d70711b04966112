"""The suspend locks, with a directory in place of the machine and a script in place of systemd-inhibit."""

import os
from functools import partial

import pytest
import trio

from formation.packaging.awake import ATTEMPT_COUNT_MAX, is_on_battery, keep_awake, may_suspend


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    write(tmp_path / "proc/acpi/button/lid/LID/state", "open")
    write(tmp_path / "calls", "")
    write(tmp_path / "systemd-inhibit", f"#!/bin/sh\ncd {tmp_path}; echo $$ >>calls; [ ! -e denied ] && exec cat\n")
    (tmp_path / "systemd-inhibit").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return tmp_path


def locks(laptop):
    """Return for each lock that was requested whether it is held."""
    return [os.path.exists(f"/proc/{pid}") for pid in (laptop / "calls").read_text().split()]


async def test_the_lock_is_held_only_on_mains_power_and_while_the_node_runs(laptop):
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(keep_awake, is_enabled=True, root=laptop, poll_s=0.01))
            for status, expected in (("Full", [True]), ("Discharging", [False]), ("Charging", [False, True])):
                write(laptop / "sys/class/power_supply/BAT0/status", status)
                while locks(laptop) != expected:  # noqa: ASYNC110 - another process takes the lock
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert locks(laptop) == [False, False]


@pytest.mark.parametrize(("is_enabled", "count"), [(True, ATTEMPT_COUNT_MAX), (False, 0)])
async def test_a_refused_lock_is_given_up(laptop, is_enabled, count):
    write(laptop / "denied", "")
    await keep_awake(is_enabled=is_enabled, root=laptop, poll_s=0.01)
    assert len(locks(laptop)) == count


def test_a_server_needs_no_lock_and_a_mouse_is_not_its_battery(tmp_path):
    write(tmp_path / "sys/class/power_supply/mouse/status", "Discharging")
    write(tmp_path / "sys/class/power_supply/mouse/scope", "Device")
    assert not may_suspend(tmp_path)
    assert not is_on_battery(tmp_path)
