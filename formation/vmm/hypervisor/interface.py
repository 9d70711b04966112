"""The interface that every hypervisor driver implements.

Rules:
1. A VM's process outlives the node's, and `adopt_vm` finds it again.
2. A failed call undoes what it created.
3. A VM's disks and log exist until `remove_vm` or `move_out`.
4. An exit is detected from the process itself, never from a closed socket, and the exit status proves nothing.
5. Text from the guest is untrusted.
6. `Capabilities.features` lists what a driver supports; `need_feature` rejects the rest before any side effect.
7. Operations on a running VM are idempotent, because the caller may have missed the first result.

For a live migration, the target calls `receive_vm` and the source calls `BootedVm.send`; the caller carries the named channels
between them. When `send` returns, the guest is complete and paused on both nodes. Once the lease holder is settled, the caller
runs either `Arrival.take` on the target or `BootedVm.resume` on the source, never both.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from formation.core.errors import ConflictError, HostError
from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.model.workload.gate import Gate
from formation.core.spec import PortMap, Snapshot
from formation.net.config.egress import Blocked, Rule
from formation.net.lease import Forward, NicLease
from formation.p2p.transport import ByteStream
from formation.supervision import TaskStatus
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import Console
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import DiskSpace, Feature, HostUsage, NeedData, Share, Size, Volume
from formation.vmm.sandbox.egress import FileServers

# The default stop timeout of 10 s, then syncing a busy disk and delivering the log. A VM's own stop timeout is added to it.
AGENT_STOP_DEADLINE_S = 20.0
# A guest that handles ACPI responded in 0.13 s when measured; one that ignores it never will.
ACPI_STOP_DEADLINE_S = 5.0
# A killed process exits only when its disk writes have finished.
KILL_DEADLINE_S = 15.0

DATA_LATE_REASON = "it is waiting for data that is still being restored"
UNKNOWN_NEEDS = "its description is invalid, or comes from a later version of Formation"

MAINTENANCE_MARK = "m-"
"""Starts the recipe of a guest that was booted without its service, so that adoption and migration keep that fact."""


HOST_DRIVER = "host"
"""The `Capabilities.name` of an app that uses its host's kernel."""


class PortLostError(HostError):
    """Another process took a published port between its reservation and the boot; reserve the ports again."""

    retryable = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """What this node's hypervisor supports; determined when the node starts."""

    name: str
    """The hypervisor's name, for example `qemu/kvm` or `qemu/tcg`; empty if this node cannot run VMs."""
    version: str
    accelerator: str
    """`kvm`, `tcg` or empty."""
    why: str
    """Why this accelerator was chosen, or why the node cannot run VMs."""
    hint: str = ""
    architecture: Architecture = NATIVE
    """These capabilities apply to guests of this architecture."""
    ready_deadline_s: float = 120.0
    """How long a guest may take from start to ready."""
    features: frozenset[Feature] = frozenset()
    """The supported optional features."""
    other: str = ""
    """The name of a second hypervisor, which runs and receives existing VMs but gets no new ones."""
    unusable: Mapping[str, str] = field(default_factory=dict)
    """Why `auto` could not use a hypervisor, by its kind."""
    starts_early: bool = False
    """Whether a guest can use a disk that is still being restored."""
    has_flaw_register: bool = False
    """Whether QEMU's guests on KVM can read which flaws the CPU lacks, and so choose the cheapest mitigations.

    Linux reads that at its boot, so it is no part of a saved guest's shape.
    """


