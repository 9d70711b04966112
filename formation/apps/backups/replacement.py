"""Replaces an app's volumes, and deploys a release on them. Any runner can resume it at any step.

Rules:
1. The journal says that the volumes are replaced before any service starts on them, so no later turn replaces them again.
2. Until then, the app's record and data are unchanged, and a failure brings the app back as it was.
3. After that, the only way is forward, because the former release may be unable to read the data.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from formation.api.backups import GET_BACKUPS
from formation.api.volumes import ShownVolume
from formation.apps.backups.partial import container_stops, kept_app_vms, present_target, replaced_part
from formation.apps.engine.deployer import Deployer, SupersededError
from formation.apps.engine.removal import mark_removed
from formation.apps.engine.request import ReleaseRequest, release_request
from formation.apps.engine.rollout import LAST_RETURN_WAIT_S, RETURN_POLL_S, RETURN_WAIT_S, Rollout
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import Turn
from formation.apps.planning.containers import detach_volumes
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_release, plan_removal
from formation.apps.planning.steps import Plan, StartVm, Target
from formation.client.copies.lookup import is_reachable, time_text
from formation.client.intents import now_ms
from formation.client.volumes import Volumes
from formation.core.errors import ConflictError, FormationError, QuorumError, UnavailableError, error_from_code
from formation.core.event import Event
from formation.core.event.apps import AppReleased
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.core.model.copies import PointRef
from formation.core.workflows.journal import Journal

UNDO_ENTRY = "undo"
"""Names the command that brings back the replaced data, in the journal."""
_AGAIN = "run the command again"


class DataLostError(FormationError):
    """A machine that has the new data has not returned."""


class ReplacementRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What `Replacement` does."""

    after: int
    """The app's newest release when the request was made."""
    volumes: tuple[RestoredVolume, ...]
    release: ReleaseRequest
    """Without an event, the present release stays, and its untouched services keep running."""
    way_back: ReleaseRequest | None
    """Repairs the app as it was. None: it was not running."""
    undo_command: str = ""
    """With a time after it, this command brings back the replaced data."""

    @property
    def events(self) -> list[Event]:
        """The events that its workflow's scope must permit."""
        return [VolumesRestored(volumes=self.volumes), *self.release.events]


def replacement_request(
    target: Target,
    observed: Observed,
    event: AppReleased | None,
    volumes: Sequence[RestoredVolume],
    *,
    timeout_s: float | None = None,
    command: str = "",
    undo_command: str = "",
    goes_back: bool = True,
    project: str = "",
) -> ReplacementRequest:
    """Describe how an app gets new data and a target, which `event` records."""
    release = release_request(target, observed, event, timeout_s=timeout_s, command=command, project=project)
    present = present_target(observed, untouched=() if event else target.untouched) if goes_back else None
    return ReplacementRequest(
        after=observed.number,
        volumes=tuple(volumes),
        release=replace(release, working=0, takes_over=False, restarts={}),
        way_back=None if present is None else release_request(present, observed, None, timeout_s=timeout_s),
        undo_command=undo_command,
    )


