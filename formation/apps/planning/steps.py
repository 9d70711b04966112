"""Plans and their steps. Steps name VMs by name, because a VM that a plan creates has no id yet."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from formation.core.app import BindMount, ServiceRelease
from formation.core.event import Event
from formation.core.model.ingress import Publication
from formation.core.spec import VmSpec, VolumeSpec

if TYPE_CHECKING:
    from formation.client.trees.guest import Prefer
    from formation.client.trees.local import LocalTree


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a plan. No step deletes a named volume."""


@dataclass(frozen=True, slots=True)
class CreateNetwork(Step):
    """Create a VM network."""

    name: str


@dataclass(frozen=True, slots=True)
class RemoveNetwork(Step):
    """Delete a network that has no members, with its rules and aliases."""

    name: str


@dataclass(frozen=True, slots=True)
class CreateVolume(Step):
    """Create a named volume."""

    name: str
    size_gib: int
    is_growing: bool = False


@dataclass(frozen=True, slots=True)
class CreateVm(Step):
    """Request a VM."""

    spec: VmSpec
    has_succeeded: bool = False
    """It is a job that does not run, and counts as a success."""
    is_stopped: bool = False


@dataclass(frozen=True, slots=True)
class ChangeVm(Step):
    """Submit an event that needs no restart."""

    name: str
    event: Event


@dataclass(frozen=True, slots=True)
class AttachVolume(Step):
    """Attach a named volume, once its last VM has released it."""

    name: str
    volume: VolumeSpec


@dataclass(frozen=True, slots=True)
class RedefineVm(Step):
    """Give a VM this definition."""

    spec: VmSpec
    has_trial: bool
    """Whether its node reverts the definition if the VM does not become healthy."""
    has_fresh_root: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class SendData(Step):
    """Merge local files into a volume. Its VM boots without its service for that, unless it is an app VM."""

    name: str = ""
    """The VM. The planner fills it in."""
    container: str = ""
    """The service that needs the files, if the VM is an app VM. Each user of a volume has this step, and the first one acts."""
    mount: BindMount
    local: LocalTree | None = field(repr=False, compare=False)
    text: str
    """What is sent, for the plan."""
    prefer: Prefer | None = None
    may_delete: bool = False
    undoes: bytes = b""
    """Without `local`, the step takes back the send of the tree with this digest."""

    @property
    def is_undo(self) -> bool:
        """Whether the step takes back an earlier send."""
        return bool(self.undoes)


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchData(Step):
    """Merge the changes in a volume into a local directory. Its VM runs as for `SendData`."""

    name: str
    mount: BindMount
    destination: str
    excluded: tuple[str, ...] = ()
    prefer: Prefer | None = None


@dataclass(frozen=True, slots=True)
class StopVm(Step):
    """Stop a VM, and wait until it is off."""

    name: str


@dataclass(frozen=True, slots=True)
class StartVm(Step):
    """Start or resume a VM, unless it is running or on its way there."""

    name: str
    is_restart: bool = False
    """A running VM boots again."""


@dataclass(frozen=True, slots=True)
class AwaitVm(Step):
    """Wait until a VM runs with this definition and has passed its trial, or until a job has succeeded."""

    spec: VmSpec
    must_serve: bool = False
    """It must also get traffic, because another VM is about to lose it."""
    is_needed: bool = False
    """Other services depend on it, so it gets some time to open an exposed port."""
    healthy_for: str = ""
    """A service that cannot start until it is healthy, so that an end with status 0 is a failure too."""


@dataclass(frozen=True, slots=True)
class AwaitReplicas(Step):
    """Wait until the minimum number of a service's replicas run."""

    spec: VmSpec


@dataclass(frozen=True, slots=True)
class TakePoint(Step):
    """Back up a VM's disks."""

    name: str
    is_kept: bool = True
    """Whether the point is named after the release, so that it does not expire soon."""
    is_required: bool = True
    """Whether the release goes on to use the data, so that a failure stops it."""
    container: str = ""
    """The container whose data is about to change, if the VM is an app VM."""


@dataclass(frozen=True, slots=True)
class DeleteVm(Step):
    """Delete a VM and its aliases. Its named volumes stay."""

    name: str


@dataclass(frozen=True, slots=True)
class AdoptVolumes(Step):
    """Make the volumes of a VM outside the app named volumes, and delete that VM."""

    name: str
    vm_id: str
    duplicates: tuple[str, ...] = ()
    """Its copies of shared volumes that the app has already. They become retained disks."""


