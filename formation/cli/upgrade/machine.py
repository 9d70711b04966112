"""The steps that give this machine another version."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from formation.api.node import GET_STATUS
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.service import plan
from formation.cli.service.closing_ports import warn_of_restart
from formation.cli.service.runner import Runner, find_runner, own_socket
from formation.cli.upgrade.health import baseline
from formation.cli.upgrade.level import check_way_back
from formation.cli.upgrade.rehearsal import rehearse
from formation.cli.upgrade.switch import Switch, restore_units
from formation.core.errors import ConflictError, DeniedError, FormationError, InterruptedByUserError, NotFoundError, UsageError
from formation.packaging.installation import PREVIOUS, Copy, Installation, Origin
from formation.packaging.location import CURRENT, MODULE_ARGUMENTS
from formation.packaging.manager import Manager
from formation.packaging.versions import git
from formation.packaging.versions.builder import Builder
from formation.packaging.versions.origin import code_digest, own_origin
from formation.packaging.versions.programs import run
from formation.packaging.versions.wheel import Wheel
from formation.releases import release_of

# A Raspberry Pi starts a node in a minute, and then catches up with its cluster.
TIMEOUT_S = 300.0


@dataclass(frozen=True, kw_only=True)
class Machine:
    """Methods raise FormationError. The node is then as it was, unless the error says otherwise."""

    cli: Cli
    installation: Installation
    scratch: Path
    timeout_s: float
    is_sure: bool
    """Go on without a way back, if the running version can no longer be installed."""

    @cached_property
    def origin(self) -> Origin:
        """The program that the user has run, or else the one that the installation was made from."""
        own, recorded = own_origin(), self.installation.origin()
        if recorded and (own is None or (own.prefix, own.clone) == (recorded.prefix, recorded.clone)):
            return recorded
        return own or Origin(prefix=sys.prefix)

    @cached_property
    def builder(self) -> Builder:
        """It copies packages from the environments that this machine has."""
        copies = filter(None, map(self.installation.copy, (CURRENT, PREVIOUS)))
        donors = (Path(sys.prefix), *(copy.path for copy in copies), Path(self.origin.prefix))
        return Builder(self.scratch, tuple(dict.fromkeys(donors)))

    @cached_property
    def origin_wheel(self) -> Wheel:
        """The code that the origin has now."""
        return self.builder.wheel_of_origin(self.origin)

    def new_origin_wheel(self) -> Wheel | None:
        """Return the origin's code if the machine has no version, or the user has changed that code since the last upgrade."""
        if self.installation.copy() is None:
            return self.origin_wheel
        if code_digest(self.origin) == self.origin.seen_digest:
            return None
        try:
            return None if self._is_origin_behind() else self.origin_wheel
        except NotFoundError:
            # The installed version does not need its clone.
            return None

    def wheel_of(self, source: str | None, tag: str | None, *, node_version: str = "") -> Wheel:
        """Return the version that the arguments of `formation upgrade` name. A laptop knows only the `node_version`."""
        if source is None and tag is None:
            if self._is_origin_behind(node_version):
                place, version = self.origin.clone or self.origin.prefix, self.origin_wheel.identity.version
                raise ConflictError(
                    f"{place} has version {version}, which is older than the installed one",
                    hint="update it first, or name a SOURCE; to go back, run formation upgrade --undo",
                )
            return self.origin_wheel
        if not (source := source or self.origin.clone):
            raise UsageError("Formation was not installed from a clone", hint=f"formation upgrade URL --tag {tag}")
        return self.builder.wheel_of(source, tag)

    def upgrade(self, wheel: Wheel, *, restarts_unchanged: bool = True) -> bool:
        """Install a version and switch to it. Return whether the node was restarted.

        Args:
          restarts_unchanged: also restart a node that has this version, but does not run from its copy.
        """
        with self._locked():
            runner = find_runner(self.cli, self.installation.launcher)
            new = self._copy_of(wheel)
            old = self._running_copy(new) if runner else self.installation.copy()
            self.installation.note_origin(msgspec.structs.replace(self.origin, seen_digest=code_digest(self.origin)))
            pid = plan.running_node(self.cli)
            if old == new and not (restarts_unchanged and pid and not new.runs(pid)):
                self.installation.make_current(new)
                if restarts_unchanged:
                    self.cli.out.remark("This machine already has that version.")
                return False
            self._switch(runner, old, new)
            return runner is not None

    def undo(self) -> None:
        """Return to the previous version."""
        with self._locked():
            current, previous = self.installation.copy(), self.installation.copy(PREVIOUS)
            if previous is None or previous == current:
                raise NotFoundError(
                    "this machine has no previous version", hint="formation upgrade --tag TAG installs any version of the clone"
                )
            self._switch(find_runner(self.cli, self.installation.launcher), current, previous)
            self.installation.point(PREVIOUS, None)

    def _is_origin_behind(self, node_version: str = "") -> bool:
        """An upgrade from a wheel, a URL or another machine leaves the origin as it was."""
        current, offered = self.installation.copy(), self.origin_wheel.identity.version
        return release_of(offered) < max(release_of(node_version), release_of(current.identity.version if current else ""))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        data_dir = self.cli.path("node.data_dir")
        with suppress(FileNotFoundError):
            if data_dir.stat().st_uid != os.geteuid():
                raise DeniedError(f"another user owns {data_dir}", hint="run the command as the user that runs the node")
        if not self.cli.path("node.manifest").exists():
            raise NotFoundError(
                f"this user has no node here: {self.cli.path('node.manifest')} does not exist",
                hint="run the command as the user that runs the node, and with its --config",
            )
        with self.installation.locked():
            record = self.installation.last_upgrade()
            if record and record.units:
                # A power cut has ended that switch.
                if record.outcome != "done":
                    restore_units(record)
                self.installation.note_upgrade(msgspec.structs.replace(record, units={}))
            if current := self.installation.copy():
                self.installation.make_current(current)
            # What an interrupted installation has left may take the space that this one needs.
            self.installation.prune()
            try:
                yield
            finally:
                self.installation.prune()

    def _copy_of(self, wheel: Wheel) -> Copy:
        if (current := self.installation.copy()) is None or current.identity != wheel.identity:
            self.cli.out.remark(f"Installing {wheel.identity.label} in {self.installation.versions}.")
        copy = self.builder.copy_of(wheel, self.installation)
        if current and current.identity == copy.identity and current != copy:
            self.cli.out.remark(f"Installed {copy.identity.label} again, because its files or its Python have changed.")
        return copy

    def _running_copy(self, new: Copy) -> Copy | None:
        """Return the version to switch back to. A node that has run from its origin until now needs a copy of that code."""
        if current := self.installation.copy():
            return current
        try:
            wheel = self._running_wheel()
            return new if wheel.identity == new.identity else self._copy_of(wheel)
        except FormationError as error:
            problem = f"there is no way back if {new.identity.label} fails: {error.message}"
            refusal = UsageError(problem, hint=f"{error.hint}; --yes upgrades anyway")
            if self.is_sure:
                self.cli.out.warn(problem)
            elif not is_confirmed(self.cli, f"Warning: {problem}\nUpgrade anyway?", refusal=refusal):
                raise InterruptedByUserError("the upgrade was cancelled", hint=error.hint) from None
            return None

    def _running_wheel(self) -> Wheel:
        try:
            node = replace(self.cli).own_client.fetch(GET_STATUS)["node"]
        except FormationError:
            # A node that is down would start with the origin's code.
            return self.origin_wheel
        clone, version = self.origin.clone, node["version"]
        if clone and (commit := git.earlier_commit(Path(clone), version, at_s=time.time() - node["uptime_s"])):
            return self.builder.wheel_of(clone, commit)
        if version != self.origin_wheel.identity.version:
            raise ConflictError(
                f"the files of the running version {version} have been replaced",
                hint=f"to have a way back, first run formation upgrade URL --tag TAG for version {version}",
            )
        return self.origin_wheel

    def _switch(self, runner: Runner | None, old: Copy | None, new: Copy) -> None:
        has_way_back = old not in (None, new)
        if old is not None and has_way_back:
            self._make_current(old)
        self._check_state(old, new)
        if runner is not None and not has_way_back and new.can_upgrade:
            # Nothing could take over from a version that fails, so the running node stays until this one has proved itself.
            rehearse(self.cli, new, timeout_s=self.timeout_s)
        if runner is None or not has_way_back:
            self._make_current(new)
            self.installation.keep_as_previous(old, new)
        if runner is None:
            self.cli.out.remark(f"The node is not running, and will use {new.identity.label} at its next start.")
            return
        warn_of_restart(self.cli)
        Switch(
            cli=self.cli,
            installation=self.installation,
            runner=runner,
            old=old,
            new=new,
            before=baseline(self.cli),
            timeout_s=self.timeout_s,
            write_units=lambda copy: self._write_units(copy.command) if copy.can_upgrade else None,
        ).run()

    def _make_current(self, copy: Copy) -> None:
        """Whatever starts the node from now on finds this version."""
        self.installation.make_current(copy)
        if not plan.uses_launcher(Manager(os.geteuid()), self.installation.launcher):
            self._write_units((sys.executable, *MODULE_ARGUMENTS))

    def _check_state(self, old: Copy | None, new: Copy) -> None:
        if old is None or release_of(new.identity.version) < release_of(old.identity.version):
            check_way_back(self.cli, new.identity.version)
        if new.can_upgrade:
            check_version(self.cli, new.command, new.identity.label)

    def _write_units(self, program: Sequence[str]) -> None:
        if not plan.has_service(self.cli):
            return
        command = (*program, "node", "install", "--units-only", *plan.config_options(self.cli))
        run(*command, what="cannot write the service's units", hint="see formation node install --dry-run", cwd=None)


@contextmanager
def this_machine(cli: Cli, *, timeout_s: float = TIMEOUT_S, is_sure: bool) -> Iterator[Machine]:
    """Yield the machine, with a client for its own node whatever the context is."""
    local = replace(cli, host=str(own_socket(cli)), context=None, on="")
    with TemporaryDirectory(prefix="formation-upgrade-", ignore_cleanup_errors=True) as scratch:
        yield Machine(
            cli=local, installation=Installation.of_user(), scratch=Path(scratch), timeout_s=timeout_s, is_sure=is_sure
        )


def check_version(cli: Cli, program: Sequence[str], label: str) -> None:
    """Have a version open a copy of the state, and load what it needs to switch back. Raises HostError."""
    cli.out.remark(f"Opening a copy of the node's state with {label}.")
    hint = "the node still runs as before; formation doctor checks the original"
    for words, what in ((("node", "--check"), "open the node's state"), (("upgrade", "--status"), "run formation upgrade")):
        run(*program, *words, *plan.config_options(cli), what=f"{label} cannot {what}", hint=hint, cwd=None)
