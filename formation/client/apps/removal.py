"""Takes an app down."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from formation.client.apps.data.history import path_volumes
from formation.client.apps.engine.deployer import Deployer
from formation.client.apps.planning.observed import Observed
from formation.client.apps.planning.planner import plan_removal
from formation.client.apps.planning.targets import deletable_volumes
from formation.client.apps.progress import OnProgress, Reporter
from formation.client.apps.records import list_apps
from formation.client.apps.session import Session
from formation.client.volumes import Volumes
from formation.core.app import NOT_REVERTED, REASON_LENGTH_MAX, Outcome
from formation.core.errors import ConflictError, UsageError
from formation.core.event.apps import AppConcluded, AppRemoved
from formation.core.model.activity import release_key


@dataclass(frozen=True, slots=True, kw_only=True)
class Removal:
    """What taking an app down deletes and keeps."""

    name: str
    vms: tuple[str, ...]
    deleted_volumes: tuple[str, ...]
    kept_volumes: tuple[str, ...]
    losses: tuple[str, ...]
    """The volumes and snapshots that someone added to its VMs by hand, and that are deleted with them."""
    forgets_history: bool
    paths: Mapping[str, str] = field(default_factory=dict)
    """The volumes of bind mounts, which stay as they do in Docker, with their paths if those are known."""
    observed: Observed = field(repr=False)


def prepare_removal(session: Session, *, volumes: bool, named: Collection[str] = ()) -> Removal:
    """Find out what `remove` would do. Nothing is changed.

    Args:
      named: the named volumes of the app's files, which a release of version 0.2.0 does not tell from those of bind mounts.
    """
    observed = session.observe()
    deleted = deletable_volumes(observed, list_apps(session.api, session.owner)) if volumes else []
    paths = {name: path for name, path in path_volumes(observed, named=named).items() if name in observed.volumes}
    deleted = [name for name in deleted if name not in paths]
    return Removal(
        name=session.name,
        vms=tuple(vm.spec.name for vm in observed.members()),
        deleted_volumes=tuple(deleted),
        kept_volumes=tuple(name for name in observed.own_volumes if name not in deleted),
        losses=plan_removal(observed).losses,
        paths=paths,
        # The releases say where the data of each path is.
        forgets_history=volumes and not paths,
        observed=observed,
    )


def remove(
    session: Session, removal: Removal, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None
) -> Removal:
    """Take an app down. Repeating an interrupted removal completes it."""
    if removal.losses and not yes:
        raise UsageError(f"this would delete {', '.join(removal.losses)}; nothing was changed", hint="confirm it with yes=True")
    observed, report = removal.observed, Reporter(on_progress)
    number = observed.number
    mark_removed(session, observed)
    deployer = Deployer(session, report, number=number, timeout_s=timeout_s, is_removal=True)
    # The second pass finds a VM that such an `up` was just creating.
    for _ in range(2):
        plan = plan_removal(session.observe())
        if unseen := set(plan.losses) - set(removal.losses):
            raise ConflictError(f"this would now also delete {min(unseen)}", hint="run the command again")
        deployer.apply(plan)
    session.put(release_key(session.name), None)
    for name in removal.deleted_volumes:
        deployer.check_is_newest()
        with report.task("", f"deleted volume {name}"):
            Volumes(session.api, lambda: session.signer).remove(name)
    if removal.forgets_history and observed.app is not None:
        session.submit(AppRemoved(name=session.name, after=number), session.owner)
    return removal


def mark_removed(session: Session, observed: Observed) -> None:
    """Record that an app is down. This comes before its VMs are deleted, because it stops an `up` that is in progress."""
    if observed.releases and (newest := observed.releases[-1]).outcome is not Outcome.REMOVED:
        reason = newest.reason
        if reason and newest.outcome is Outcome.FAILED:
            reason = reason[: REASON_LENGTH_MAX - len(NOT_REVERTED)] + NOT_REVERTED
        event = AppConcluded(name=session.name, number=newest.number, outcome=Outcome.REMOVED, reason=reason)
        session.submit(event, session.owner)