@dataclass(frozen=True, slots=True)
class SetAliases(Step):
    """Replace the aliases of a VM or of a service with replicas in one network. No names remove the entry."""

    network: str
    name: str
    names: tuple[str, ...]
    is_service: bool = False


@dataclass(frozen=True, slots=True)
class SetRoute(Step):
    """Claim a hostname or port, or release it if `to` is None."""

    key: str
    to: Publication | None


class Action(StrEnum):
    """What a plan does to a service."""

    KEEP = "keep"
    CREATE = "create"
    CHANGE = "change"
    """Only settings that need no restart change."""
    UPDATE = "update"
    """It gets a new definition."""
    REPLACE = "replace"
    """Its VM is deleted and created again, with the same named volumes."""
    START = "start"
    WAIT = "wait"
    """It is starting, or an earlier update is still on trial."""
    REMOVE = "remove"

    @property
    def is_update(self) -> bool:
        """Whether another version takes the place of an existing one."""
        return self in (Action.UPDATE, Action.REPLACE)


@dataclass(frozen=True, slots=True)
class Problem:
    """A reason why a plan cannot be applied."""

    message: str
    hint: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The release that an app is to run."""

    services: tuple[ServiceRelease, ...]
    volumes: Mapping[str, int] = field(default_factory=dict)
    """The app's own volumes, with their sizes in GiB."""
    external_volumes: tuple[str, ...] = ()
    adopted: frozenset[str] = frozenset()
    """Volumes that become the app's own although no release has created them."""
    networks: tuple[str, ...] = ()
    """The networks to create if they are missing."""
    untouched: frozenset[str] = frozenset()
    """Services that stay as they are, whether or not `services` has them."""
    succeeded: frozenset[str] = frozenset()
    """Jobs whose effects are already in the volumes."""
    recreated: frozenset[str] = frozenset()
    """Services that restart with a fresh root disk even if nothing has changed."""
    kept_roots: frozenset[str] = frozenset()
    """Services that keep their root disks although their definitions change."""
    full_roots: frozenset[str] = frozenset()
    """Those of `recreated` whose root disk has no room for two roots. They get neither a stand-in nor a trial."""
    restarts_with: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each service, those after whose update it restarts."""
    stopped: frozenset[str] = frozenset()
    """Services that are created or updated, but not started."""
    started: frozenset[str] = frozenset()
    """Services that earlier waves of this first release have created, but not awaited."""
    watched: frozenset[str] = frozenset()
    """Services whose first crash fails the release, although they get no trial."""
    pending: tuple[str, ...] = ()
    """Services that a wave leaves for later, and `services` therefore lacks."""
    sends: tuple[SendData, ...] = ()
    fetches: tuple[FetchData, ...] = ()
    notes: tuple[str, ...] = ()
    """How it differs from its files."""
    grouping_reasons: Mapping[str, str] = field(default_factory=dict)
    """Why a service is a container, or has its own VM."""

    @property
    def active_services(self) -> list[ServiceRelease]:
        """The services that are to be deployed, which are all but the `untouched` ones."""
        return [service for service in self.services if service.name not in self.untouched]


@dataclass(frozen=True, slots=True, kw_only=True)
class ServicePlan:
    """What happens to one service."""

    name: str
    action: Action
    steps: tuple[Step, ...] = ()
    after: frozenset[str] = frozenset()
    """The services whose steps come first."""
    needs_only_start: frozenset[str] = frozenset()
    """Those of `after` that need only have booted."""
    is_optional: bool = False
    """Other services depend on it, but none requires it, so a failed start is only reported."""
    changes: tuple[str, ...] = ()
    """The settings that change. Values appear only where they cannot be secret."""
    strategy: str = ""
    """How an update is applied: `start-first`, `rolling` or `restart`."""
    why: str = ""
    """Why it has this action or strategy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The steps from what exists to a target: `first`, then the services in parallel where `after` allows, then `last`."""

    first: tuple[Step, ...] = ()
    services: tuple[ServicePlan, ...] = ()
    last: tuple[Step, ...] = ()
    problems: tuple[Problem, ...] = ()
    losses: tuple[str, ...] = ()
    """What would be lost, which the user must confirm."""
    notes: tuple[str, ...] = ()
    is_serial: bool = False
    """The cluster has capacity for only one stand-in at a time."""

    @property
    def steps(self) -> tuple[Step, ...]:
        """All steps, in an order in which they can be applied."""
        steps = list(self.first)
        for service in self.services:
            steps += service.steps
        return (*steps, *self.last)
