"""Keeps the undo of an update from losing a library's file.

A new version may move a file from a library into its own data, which the undo takes back. So what it removes during its trial
is kept. That is discarded once the release is applied, and put back in every other case.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.app import Outcome
from formation.core.errors import FormationError, HostError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.model.workload.gate import closes_gate
from formation.core.model.workload.workflow import update_name
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.core.spec.mirrors import written_folders
from formation.core.workflows.update_history import Stage, read_history
from formation.vmm.dependencies import State
from formation.vmm.devices.folders.removed_files import Action, Request, carry_out
from formation.vmm.disks.mirrors.service import Mirrors

log = structlog.get_logger(__name__)

POLL_S = 5.0
RETRY_S = 300.0


class _Trial(msgspec.Struct, frozen=True, kw_only=True):
    """A folder in which a VM's removed files may be kept."""

    owner: str
    app: str
    release: int
    vm_id: str
    share: str


@dataclass(eq=False, repr=False, kw_only=True)
class FolderTrials:
    """The trials in this node's folders. `path` stores them, because an update goes on when a node restarts."""

    state: State
    mirrors: Mirrors
    path: Path
    _lock: trio.Lock = field(default_factory=trio.Lock)
    _begun: set[_Trial] = field(default_factory=set)

    def __post_init__(self) -> None:
        try:
            self._trials = msgspec.json.decode(self.path.read_bytes(), type=set[_Trial])
        except (OSError, msgspec.DecodeError):
            self._trials = set()

    async def run(self) -> None:
        """End the trials that are over, until cancelled."""
        while True:
            failures = await self._end_finished()
            await trio.sleep(RETRY_S if failures else POLL_S)

    async def prepare(self, record: VmRecord) -> None:
        """Call this before a service starts. Raises `HostError`, whose message is what the service must wait for."""
        if record.spec.app is None or not (shares := written_folders([record.spec])):
            return
        owner, app, vm_id = record.owner, record.spec.app.app, enclosing_vm_id(record)
        for trial, error in (await self._end_finished(of=(owner, app))).items():
            if trial.share in shares and self._action_for(trial) is Action.PUT_BACK:
                raise HostError(f"the files that an undone update has removed from a host folder: {error.message}")
        if self._stage(owner, app) is not Stage.APPLY or (found := self.state.view.app(owner, app)) is None:
            return
        for share in sorted(shares - self.mirrors.state_shares(vm_id)):
            trial = _Trial(owner=owner, app=app, release=found.releases[-1].number, vm_id=vm_id, share=share)
            async with self._lock:
                if trial not in self._begun:
                    await self._begin(trial)

    async def _begin(self, trial: _Trial) -> None:
        try:
            await self._store(self._trials | {trial})
            await self._act(trial, Action.KEEP)
        except FormationError as exc:
            raise HostError(f"a place for the files that its update removes: {exc.message}") from exc
        self._begun.add(trial)

    async def _end_finished(self, *, of: tuple[str, str] | None = None) -> dict[_Trial, FormationError]:
        """Return those that could not be ended."""
        failures = {}
        for trial in [each for each in self._trials if of in (None, (each.owner, each.app))]:
            async with self._lock:
                if trial not in self._trials or (action := self._action_for(trial)) is Action.KEEP:
                    continue
                try:
                    self._begun.discard(trial)
                    await self._act(trial, action)
                    await self._store(self._trials - {trial})
                except FormationError as exc:
                    log.warning("folder.trial_not_ended", app=trial.app, error=exc.message, hint=exc.hint)
                    failures[trial] = exc
        return failures

    def _action_for(self, trial: _Trial) -> Action:
        app = self.state.view.app(trial.owner, trial.app)
        outcome = next((each.outcome for each in (app.releases if app else ()) if each.number == trial.release), None)
        if outcome is Outcome.APPLYING and self._stage(trial.owner, trial.app) in (Stage.APPLY, Stage.RESUME):
            return Action.KEEP
        return Action.DISCARD if outcome is Outcome.APPLIED else Action.PUT_BACK

    def _stage(self, owner: str, app: str) -> Stage | None:
        workflow = self.state.view.workflow(owner, update_name(app))
        attempt = read_history(workflow).attempt if workflow is not None and closes_gate(workflow) else None
        return None if attempt is None else attempt.stage

    async def _act(self, trial: _Trial, action: Action) -> None:
        offers = self.mirrors.offers
        if offers is None or (offer := offers.offer_of(trial.owner, trial.share)) is None:
            raise HostError("a host folder is no longer offered", hint="formation folder list")
        owners, _ = await offers.examine(offer)
        request = Request(
            action=action, share=trial.share, path=offer.path, owners=owners, vm_id=trial.vm_id, release=trial.release
        )
        await trio.to_thread.run_sync(carry_out, request)

    async def _store(self, trials: set[_Trial]) -> None:
        with disk_errors(self.path):
            await trio.to_thread.run_sync(lambda: replace_durably(self.path, msgspec.json.encode(trials), mode=0o600))
        self._trials = trials