def need_feature(can: Capabilities, feature: Feature) -> None:
    """Raise `ConflictError` if this node's hypervisor lacks a feature."""
    if feature not in can.features and can.name == HOST_DRIVER:
        raise ConflictError(
            f"cannot {feature}: the app runs on the host, and has no kernel of its own",
            hint="stop the app first, or move it into a VM with formation up --in-vm",
        )
    if feature not in can.features:
        raise ConflictError(
            f"{can.name or 'this node'} cannot {feature} while a VM is running",
            hint="stop the VM first, or try it on another node",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class HostBoot:
    """What an app VM needs to run on the host's kernel."""

    shares_pids: bool
    """Whether its containers can be in the host's PID namespace."""
    has_cpu_limit: bool
    """Whether its owner has chosen its vCPUs. Otherwise it may use all of the host's."""
    has_memory_limit: bool
    connect_mesh: Callable[[Path], Awaitable[None]]
    """Puts its mesh interface into a network namespace. Raises `HostError`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BootRequest:
    """Everything that a hypervisor needs to start a VM."""

    vm_id: str
    generation: int
    recipe: str = ""
    """The spec's `boot_digest`; empty if it is not tracked."""
    vcpus: int
    memory_mib: int
    disk_gib: int
    """Size of the root disk, which is created at the first boot."""
    growing_disks: tuple[str, ...] = ()
    """The disks that may be larger than their sizes here."""
    architecture: Architecture = NATIVE
    """The kernel's. It is emulated unless it is the host's."""
    kernel_path: Path
    initrd_paths: tuple[Path, ...]
    config_cpio: bytes
    """This VM's configuration archive, appended to the initrds."""
    layer_paths: tuple[Path, ...] = ()
    """The image layers, lowest first: read-only disks that VMs share, identified by `layer_serial`."""
    nic: NicLease | None
    runs_until_s: float = math.inf
    """The lease deadline on trio's clock. The guard kills the process then, unless `extend_lease` moves it."""
    volumes: tuple[Volume, ...] = ()
    """Disks after the root disk, in this order."""
    gpus: tuple[str, ...] = ()
    """PCI addresses of the devices to pass through, already bound to vfio-pci. Needs PASS_GPU."""
    shares: tuple[Share, ...] = ()
    """Host directories to share with the guest. Needs SHARE_FOLDER."""
    cpus: CpuShare | None = None
    """The initial CPU affinity; None for any CPU. Needs PIN_CPUS."""
    boot_ms: int | None = None
    """The original boot time of a migrated guest, which will not report readiness again."""
    snapshot: Path | None = None
    """A directory from `BootedVm.snapshot`. The guest resumes from its memory and disks instead of booting."""
    stop_timeout_s: int | None = None
    """Seconds that the guest gives its service to stop; None for the default."""
    run: int = 0
    """The number of the job's run, whose output is also kept in a `RunLog`; 0: the VM is not a job."""
    hypervisor: str = ""
    """The `Capabilities.name` on which a migrating guest runs."""
    is_processor_checked: bool = False
    """Whether `Hypervisor.find_mismatch` has accepted a migrating guest, whose CPU then need not equal this host's."""
    has_copies: bool = False
    """Whether its disks will be captured at intervals, which may decide the hypervisor."""
    may_sleep: bool = False
    """Whether it is put to sleep when idle, which may decide the hypervisor too."""
    suits_older_nodes: bool = False
    """Whether the guest must be able to migrate to version 0.2.0. It then has no balloon and no template."""
    has_huge_pages: bool = False
    """Whether the host may use transparent huge pages. The guest is then faster, but returns less memory."""
    owner: str = ""
    """The account whose templates the VM may start from; empty: it always boots."""
    is_app_vm: bool = False
    """Whether it runs containers, and so takes layers, ports and more volumes while it runs."""
    plugged_layers: tuple[Path, ...] = ()
    """The layers that an incoming app VM may have. A sleeping guest and a snapshot keep their own."""
    on_host: HostBoot | None = None
    """If it is set, the image's kernel, initrds and layers are not used."""


def check_kind(request: BootRequest, *, is_app_vm: bool, what: str) -> None:
    """Raise `ConflictError` if only one of a saved guest and its VM is an app VM."""
    if is_app_vm != request.is_app_vm:
        verb = "has" if is_app_vm else "lacks"
        raise ConflictError(f"{what} {verb} the hardware of an app VM, unlike the VM", hint="stop the VM, then start it")


OpenChannel = Callable[[str], Awaitable[ByteStream]]
"""Opens a named stream to `Arrival.accept` on the target node."""


class StopHow(StrEnum):
    """How a VM was stopped."""

    AGENT = "agent"
    ACPI = "acpi"
    KILL = "kill"
    ALREADY = "already"


class BootedVm(Protocol):
    """A VM's hypervisor process. The object stays usable after the exit, to report its cause."""

    @property
    def vm_id(self) -> str:
        """The VM's id."""

    @property
    def capabilities(self) -> Capabilities:
        """The hypervisor that runs this VM, which need not be the node's preferred one."""

    @property
    def generation(self) -> int:
        """The spec generation that the VM was booted for."""

    @property
    def run(self) -> int:
        """See `BootRequest`."""

    @property
    def recipe(self) -> str:
        """See `BootRequest`; empty if an earlier version started the VM."""

    @property
    def started_ms(self) -> int:
        """The process's start time, in milliseconds since the Unix epoch."""

    @property
    def boot_ms(self) -> int | None:
        """How long the guest took to become ready; None until then."""

    @property
    def console(self) -> Console:
        """The serial console."""

    @property
    def agent(self) -> GuestAgent:
        """The guest agent, which runs programs in the guest."""

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""

    async def wait_ready(self) -> int:
        """Wait until the guest is ready and return `boot_ms`. The caller sets the timeout.

        Raises:
          HostError: the guest reported a failure, or the process exited first.
        """

    async def wait_exit(self) -> str:
        """Wait for the process to exit, and return the cause as one sentence."""

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """Stop the VM through its agent, then ACPI, then SIGKILL, each with a deadline. Idempotent.

        Args:
          ask_guest: if False, kill the process immediately.

        Raises:
          HostError: the process did not exit even after SIGKILL.
        """

    # The following methods raise ConflictError if the named feature is missing or the process has exited, and HostError if the
    # hypervisor rejects the request.

    @property
    def is_paused(self) -> bool:
        """Whether the vCPUs are paused on request."""

    @property
    def is_captured(self) -> bool:
        """Whether a capture of its disks is open."""

    @property
    def stall_reason(self) -> str:
        """Why the guest is paused without a request, such as `DISK_FULL_REASON`; otherwise empty. It resumes by itself."""

    async def pause(self) -> None:
        """Pause the guest, keeping its memory. Needs PAUSE."""

    async def resume(self) -> None:
        """Resume a paused guest. Needs PAUSE."""

    async def resize(self, size: Size) -> Size:
        """Hot-plug vCPUs and memory as far as the features allow, and return the resulting size.

        A missing feature is not an error; the next boot applies the rest.
        """

    async def grow_disk(self, name: str, size_gib: int) -> None:
        """Grow a disk's file and device, but not its file system. Shrinking raises `ConflictError`. Needs GROW_DISK."""

    async def add_disk(self, volume: Volume) -> None:
        """Attach a volume, creating its file if needed. Needs PLUG_DISK."""

    async def remove_disk(self, name: str) -> None:
        """Detach a volume once the guest has released it, and keep its file. Needs PLUG_DISK."""

    async def plug_layers(self, paths: Sequence[Path]) -> tuple[str, ...]:
        """Give an app VM these image layers as read-only disks, and return `layer_serial_of` each.

        After a failure, some may be plugged in until `keep_layers`.
        """

    async def keep_layers(self, serials: Collection[str]) -> None:
        """Unplug all other layers of `plug_layers`. The guest must have unmounted them."""

    async def set_stop_timeout(self, timeout_s: int) -> None:
        """Replace `BootRequest.stop_timeout_s`, also for the guard, for adoption and for a sleep."""

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """Listen for the published ports on another IPv4 address. Open connections stay. Idempotent."""

    async def add_forward(self, forward: Forward) -> None:
        """Listen on one more port, for a container. Raises `PortLostError` if another process has it."""

    async def remove_forward(self, forward: Forward) -> None:
        """Stop listening on a port. Open connections stay."""

    async def show_host_path(self, name: str, path: Path | None) -> None:
        """Let the containers of an app on the host mount a path of that host, read-only, by this name. None undoes that."""

    async def add_share(self, share: Share) -> None:
        """Serve a further share to an app VM that was booted with one. The guest has to mount it. Idempotent.

        After a failure, the VM may keep a server or a device for it until it stops.
        """

    async def follow_shares(self, shares: Sequence[Share]) -> list[Share]:
        """Let later containers have what is now at the paths of these host folders. Return those that need a restart for it."""

    async def use(self) -> HostUsage:
        """Return the current resource usage."""

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:
        """Share the host's CPUs by this reservation, and choose whether a host without memory kills this VM first. Blocks."""

    def footprint(self) -> HostUsage:
        """Return the CPU time and the proportional set size, without a request to the hypervisor. Blocks."""

    async def bind_cpus(self, share: CpuShare) -> None:
        """Pin the threads; vCPUs without a dedicated CPU use the shared ones. Needs PIN_CPUS."""

    async def snapshot(self, folder: Path) -> None:
        """Save memory, devices and disks to a new directory, pausing the guest briefly. Needs SNAPSHOT.

        A failed call leaves no files.
        """

    async def describe_needs(self) -> bytes:
        """Return what the guest needs of another host, for `Hypervisor.find_mismatch` there."""

    async def send(self, open_channel: OpenChannel, *, is_seeded: bool = False) -> int:
        """Send the running guest to an `Arrival`, and leave it paused here. Needs MIGRATE.

        Returns the downtime so far, in milliseconds. On failure or cancellation the guest keeps running here.

        Args:
          is_seeded: `Arrival.seed` has succeeded, so only the blocks that differ from the seed are sent.
        """


class Arrival(Protocol):
    """The target side of a live migration in the hypervisor."""

    async def seed(self, fill: Callable[[Path], Awaitable[None]]) -> None:
        """Before the transfer, have `fill` write earlier content of the disks into an empty directory, by `disk_file`.

        After a `FormationError`, the guest can still be received in full.
        """

    async def accept(self, name: str, stream: ByteStream) -> None:
        """Receive the named channel from the source until it ends. The caller closes the stream."""

    async def take(self) -> BootedVm:
        """Resume the guest once `send` has returned and this node holds the lease. Raises `HostError` if it is incomplete."""

    async def give_up(self) -> None:
        """Kill the process and remove everything received, including disks. Idempotent."""


def is_on_host(vm: BootedVm) -> bool:
    """Whether an app VM or a container uses its host's kernel."""
    return vm.capabilities.name == HOST_DRIVER


class Hypervisor(Protocol):
    """Starts, adopts and removes VMs."""

    @property
    def capabilities(self) -> Capabilities:
        """What this hypervisor supports."""

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Watch the VMs until cancelled. Their processes keep running afterwards."""

    async def why_not_on_host(self) -> str:
        """Return why this node cannot run an app on its host's kernel; empty if it can."""

    async def boot_vm(self, request: BootRequest) -> BootedVm:
        """Start a VM, and return once its vCPUs are running.

        Raises:
          ConflictError: the VM is already running.
          PortLostError: a reserved port is taken; reserve the ports again.
          HostError: the start failed, and left nothing behind.
        """

    async def prepare_boot(self, request: BootRequest) -> None:
        """Make a later `boot_vm` with a similar request faster. This creates nothing of the VM. Raises `HostError`."""

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """Return why a running guest could not continue on this host; empty if no reason is known. Raises `HostError`.

        Args:
          hypervisor: the `Capabilities.name` on which the guest runs.
          needs: another node's untrusted result of `BootedVm.describe_needs`.
        """

    async def receive_vm(self, request: BootRequest) -> Arrival:
        """Prepare to receive a guest from another node; `request` must match its boot there. Needs MIGRATE.

        Raises:
          ConflictError: this node already has files of the VM, or lacks the feature.
          HostError: the start failed, and left nothing behind.
        """

    async def adopt_vm(self, vm_id: str) -> BootedVm | None:
        """Reconnect to a VM's process after a node restart; None if there is no usable one. Idempotent.

        A half-started or unresponsive process is killed. A paused VM stays paused, including either side of a migration whose
        outcome is unknown. For a sleeping guest, the result is a `SleepingVm`.

        Raises:
          HostError: the process may still be running; try again.
        """

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> BootedVm:
        """Save a running guest, and return its `SleepingVm`. The caller then kills its process. Needs SLEEP.

        `request` must match its boot. It interrupts a capture. On failure or cancellation the guest keeps running.

        Args:
          prepare: called before the guest is paused, when new traffic is already noticed.

        Raises:
          InUseError: traffic arrived, or a client is connected.
          ConflictError, HostError: the guest cannot be saved.
        """

    def follow_gates(self, gate_of: Callable[[str], Gate]) -> None:
        """Name the function that returns a VM's gate. Every new process gets that gate before its guest runs."""

    async def apply_gate(self, vm_id: str) -> None:
        """Make the user-mode network of a VM's process, if any, match its present gate. Raises `HostError`."""

    def follow_restores(self, need: NeedData) -> None:
        """Name the function that completes the parts of incomplete disks that guests use."""

    def follow_rules(self, rules_of: Callable[[str], tuple[Rule, ...]]) -> None:
        """Name the function that returns the egress rules of a VM's app. A new process gets them before its guest runs."""

    async def apply_rules(self, vm_id: str) -> None:
        """Give a VM's process, if any, its present rules, and end the connections that they deny. Raises `HostError`."""

    def file_servers(self, vm_id: str) -> FileServers:
        """Return what this or an earlier node process has set for a VM's process. Raises `HostError`."""

    async def set_file_servers(self, vm_id: str, servers: FileServers) -> bool:
        """Let a VM's process reach these, whatever its seal and its gate. Raises `HostError`.

        Returns whether its NFS connections come from ports below 1024.
        """

    async def blocked(self, vm_id: str) -> list[Blocked]:
        """Return the destinations that a VM's process was recently denied. Raises `HostError`."""

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """Set the deadline of a VM's process, if it has one, on trio's clock. On `HostError` the old deadline applies."""

    async def remove_vm(self, vm_id: str) -> None:
        """Remove a VM's process, disks and log. Idempotent. Raises `HostError`."""

    async def move_out(self, vm_id: str, target: Path) -> None:
        """Kill a VM's process, and durably move its disks, snapshots and log to `target`. On `HostError` nothing moves."""

    async def move_in(self, vm_id: str, source: Path) -> None:
        """Give a VM that has no files here the directory from `move_out`. On `HostError` nothing moves."""

    def set_shutdown_grace(self, vm_id: str, grace_s: float) -> None:
        """Have a running VM's guard request a shutdown this long before its deadline. Raises `HostError`."""

    def volumes(self, vm_id: str) -> tuple[str, ...]:
        """Return the names of the VM's volumes that have files here, attached or not."""

    def host_space(self) -> tuple[int, int]:
        """Return the free and the total bytes of the file system that has the disks. Blocks."""

    def measure_disks(self, vm_id: str) -> Mapping[str, DiskSpace]:
        """Measure the VM's disks that have files here, by name. Its guest takes no part. Blocks."""

    async def drop_volume(self, vm_id: str, name: str) -> None:
        """Delete the file of a detached volume. Idempotent. Raises `HostError`."""

    async def move_volume_out(self, vm_id: str, name: str, target: Path) -> None:
        """Sync the file of a detached volume and rename it to `target`, on the same file system. Raises `HostError`."""

    async def move_volume_in(self, vm_id: str, name: str, source: Path) -> None:
        """Make a file one of the VM's volumes, by renaming it. The VM must not have that volume. Raises `HostError`."""

    async def find_damage(self, vm_id: str, name: str, *, replays: bool, is_thorough: bool = False) -> str:
        """Describe the damage to a disk's file system; empty if none was found. Raises `HostError`.

        Args:
          replays: replay its journal first. No guest may have it mounted, not even a sleeping one.
          is_thorough: the host's kernel will mount it, so check all of it, however long that takes.
        """

    async def repair_disk(self, vm_id: str, name: str, *, keep: Callable[[], Awaitable[Path]]) -> bool:
        """Repair an unmounted disk after `find_damage`. Returns False if that could lose files. Raises `HostError`.

        Args:
          keep: creates the directory that gets the original, on the same file system.
        """

    def capture(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """Hold the present content of all disks of a running, paused or stopped VM, for reading.

        The guest never waits for the reader. An operation that conflicts with the capture ends it, and reads then fail.
        A guest's incomplete disk fetches the blocks that are read, and any other is an `UnreadDisk`.

        Args:
          since: the token of an earlier capture. The disks whose changes since then are known are incremental.

        Raises:
          NotFoundError: the VM has no disks on this node.
          CaptureInterruptedError: the VM is starting, stopping or moving; also raised by reads.
          HostError: the hypervisor or the node's disk failed; also raised by reads.
        """

    async def changed_bytes(self, vm_id: str, *, since: str) -> int | None:
        """Return how much a capture would yield now, or None if only a capture can tell."""

    def precopy(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """Like `capture`, but a read returns what the block holds by then, so the disks show no single moment.

        A capture since its token yields every block that differs from what was read. However long the reads take, they need
        no scratch space, and no other capture waits for them.
        """

    def snapshots(self, vm_id: str) -> tuple[Snapshot, ...]:
        """Return the VM's snapshots on this node, sorted by name. Blocks."""

    def snapshot_path(self, vm_id: str, name: str) -> Path:
        """Return the directory for `BootedVm.snapshot` and `BootRequest.snapshot`."""

    def check_snapshot_space(self, vm_id: str, *, memory_mib: int) -> None:
        """Raise `HostError` if the disk lacks space for a snapshot. `memory_mib` is 0 for a stopped VM. Blocks."""

    async def keep_disks(self, vm_id: str, name: str) -> None:
        """Take a snapshot of a stopped VM's disks.

        Raises:
          ConflictError: the snapshot exists, or the VM never ran here.
          HostError: the copy failed, and left nothing behind.
        """

    async def bring_disks(self, vm_id: str, name: str, *, of: str) -> None:
        """Replace a stopped VM's disks with those of snapshot `name` of the VM `of`, which may be the same VM.

        The VM need not have files here yet. On `HostError` nothing has changed.
        """

    async def drop_snapshot(self, vm_id: str, name: str) -> None:
        """Delete a snapshot. Idempotent. Raises `HostError`."""

    def inventory(self) -> tuple[str, ...]:
        """Return the ids of all VMs that have files or a process here."""

    async def read_log(self, vm_id: str, *, tail_lines: int, is_timed: bool = False) -> bytes:
        """Return the last lines of a VM's console, running or not, optionally with timestamps.

        Raises:
          NotFoundError: the VM has no files on this node.
        """


def lacks_service(vm: BootedVm) -> bool:
    """Whether a guest was booted in maintenance. Its VM's spec may already ask for something else."""
    return vm.recipe.startswith(MAINTENANCE_MARK)
