"""What exists in an account, as the planner sees it. Pure; `session.observe` reads it from a node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from formation.apps.planning.contents import services_of
from formation.client.vms.condition import is_failing
from formation.compose.network_table import NetworkTable
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease
from formation.core.failover import failover_source
from formation.core.model.ingress import Publication
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.model.workload.member import names_one_off
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.own_names import Origins
from formation.core.spec import Desired, VmPhase, VmRecord, VmSpec
from formation.core.spec.progress import Load


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedVm:
    """A VM's record, and what a node derives from it."""

    record: VmRecord
    phase: VmPhase
    reason: str = ""
    node: str = ""
    """The name of its node; empty: it is not placed."""
    is_serving: bool = False
    is_on_trial: bool = False
    """Its node may still revert the newest definition."""
    has_points: bool = False
    """It has backups, which it may have without copies."""
    has_completed: bool = False
    """Its service has ended with status 0 under the current definition."""
    load: Load = field(default_factory=Load, compare=False)

    @property
    def spec(self) -> VmSpec:
        """The VM's spec."""
        return self.record.spec

    @property
    def node_id(self) -> str:
        """The id of its node; empty: it is not placed."""
        return self.record.placement.node_id if self.record.placement else ""

    @property
    def is_current(self) -> bool:
        """Whether the status refers to the newest start, stop and change."""
        status = self.record.status
        return status.generation >= self.spec.generation and status.revision >= self.spec.revision

    @property
    def has_ended(self) -> bool:
        """Whether the guest is off, and stays off until it is started."""
        is_off = self.phase in (VmPhase.STOPPED, VmPhase.FAILED)
        return is_off and self.record.status.generation >= self.spec.generation

    @property
    def is_failing(self) -> bool:
        """Whether its service keeps ending or is unhealthy, and is still being tried."""
        return is_failing(self.phase, self.reason)

    @property
    def is_unhealthy(self) -> bool:
        """Whether its health check has used up its start period and its retries."""
        return self.is_current and parse_reason(self.reason) is Reason.UNHEALTHY

    @property
    def awaits_new_boot(self) -> bool:
        """Whether its guest has ended or could not be booted, and its node will try again."""
        return self.is_current and parse_reason(self.reason) is Reason.RESTARTING

    @property
    def has_crashed(self) -> bool:
        """Whether its service has ended within the last minute, and its guest starts it again."""
        return self.is_current and parse_reason(self.reason) in (Reason.SERVICE_ENDED, Reason.CRASH_LOOP)

    @property
    def retries_first_boot(self) -> bool:
        """Whether it has never run on its node, which waits to try again. `up` may bring what it lacks, such as its image."""
        return parse_reason(self.reason) is Reason.RESTARTING and not (self.record.status.boot_ms or self.is_on_trial)

    @property
    def is_waiting(self) -> bool:
        """Whether its dependencies delay its boot."""
        return parse_reason(self.reason) is Reason.WAITING

    @property
    def has_booted(self) -> bool:
        """Whether its node has begun to run the guest, whatever its health."""
        return self.is_current and self.phase in (VmPhase.BOOTING, VmPhase.RUNNING) and not self.is_waiting

    @property
    def is_up(self) -> bool:
        """Whether its service runs. Unlike `is_serving`, this does not lapse while a new route's port is checked."""
        return self.phase is VmPhase.RUNNING and not self.is_failing

    @property
    def has_been_up(self) -> bool:
        """Whether its service has run. A new placement starts without a status, so its cause is the evidence."""
        placement = self.record.placement
        is_placed_again = self.spec.recovery is not None or (placement is not None and bool(failover_source(placement)))
        return self.is_up or bool(self.record.status.boot_ms) or is_placed_again

    @property
    def is_standby(self) -> bool:
        """Whether it is a replica without a node."""
        return self.spec.scaling is not None and self.record.placement is None and not self.spec.runs_in

    @property
    def is_one_off(self) -> bool:
        """Whether it is the container of a `compose run`."""
        return names_one_off(name=self.spec.name, stands_in_for=self.spec.stands_in_for)

    @property
    def is_spent(self) -> bool:
        """Whether it is a one-off that has ended."""
        return self.is_one_off and self.has_ended

    @property
    def is_idle(self) -> bool:
        """Whether it may be off although it is to run: it is on standby, or a job with a schedule."""
        return self.is_standby or (self.spec.job is not None and bool(self.spec.job.schedule))

    @property
    def needs_start(self) -> bool:
        """Whether its service will not run until someone starts it."""
        return self.spec.desired is not Desired.RUNNING or self.spec.is_in_maintenance or (self.has_ended and not self.is_idle)

    @property
    def is_finished(self) -> bool:
        """Whether it has done its work: it is a job, or a service that nothing connects to, and ended with status 0."""
        spec = self.spec
        is_task = spec.desired is Desired.RUNNING and not (spec.host_ports or spec.health)
        return self.has_completed and (spec.job is not None or is_task)

    @property
    def has_copies(self) -> bool:
        """Whether it has named volumes that are copied, and disks to take a point of."""
        return self.spec.copies is not None and self.spec.copies.count > 0 and self.has_named_disks

    @property
    def needs_last_point(self) -> bool:
        """Whether the backups of its named volumes would lack their last writes if it were simply deleted."""
        return self.has_copies or (self.has_points and self.has_named_disks)

    @property
    def has_named_disks(self) -> bool:
        """Whether a reachable node has named volumes of it."""
        has = self.record.status.has
        return has is not None and has.disk_gib > 0 and self.phase is not VmPhase.UNKNOWN and bool(self.spec.named_volumes)


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedVolume:
    """A named volume."""

    size_gib: int
    vm_id: str = ""
    """The VM to which it is attached; empty: none."""
    node_id: str = ""
    """The node that has its data; empty: none."""
    node: str = ""
    is_node_up: bool = True
    used_mib: int = 0
    written_ms: int = 0
    is_growing: bool = False
    architecture: str = ""
    """The architecture of the VM that wrote its data; empty: any VM may use it."""
    is_imported: bool = False
    """Whether the last thing written to it was an import, while it was detached."""

    @property
    def is_recreated(self) -> bool:
        """Whether its owner has given it a retained file, which no VM has used since. Only a release measures the file."""
        return not self.vm_id and self.written_ms > 0 and not self.used_mib


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedRoute:
    """A claimed hostname or port."""

    is_own: bool
    to: Publication | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """An app's record, and everything in its account that the app uses or may collide with."""

    name: str
    app: AppRecord | None = None
    sealed_app: AppRecord | None = None
    """The record as the replicated state has it, before its paths were opened."""
    vms: Mapping[str, ObservedVm] = field(default_factory=dict)
    """All of the account's VMs by name, except `spent_one_offs`."""
    spent_one_offs: tuple[ObservedVm, ...] = ()
    """The account's one-offs that have ended. They never run again and have no data, so no plan depends on them."""
    volumes: Mapping[str, ObservedVolume] = field(default_factory=dict)
    networks: Mapping[str, Mapping[str, tuple[str, ...]]] = field(default_factory=dict)
    """For each network, the aliases by VM id or service name."""
    network_table: NetworkTable = field(default_factory=NetworkTable)
    """Like `project_names`, it is read only for a plan of files."""
    project_names: ProjectNames | None = None
    routes: Mapping[str, ObservedRoute] = field(default_factory=dict)
    """The routes of all accounts."""
    node_labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """Maps a node's id to its labels."""
    nodes_without_sizing: tuple[str, ...] = ()
    """The names of the members whose version keeps all sizes fixed."""
    nodes_without_app_vms: tuple[str, ...] = ()
    share_adding_nodes: frozenset[str] = frozenset()
    """The ids of the nodes that can add a shared directory to a running app VM."""
    connected_node_id: str = ""
    are_ports_routed: bool = False
    """Whether the connected node answers on the ports of services that run elsewhere."""
    foreign_ports: Mapping[str, str] = field(default_factory=dict)
    """Only version 0.3.0 has filled this in. A plan's notes name the ports that other programs have."""
    origins: Origins = field(default_factory=dict, compare=False)
    """What the owner calls the app's volumes. Only messages use it."""

    @property
    def releases(self) -> tuple[AppRelease, ...]:
        """The app's releases, the newest last."""
        return self.app.releases if self.app else ()

    @property
    def released_services(self) -> list[ServiceRelease]:
        """The services of all of the app's releases, those of the newest last."""
        return services_of(self.releases)

    @property
    def own_volumes(self) -> list[str]:
        """The names of the existing volumes that the app has created."""
        return [name for name in (self.app.volumes if self.app else ()) if name in self.volumes]

    @property
    def number(self) -> int:
        """The number of the newest release; 0: there is none."""
        return self.releases[-1].number if self.releases else 0

    @property
    def applied(self) -> AppRelease | None:
        """The newest release that was applied, unless the app has been taken down since."""
        for release in reversed(self.releases):
            if release.outcome in (Outcome.APPLIED, Outcome.REMOVED):
                return release if release.outcome is Outcome.APPLIED else None
        return None

    @property
    def app_vm(self) -> ObservedVm | None:
        """The VM in which the app's containers run."""
        return next((vm for vm in self.members() if vm.spec.is_app_vm), None)

    def enclosing(self, vm: ObservedVm) -> ObservedVm:
        """Return the VM that has a service's disks: its app VM, or else its own."""
        return self.vms.get(vm.spec.runs_in or "", vm)

    def home_of(self, name: str) -> str:
        """Return the id of the node that has a volume's data; empty if none does."""
        if (volume := self.volumes.get(name)) is None:
            return ""
        vm = self.vm_by_id(volume.vm_id)
        return vm.node_id if vm and vm.node_id else volume.node_id

    def members(self, service: str | None = None) -> list[ObservedVm]:
        """Return the VMs of the app or of one of its services, including stand-ins and one-offs, by replica number and name."""
        found = [vm for vm in self.vms.values() if self._is_member(vm.spec, service)]
        return sorted(found, key=lambda vm: (vm.spec.replica, vm.spec.name))

    def _is_member(self, spec: VmSpec, service: str | None) -> bool:
        return spec.app is not None and spec.app.app == self.name and service in (None, spec.app.service)

    def regular_members(self, service: str | None = None) -> list[ObservedVm]:
        """Return the `members` that are neither stand-ins nor one-offs."""
        return [vm for vm in self.members(service) if not vm.spec.stands_in_for]

    def one_offs(self, service: str | None = None) -> list[ObservedVm]:
        """Return the one-offs of the app or of one of its services, including those that have ended, the oldest first."""
        found = [vm for vm in (*self.vms.values(), *self.spent_one_offs) if vm.is_one_off and self._is_member(vm.spec, service)]
        return sorted(found, key=lambda vm: vm.record.created_ms)

    def non_members(self) -> list[ObservedVm]:
        """Return the account's VMs that are not part of the app."""
        return [vm for vm in self.vms.values() if not self._is_member(vm.spec, None)]

    def vm_by_id(self, vm_id: str) -> ObservedVm | None:
        """Return one of the account's VMs."""
        return next((vm for vm in self.vms.values() if vm.record.vm_id == vm_id), None)


def has_failed(release: AppRelease) -> bool:
    """Whether a release failed or was reverted. `down` replaces that outcome, but keeps the reason."""
    return release.outcome in (Outcome.REVERTED, Outcome.FAILED) or bool(release.reason)


def service_of(spec: VmSpec) -> str:
    """Return the name that the VM's service has in the Compose file; empty for a VM outside an app."""
    return spec.app.service if spec.app else ""


def target_of(spec: VmSpec) -> str:
    """Return the name by which routes and dependencies refer to the VM, or to all replicas of its service."""
    return spec.scaling.service if spec.scaling else spec.name
