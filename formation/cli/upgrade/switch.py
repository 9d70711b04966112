"""Restarts the node with another version, and returns to the old one unless the new one passes its checks.

Three things can end a switch early, and each has its own way back:

- after an error or Ctrl-C, this process switches back;
- if it is killed, as when its terminal closes, a forked standby process does;
- after a power cut, the launcher finds the lock free, and starts the old version.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from formation.cli.framework.context import Cli
from formation.cli.service import plan
from formation.cli.service.runner import Runner
from formation.cli.upgrade.health import STABLE_S, Health, watch
from formation.cli.upgrade.standby import standby
from formation.core.errors import FormationError, HostError, InterruptedByUserError
from formation.packaging.installation import CANDIDATE, Copy, Installation, UpgradeRecord
from formation.packaging.location import CURRENT
from formation.packaging.manager import Manager
from formation.packaging.units import UNITS

# The old version has proved itself, so this only spaces out the runs of `doctor`.
_OLD_STABLE_S = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """The caller holds the installation's lock, and `old` is its current version."""

    cli: Cli
    installation: Installation
    runner: Runner
    old: Copy | None
    """None if there is no way back."""
    new: Copy
    before: Health
    timeout_s: float
    write_units: Callable[[Copy], None]
    """Has a version write the service's units."""

    def run(self) -> None:
        """Make `new` the current version. Raises HostError if it has failed."""
        manager = Manager(os.geteuid())
        record = UpgradeRecord(
            old=self.old.identity if self.old else None,
            new=self.new.identity,
            at_ms=time.time_ns() // 1_000_000,
            outcome="checking",
            units={name: manager.read(name) or "" for name in UNITS if manager.is_ours(name)},
        )
        with standby(lambda: self._switch_back(msgspec.structs.replace(record, outcome="interrupted"))):
            try:
                reason = self._try(record)
            except FormationError as error:
                reason = error.message
            except KeyboardInterrupt:
                outcome = "" if self.old in (None, self.new) else ", so the node is starting with its old version"
                raise InterruptedByUserError(f"interrupted{outcome}", hint="formation status --wait 1m") from None
            if not reason:
                self._keep(record)
            elif self.old in (None, self.new):
                self.installation.note_upgrade(msgspec.structs.replace(record, outcome="failed", reason=reason, units={}))
                self.installation.point(CANDIDATE, None)
            else:
                self._switch_back(msgspec.structs.replace(record, outcome="undone", reason=reason))
        if reason:
            raise self._failure(reason)

    def _try(self, record: UpgradeRecord) -> str:
        self.installation.point(CANDIDATE, self.new.path)
        self.installation.note_upgrade(record)
        self.write_units(self.new)
        self.cli.out.remark(f"Restarting the node with {self.new.identity.label}. Its apps keep running.")
        self.runner.restart()
        self.cli.out.remark(f"Checking the node and its apps for {STABLE_S:.0f} s.")
        return self._watch(self.new, STABLE_S)

    def _keep(self, record: UpgradeRecord) -> None:
        self.installation.point(CURRENT, self.new.path)
        self.installation.keep_as_previous(self.old, self.new)
        self.installation.note_upgrade(msgspec.structs.replace(record, outcome="done", units={}))
        self.installation.point(CANDIDATE, None)

    def _switch_back(self, record: UpgradeRecord) -> None:
        """Print nothing, because the terminal may be gone."""
        self.installation.point(CANDIDATE, None)
        if self.installation.copy() == self.new:
            # Either the checks have passed, or there is no other version.
            return
        try:
            restore_units(record)
            self.installation.note_upgrade(msgspec.structs.replace(record, units={}))
        finally:
            # The node must return even if the disk is full.
            self.runner.restart()

    def _failure(self, reason: str) -> HostError:
        failed = f"{self.new.identity.label} has failed its check: {reason}"
        if self.old is None or self.old == self.new:
            return HostError(failed, hint="there is no other version to return to; install one with formation upgrade SOURCE")
        self.cli.out.remark(f"Switching back to {self.old.identity.label}.")
        if problem := self._watch(self.old, _OLD_STABLE_S):
            return HostError(
                f"{failed}\n{self.old.identity.label} is in use again, but: {problem}",
                hint="formation doctor and formation node logs show more",
            )
        return HostError(
            f"{failed}\nThe node runs {self.old.identity.label} again, and has passed the same check.",
            hint="the node's log has the details, and formation bugreport collects them for a report",
        )

    def _watch(self, copy: Copy, stable_s: float) -> str:
        def wrong_program() -> str:
            pid = plan.lock_holder(self.cli.path("node.data_dir") / "lock")
            return "" if pid and copy.runs(pid) else f"the node was not started through {self.installation.launcher}"

        return watch(
            self.cli, self.runner, self.before, wrong_program=wrong_program, timeout_s=self.timeout_s, stable_s=stable_s
        )


def restore_units(record: UpgradeRecord) -> None:
    """Give the service the units that it had before a switch. Raises HostError."""
    manager = Manager(os.geteuid())
    changed = {name: text for name, text in record.units.items() if manager.is_ours(name) and manager.read(name) != text}
    for name, text in changed.items():
        manager.write(name, text)
    if changed:
        manager.control("daemon-reload")