class Replacement:
    """One turn's part of a request.

    Args:
      session, journal: those of the turn, unless this is only a part of its workflow.
      while_stopped: called after the volumes are replaced, until it has succeeded. No service has started on them by then.
      needed_nodes: the ids of the nodes that this call needs.
    """

    def __init__(
        self,
        turn: Turn,
        request: ReplacementRequest,
        *,
        session: AppSession | None = None,
        journal: Journal | None = None,
        while_stopped: Callable[[], object] = lambda: None,
        needed_nodes: Collection[str] = (),
    ) -> None:
        self._turn, self._request, self._while_stopped, self._needed_nodes = turn, request, while_stopped, needed_nodes
        self._session, self._journal = session or turn.session, journal or turn.journal
        self._swap = _Swap(
            turn,
            self._session,
            self._journal,
            request.volumes,
            number=request.after,
            partial=None if request.release.event else request.release.target(),
            timeout_s=request.release.timeout_s,
        )

    def run(self) -> int:
        """Carry out what remains, and return the number of the release that runs. It raises as `Rollout.run` does."""
        if not self._journal.load("may_start", bool):
            if not self._swap.is_done():
                self._replace_or_go_back()
            observed = self._swap.observe()
            if self._request.release.event:
                mark_removed(self._session, observed)
            self._await(lambda: self._absent_node(self._needed_nodes), may_go_back=False)
            self._while_stopped()
            self._journal.save("may_start", value=True)
        return self.deploy()

    def _replace_or_go_back(self) -> None:
        if code := self._journal.load("given_up", str):
            raise self._go_back(error_from_code(code, f"the restore of {self._session.name} failed", _AGAIN))
        try:
            self._await(self._absent_data, may_go_back=True)
            if self._swap.free_volumes() and self._request.undo_command:
                command = f"{self._request.undo_command} {time_text(now_ms())}"
                self._turn.report("note", "", f"to undo this: {command}")
                # That time includes its whole second, in which the next release must not begin.
                time.sleep(1 - now_ms() % 1000 / 1000)
                self._journal.save(UNDO_ENTRY, command)
            self._await(self._absent_data, may_go_back=True)
            self._swap.submit()
        except SupersededError:
            raise
        except FormationError as exc:
            if exc.retryable and self._turn.may_retry:
                raise
            may_wait = self._turn.may_retry and not isinstance(exc, DataLostError)
            node = self._absent_node(self._homes()) if may_wait else ""
            if node:
                raise UnavailableError(f"{node} is unreachable", hint="formation node list") from exc
            error = FormationError(exc.message, hint=exc.hint) if exc.retryable else exc
            self._journal.save("given_up", error.code)
            # An intent whose response was lost may have taken effect.
            if not self._swap.is_done():
                raise self._go_back(error) from exc

    def _go_back(self, error: FormationError) -> FormationError:
        """Start the app on the data that it had, and return the error to raise."""
        name, outcome = self._session.name, "Nothing was restored."
        if (way_back := self._request.way_back) is not None:
            self._turn.report("note", "", f"going back to {name} as it was")
            try:
                self._start_stranded(way_back)
                Rollout(self._turn, way_back, session=self._session, journal=self._journal.part("back")).run()
                outcome = f"Nothing was restored, and {name} runs as before."
            except FormationError as exc:
                if exc.retryable and self._turn.is_durable and self._turn.may_retry:
                    raise
                cause = exc.message.partition("\n")[0]
                outcome = f"Nothing was restored, and {name} has its data, but did not start again: {cause}"
        return error_from_code(error.code, f"{error.message}\n{outcome}", error.hint)

    def _start_stranded(self, way_back: ReleaseRequest) -> None:
        """Start the VMs that the restore has stopped on a node which is now lost. A stopped VM does not fail over."""
        left_alone = way_back.options.stopped | way_back.options.untouched
        starts = []
        for vm in self._session.observe().members():
            should_run = service_of(vm.spec) not in left_alone and vm.spec.job is None
            if _can_fail_over(vm) and should_run and self._absent_node([vm.node_id]):
                starts.append(StartVm(vm.spec.name))
        deployer = Deployer(self._session, self._turn.report, number=way_back.number, beat=self._turn.beat)
        deployer.apply(Plan(first=tuple(starts)))

    def deploy(self) -> int:
        """Carry out only the last step, on volumes that have been replaced."""
        release, target = self._request.release, self._request.release.target()
        if release.event is None and all(each.name in target.untouched for each in target.services):
            return release.number
        self._await(self._absent_home, may_go_back=False)
        observed = self._session.observe()
        problems = plan_release(target, observed).problems if observed.number == self._request.after else ()
        if problems:
            raise ConflictError(f"its volumes are restored, but {problems[0].message}", hint=problems[0].hint)
        return Rollout(self._turn, release, session=self._session, journal=self._journal.part("release")).run()

    def _await(self, find_absent: Callable[[], str], *, may_go_back: bool) -> None:
        """Give a machine time to restart. It gets much longer if the app cannot run without it either way."""
        started_s = time.monotonic()
        while absent := find_absent():
            has_choice = may_go_back and not self._absent_node(self._homes(without_failover=True))
            wait_s = RETURN_WAIT_S if has_choice else LAST_RETURN_WAIT_S
            if not self._turn.is_durable or time.monotonic() - started_s > wait_s:
                raise DataLostError(f"the backup's data is on {absent}, which is unreachable", hint=f"{_AGAIN} on another node")
            self._turn.report("waiting", "", f"{absent}, which has the backup's data and is unreachable", since_s=started_s)
            self._turn.beat()
            time.sleep(RETURN_POLL_S)

    def _homes(self, *, without_failover: bool = False) -> set[str]:
        """Return the nodes that have the volumes' data now, or only that data which cannot fail over."""
        observed = self._session.observe()
        names = {volume.name for volume in self._request.volumes}
        if without_failover:
            for vm in observed.members():
                if _can_fail_over(vm):
                    names.difference_update(vm.spec.named_volumes)
        return set(map(observed.home_of, names)) - {""}

    def _absent_home(self) -> str:
        """Name an unreachable node that has a free volume. A volume that a VM has may have failed over since."""
        names = {volume.name for volume in self._request.volumes}
        rows = [row for row in self._session.volumes() if row["name"] in names and not row["vm_id"]]
        unread = {row["name"] for row in rows if row["state"] == "recovered"}
        volumes = [volume for volume in self._request.volumes if volume.name in unread]
        return self._absent_node({row["node_id"] for row in rows} - {""}) or self._absent_holder(volumes)

    def _absent_data(self) -> str:
        volumes = self._request.volumes
        homes = {volume.node_id for volume in volumes}
        return self._absent_node(homes.union(self._needed_nodes)) or self._absent_holder(volumes)

    def _absent_holder(self, volumes: Sequence[RestoredVolume]) -> str:
        for ref in dict.fromkeys(volume.point for volume in volumes if volume.point):
            points = self._session.api.fetch(GET_BACKUPS, ref.set_id)["points"]
            if not any(point["number"] == ref.number and is_reachable(point) for point in points):
                return "another node"
        return ""

    def _absent_node(self, node_ids: Collection[str]) -> str:
        """Name one of these nodes that is unreachable. For one that has left the cluster, the next step gives the error."""
        rows = self._session.nodes() if node_ids else ()
        return next((f"node {row['name']}" for row in rows if row["node_id"] in node_ids and not row["live"]), "")


