"""Takes an app down."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from formation.apps.clones.record import clone_status
from formation.apps.deploy.data.history import path_volumes
from formation.apps.deploy.data.move_record import forget_move
from formation.apps.deploy.network.networks import forget_names
from formation.apps.deploy.one_offs import delete_one_offs, spent_ids
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.records import get_workflow, list_apps
from formation.apps.engine.removal import KIND, RemovalRequest, run_removal, take_down
from formation.apps.engine.scopes import change_scope
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import attach, await_update, carry_out, restriction_of, running_change
from formation.apps.planning.observed import Observed, service_of
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_removal
from formation.apps.planning.targets import deletable_volumes
from formation.apps.updates.control import forget_logins
from formation.apps.updates.rejections import forget_rejections
from formation.core.errors import UsageError
from formation.core.event.apps import AppRemoved
from formation.core.model.workload.workflow import change_name
from formation.core.own_names import own_volume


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

    def describe_losses(self, *, with_volumes: bool = True) -> list[str]:
        """Name the data that it deletes."""
        volumes = self.deleted_volumes if with_volumes else ()
        return [
            *(f"volume {own_volume(name, self.observed.origins)}" for name in volumes),
            *(describe_loss(loss, self.observed) for loss in self.losses),
        ]


def prepare_removal(
    session: AppSession, *, volumes: bool, bind_mounts: bool = False, named: Collection[str] = (), is_whole: bool = True
) -> Removal:
    """Find out what `remove` would do. Nothing is changed.

    Args:
      bind_mounts: `volumes` also deletes those of bind mounts.
      named: the named volumes of the app's files, which a release of version 0.2.0 does not tell from those of bind mounts.
      is_whole: false if the result is to be narrowed to some services.
    """
    observed = session.observe()
    # No `up` could bring a clone back, so its data always goes with it.
    clone = clone_status(session.api, observed.app) if observed.app and is_whole else None
    kept_clone = [f"the kept clone {session.name}"] if clone and clone["is_kept"] else []
    volumes = volumes or clone is not None
    deleted = deletable_volumes(observed, list_apps(session.api, session.owner)) if volumes else []
    paths = {name: path for name, path in path_volumes(observed, named=named).items() if name in observed.volumes}
    if bind_mounts:
        paths = {name: path for name, path in paths.items() if name not in deleted}
    deleted = [name for name in deleted if name not in paths]
    return Removal(
        name=session.name,
        vms=tuple(vm.spec.name for vm in observed.members()),
        deleted_volumes=tuple(deleted),
        kept_volumes=tuple(name for name in observed.own_volumes if name not in deleted),
        losses=(*plan_removal(observed).losses, *kept_clone),
        paths=paths,
        # The releases say where the data of each path is.
        forgets_history=volumes and not paths,
        observed=observed,
    )


def remove(
    session: AppSession, removal: Removal, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None
) -> Removal:
    """Take an app down. Repeating an interrupted removal completes it."""
    if removal.losses and not yes:
        losses = ", ".join(removal.describe_losses(with_volumes=False))
        raise UsageError(f"this would delete {losses}; nothing was changed", hint="confirm it with yes=True")
    report = Reporter(on_progress)
    await_update(session, report)
    observed = session.observe()
    # An update changes only images, so what was confirmed still holds.
    newer = [each for each in observed.releases if each.number > removal.observed.number]
    if newer and all(each.is_unattended for each in newer):
        removal = replace(removal, observed=observed)
    start_removal(session, report, removal_request(removal, timeout_s), removal.observed)
    if removal.forgets_history:
        # A node of version 0.4.0 does not do this itself.
        forget_logins(session)
        forget_rejections(session)
        forget_move(session)
        forget_names(session, removal.observed)
    return removal


def removal_request(
    removal: Removal, timeout_s: float | None = None, *, services: frozenset[str] | None = None
) -> RemovalRequest:
    """Describe a confirmed removal for its runner."""
    return RemovalRequest(
        number=removal.observed.number,
        services=services,
        deleted_volumes=removal.deleted_volumes,
        losses=removal.losses,
        forgets_history=removal.forgets_history,
        timeout_s=timeout_s,
    )


def start_removal(session: AppSession, report: Reporter, request: RemovalRequest, observed: Observed) -> None:
    """Sign a removal, unless the nodes are carrying it out already, and follow it to its end."""
    running = running_change(session, KIND, RemovalRequest)
    if running and running[1] == request:
        attach(session, report, running[0])
        return
    is_whole = request.services is None
    leaving = (vm for vm in observed.one_offs() if request.services is None or service_of(vm.spec) in request.services)
    delete_one_offs(session, spent_ids(leaving))
    if not is_whole and _has_active_change(session):
        # A new workflow would end that change halfway.
        take_down(session, report, request)
        return
    events = [AppRemoved(name=session.name, after=request.number)] if request.forgets_history else []
    carry_out(
        session,
        report,
        run_removal,
        kind=KIND,
        request=request,
        scope=change_scope(observed, None, events=events, deleted_volumes=request.deleted_volumes),
        after=request.number,
        only_on=restriction_of([vm.spec for vm in observed.members()]),
        is_exclusive=is_whole,
    )


def _has_active_change(session: AppSession) -> bool:
    workflow = get_workflow(session.api, session.owner, change_name(session.name))
    return workflow is not None and workflow.is_active
