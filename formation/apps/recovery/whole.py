"""All that `formation recover` and the dashboard's action do: one plan, one confirmation, and an examination of the result."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from formation.api.node import GET_STATUS, for_people
from formation.apps.engine.progress import Reporter
from formation.apps.recovery.dismissal import dismiss, plan_dismissals
from formation.apps.recovery.home import HomeRecovery, describe_setting, pending_entries, restore_setting
from formation.apps.recovery.ingress_role import lost_role, missing_role
from formation.apps.recovery.lost_machines import LostMachines, wait_until_losses_are_noticed
from formation.apps.recovery.outcome import Outcome, Shortfall, examine_home
from formation.apps.recovery.project_files import LostProjects
from formation.apps.recovery.saved_home import SavedHome
from formation.client.intents import Account
from formation.core.errors import UsageError
from formation.core.model.recovery import Part, part_of


class Recovery:
    """Making it changes nothing."""

    def __init__(
        self,
        account: Account,
        read_saved: Callable[[], SavedHome] | None,
        *,
        timeout_s: float | None = None,
        dismisses: bool = True,
        may_grant_access: bool = True,
        is_attended: bool = False,
    ) -> None:
        """Plan it.

        Args:
          read_saved: reads the backups at a location, for what the cluster lacks. It skips those of live machines.
          dismisses: whether the lost machines also leave a cluster that has kept its quorum.
          may_grant_access: otherwise no file is written, and an app that needs new access to the host stays down.
          is_attended: as for `HomeRecovery`.
        """
        self._account = account
        self._doubts = wait_until_losses_are_noticed(account.api)
        saved = read_saved() if read_saved else None
        self._lost = lost = LostMachines(account, saved, may_grant_access=may_grant_access, timeout_s=timeout_s)
        home = None
        if saved is not None:
            home = HomeRecovery(
                account,
                saved,
                lost_apps=lost.uncopied_apps,
                stranded_apps={item.app for item in lost.items},
                timeout_s=timeout_s,
                is_attended=is_attended,
            )
        self._home = home
        self._from_target = set(home.apps if home else ())
        has_saved_role = home is not None and any(each.part is Part.INGRESS for each in home.settings)
        self._role = None if has_saved_role else missing_role(account, lost_role(account))
        moving = {item.id for item in lost.items if not item.problem or item.app in self._from_target}
        self._dismissals = plan_dismissals(account, moving) if dismisses and not self.restarts_node else []
        has_loss = bool(self.restarts_node or lost.items or self._dismissals)
        self._projects = LostProjects(account, saved, skipped=self._from_target) if has_loss and may_grant_access else None
        if saved is None and not self.has_steps and any(part_of(key) is not Part.URLS for key in pending_entries(account)):
            raise UsageError("an earlier recovery is unfinished", hint="give its backups with --from LOCATION, or add --forget")

    @property
    def has_steps(self) -> bool:
        """Whether there is anything to confirm. Otherwise `apply` only examines the home."""
        from_target = self._home is not None and (self._home.apps or self._home.settings)
        return bool(self.restarts_node or self._lost.items or self._role or self._dismissals or from_target)

    @property
    def restarts_node(self) -> bool:
        """Whether the node moves to a successor of its cluster."""
        return self._lost.successor is not None

    @property
    def consequences(self) -> list[str]:
        """The lines of the plan that a takeover does not change. Those about the backups at a location are left out."""
        role = [describe_setting(self._role)] if self._role else []
        return [*self._lost.consequences(), *role, *(each.text for each in self._dismissals)]

    @property
    def warnings(self) -> list[str]:
        """What its owner should know before the answer."""
        unreadable = self._home.unreadable.items() if self._home else ()
        notes = self._home.notes if self._home else self._lost.unread_targets()
        failures = (f"{name} cannot come back: {error.message}" for name, error in unreadable)
        return [*self._doubts, *self._lost.warnings, *notes, *failures, *(self._projects.warnings if self._projects else ())]

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        yield from self._lost.describe(skipped=self._from_target)
        if self._projects is not None:
            yield from self._projects.describe()
        if self._home is not None:
            yield from self._home.describe()
        if self._role is not None:
            yield describe_setting(self._role)
        yield from (each.text for each in self._dismissals)

    def apply(self, report: Reporter, confirm: Callable[[Sequence[str]], bool]) -> Outcome:
        """Carry out the confirmed plan. `confirm` gets what a takeover has added to it, which is rare."""
        may_start = self._lost.take_over(report, confirm)
        # The cluster may have been taken over.
        signer = self._account.signer
        account = Account(self._account.api, lambda: signer)
        if self._home is not None:
            self._home.begin(account)
        if may_start:
            shortfalls = self._lost.apply(report, skipped=self._from_target)
        else:
            shortfalls = [Shortfall("the apps of the lost machine are not started yet", "formation recover")]
        if self._home is not None:
            shortfalls += self._home.apply(report)
        if self._projects is not None:
            shortfalls += self._projects.apply(report)
        if self._role is not None:
            shortfalls += restore_setting(account, self._role, report)
        for dismissal in self._dismissals:
            shortfalls += dismiss(account, dismissal, report)
        report("waiting", "", "the responses of the apps")
        outcome = examine_home(account)
        outcome.shortfalls[:0] = shortfalls
        for trouble in for_people(account.api.fetch(GET_STATUS)["warnings"]):
            if trouble.get("kind") not in (None, "recovery"):
                outcome.warnings.append(f"{trouble['text']} ({self._lost.fix_of(trouble)})")
        outcome.warnings += self._lost.next_steps()
        return outcome