def replace_volumes(
    turn: Turn,
    volumes: Sequence[RestoredVolume],
    *,
    number: int,
    journal: Journal,
    partial: Target | None = None,
    timeout_s: float | None = None,
) -> dict[str, str]:
    """Delete the app's VMs and replace its volumes, unless that is done. Return the id of each volume's retained disk.

    Args:
      number: the app's newest release.
      partial: its untouched services keep running, and so does their app VM.
    """
    swap = _Swap(turn, turn.session, journal, volumes, number=number, partial=partial, timeout_s=timeout_s)
    if not swap.is_done():
        swap.free_volumes()
        swap.submit()
    return swap.former_disks() or {}


class _Swap:
    """The steps up to the event that replaces the volumes."""

    def __init__(
        self,
        turn: Turn,
        session: AppSession,
        journal: Journal,
        volumes: Sequence[RestoredVolume],
        *,
        number: int,
        partial: Target | None,
        timeout_s: float | None,
    ) -> None:
        self._session, self._journal, self._number, self._partial = session, journal, number, partial
        self._volumes = {volume.name: volume for volume in volumes}
        self._deployer = Deployer(session, turn.report, number=number, timeout_s=timeout_s, is_removal=True, beat=turn.beat)

    def former_disks(self) -> dict[str, str] | None:
        """Return the disks that the volumes had once they were free; None before that."""
        return self._journal.load("former_disks", dict[str, str])

    def is_done(self) -> bool:
        """Whether the volumes were replaced. A turn may have ended between the event and its entry in the journal."""
        if self._journal.load("is_replaced", bool):
            return True
        if not self._volumes or self.former_disks() is None:
            return False
        rows = self._rows()
        if len(rows) < len(self._volumes) or not all(_has_data(row, self._volumes[row["name"]]) for row in rows):
            return False
        self._journal.save("is_replaced", value=True)
        return True

    def observe(self) -> Observed:
        """Return the app, or raise `SupersededError` if it has another release."""
        observed = self._session.observe()
        if observed.number != self._number:
            raise self._superseded()
        return observed

    def free_volumes(self) -> bool:
        """Delete the VMs, but not the routes and networks. Return whether this call has taken points of all their data."""
        if self.former_disks() is not None:
            return False
        observed, partial = self.observe(), self._partial
        replaced = observed if partial is None else replaced_part(observed, partial)
        removal = plan_removal(replaced)
        if removal.losses:
            raise ConflictError(f"the restore would now also delete {describe_loss(removal.losses[0], observed)}", hint=_AGAIN)
        stops = () if partial is None else container_stops(observed, partial)
        self._deployer.apply(Plan(first=stops, services=removal.services))
        holders = {vm.spec.name for vm in replaced.members() if vm.spec.named_volumes}
        if partial is not None:
            holders |= self._detach_volumes(partial)
        for row in self._rows():
            if row["state"] == "releasing" and row["is_node_up"]:
                # Only the name of its retained disk depends on this.
                with suppress(QuorumError):
                    self._await_release(row["name"])
        self._journal.save("former_disks", {row["name"]: row["disk_id"] for row in self._rows() if row["disk_id"]})
        return bool(holders) and holders <= self._deployer.backed_up

    def submit(self) -> None:
        """Replace the volumes, unless somebody has used them since they became free."""
        self.observe()
        former = self.former_disks() or {}
        for row in self._rows():
            has_other_disk = row["name"] in former and row["disk_id"] != former[row["name"]]
            if row["vm_id"] or has_other_disk:
                raise self._superseded()
        if self._volumes:
            self._session.submit(VolumesRestored(volumes=tuple(self._volumes.values())), self._session.owner)
        self._journal.save("is_replaced", value=True)

    def _detach_volumes(self, partial: Target) -> set[str]:
        """Take the volumes from the app VMs that stay, and return the names of the VMs that had any."""
        observed = self._session.observe()
        holders = set()
        for vm in kept_app_vms(observed, partial):
            if names := [name for name in vm.spec.named_volumes if name in self._volumes]:
                self._deployer.apply(Plan(first=tuple(detach_volumes(vm, names, is_required=False))))
                holders.add(vm.spec.name)
            # A VM cannot get a volume whose earlier file it still has, also after an interrupted attempt.
            for name in self._volumes:
                if name in observed.volumes and observed.volumes[name].node_id == vm.node_id:
                    self._await_release(name)
        return holders

    def _await_release(self, name: str) -> None:
        Volumes(self._session.api, lambda: self._session.signer).wait_released(name)

    def _rows(self) -> list[ShownVolume]:
        return [row for row in self._session.volumes() if row["name"] in self._volumes]

    def _superseded(self) -> SupersededError:
        return SupersededError(f"{self._session.name} has changed meanwhile, so the restore has stopped", hint=_AGAIN)


def _can_fail_over(vm: ObservedVm) -> bool:
    return bool(vm.spec.failover_s) and vm.has_points


def _has_data(row: ShownVolume, volume: RestoredVolume) -> bool:
    """Whether a volume has its new data, and no VM has used that."""
    if row["node_id"] != volume.node_id:
        return False
    if volume.point is None:
        return row["disk_id"] == volume.disk_id
    copy = row["copy"]
    return row["state"] == "recovered" and copy is not None and PointRef(copy["set_id"], copy["number"]) == volume.point
