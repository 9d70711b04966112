"""Keeps a laptop or a desktop from suspending while it runs a node.

The lock on `sleep` stops a desktop's idle timer. logind ignores it when the lid closes, so `handle-lid-switch` is locked too.
On battery there is no lock, because the laptop may be in a bag.

Source: https://systemd.io/INHIBITOR_LOCKS/
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from formation.packaging.manager import run

POWER_POLL_S = 10.0
# logind may be starting. If it still refuses after these, the cause is its policy, and `doctor` reports that.
ATTEMPT_COUNT_MAX = 6
_WHO = "Formation"
# `cat` ends when the node's end of its pipe closes, so even a killed node leaves no lock.
_COMMAND = ("systemd-inhibit", "--what=sleep:handle-lid-switch", f"--who={_WHO}", "--why=It runs apps and backups", "cat")
_ROOT = Path("/")

log = structlog.get_logger(__name__)


async def keep_awake(*, is_enabled: bool, root: Path = _ROOT, poll_s: float = POWER_POLL_S) -> None:
    """Hold the locks whenever the machine is on mains power. Return if they are not needed, or cannot be had."""
    if not (is_enabled and may_suspend(root)):
        return
    failure_count = 0
    while failure_count < ATTEMPT_COUNT_MAX:
        if not await trio.to_thread.run_sync(is_on_battery, root):
            has_held = await _hold_until_unplugged(root, poll_s)
            failure_count = 0 if has_held else failure_count + 1
        await trio.sleep(poll_s)
    log.warning("node.may_suspend", reason="systemd-inhibit is missing or was refused", hint="formation doctor")


def may_suspend(root: Path = _ROOT) -> bool:
    """Return whether the machine has a lid or a desktop, and its administrator has not turned suspending off."""
    units = root / "etc/systemd/system"
    if any(os.path.realpath(units / name) == os.devnull for name in ("sleep.target", "suspend.target")):
        return False
    return os.path.lexists(units / "display-manager.service") or any(root.glob("proc/acpi/button/lid/*"))


def is_on_battery(root: Path = _ROOT) -> bool:
    """Return whether a battery of the machine itself, not of a mouse, discharges while no charger is connected."""
    supplies = [each for each in root.glob("sys/class/power_supply/*") if _read(each / "scope") != "Device"]
    has_charger = any(_read(each / "type") != "Battery" and _read(each / "online") not in ("", "0") for each in supplies)
    return not has_charger and any(_read(each / "status") == "Discharging" for each in supplies)


def is_kept_awake() -> bool:
    """Return whether a node holds the locks. Raises HostError if logind cannot be asked."""
    return _WHO in run("systemd-inhibit", "--list", "--no-pager").split()


async def _hold_until_unplugged(root: Path, poll_s: float) -> bool:
    """Return False if the locks were refused or lost."""
    try:
        process = await trio.lowlevel.open_process(_COMMAND, stdin=subprocess.PIPE, start_new_session=True)
    except OSError:
        return False
    assert process.stdin is not None
    try:
        while not await trio.to_thread.run_sync(is_on_battery, root):
            with trio.move_on_after(poll_s):
                await process.wait()
                return False
        return True
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.stdin.aclose()
            await process.wait()


def _read(path: Path) -> str:
    with suppress(OSError):
        return path.read_text().strip()
    return ""
