"""Base class of the hypervisor drivers: one process and one directory per VM.

`boot_vm` prepares the directory, starts the hypervisor with the guest paused, records the process, connects to its control,
console and agent sockets, and only then resumes the guest. So no output is missed, and a node crash leaves no process, a
recorded one, or a paused one that its working directory identifies. `adopt_vm` only reconnects. `VmProcess.watch` then owns the
connections; if the node exits, they close and the process keeps running.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.os_errors import host_errors
from formation.core.files.starvation import StarvedError
from formation.core.linux.architecture import Architecture
from formation.core.model.workload.gate import Gate
from formation.core.spec import Snapshot
from formation.net.config.egress import Blocked, Rule
from formation.supervision import TaskStatus
from formation.vmm.guest.console import FileLog
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError, make_token, marks_of
from formation.vmm.hypervisor.hardware import NO_QUOTA, ROOT_DISK, DiskSpace, NeedData, Quota, no_restores
from formation.vmm.hypervisor.interface import KILL_DEADLINE_S, BootRequest, Capabilities
from formation.vmm.hypervisor.process.disk_check import DiskChecker
from formation.vmm.hypervisor.process.disk_files import open_idle_disks, precopy_of
from formation.vmm.hypervisor.process.disk_meter import measure_disks, measure_host
from formation.vmm.hypervisor.process.handle import ProcessHandle, Start, find_process, find_processes_in, prepare_process
from formation.vmm.hypervisor.process.jail import find_jail, make_sandbox
from formation.vmm.hypervisor.process.layout import DISK_FILE
from formation.vmm.hypervisor.process.served_shares import note_served
from formation.vmm.hypervisor.process.share_servers import write_library
from formation.vmm.hypervisor.process.snapshots import (
    bring_disks,
    check_free_space,
    drop_snapshot,
    keep_disks,
    list_snapshots,
    snapshot_path,
)
from formation.vmm.hypervisor.process.user_network import egress_rules
from formation.vmm.hypervisor.process.user_network.gating import set_gate
from formation.vmm.hypervisor.process.user_network.listen_backlog import set_backlogs
from formation.vmm.hypervisor.process.vm import VmProcess
from formation.vmm.hypervisor.process.vm_directory import ARRIVING_FILE, SPEC_FILE, VmDirectory, VmState, vm_ids_in
from formation.vmm.hypervisor.sleeping import SleepingVm
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.egress import OFFLINE, FileServers, read_servers
from formation.vmm.sandbox.limits import end_group, end_orphans, limits_of

log = structlog.get_logger(__name__)

# From exec until the control socket responds. Measured: 0.2-0.45 s; the rest is margin for a busy host.
START_DEADLINE_S = 30.0
# A healthy process responds within milliseconds; one that takes this long is hung.
ADOPT_DEADLINE_S = 10.0

V = TypeVar("V", bound=VmProcess)


class ProcessHypervisor(Generic[V]):
    """Runs VMs as processes. Subclasses supply the command line and the control protocol.

    Args:
      root: the parent of all VM directories.
      program: the hypervisor's path.
      clock: the wall clock, for boot times.
    """

    def __init__(self, *, root: Path, program: Path, capabilities: Capabilities, clock: Clock, quota: Quota = NO_QUOTA) -> None:
        self.capabilities = capabilities
        self._root = root.absolute()
        self._program = program
        self._runners: dict[Architecture, tuple[Path, Capabilities]] = {}
        """The programs for other architectures than that of `capabilities`."""
        self._clock = clock
        self._quota = quota
        self._vms: dict[str, V] = {}
        self._checkers: dict[str, DiskChecker] = {}
        self._starting: set[str] = set()
        self._nursery: trio.Nursery | None = None
        self._gate_of: Callable[[str], Gate] = lambda _: Gate.OPEN
        self._rules_of: Callable[[str], tuple[Rule, ...]] = lambda _: ()
        self._need: NeedData = no_restores
        self._gate_lock = trio.Lock()

    def _runner(self, architecture: Architecture) -> tuple[Path, Capabilities]:
        """Return the program that runs guests of an architecture, and what it supports. Raises `HostError`."""
        if architecture in self._runners:
            return self._runners[architecture]
        if architecture is not self.capabilities.architecture:
            raise HostError(
                f"{self.capabilities.name} cannot run an {architecture} image", hint="formation node --hypervisor auto"
            )
        return self._program, self.capabilities

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        """Return the hypervisor's arguments. Its working directory is the VM's directory."""
        raise NotImplementedError

    def _make_vm(self, folder: VmDirectory, process: ProcessHandle, state: VmState, request: BootRequest | None) -> V:
        """Create the object that controls a VM's process; `request` is None for an adopted one."""
        raise NotImplementedError

    async def _make_disks(self, folder: VmDirectory, request: BootRequest) -> tuple[Path, ...]:
        """Create the missing disks, and return their paths."""
        if not self._runner(request.architecture)[1].starts_early:
            folder.check_complete((ROOT_DISK, *(volume.name for volume in request.volumes)))
        return await trio.to_thread.run_sync(folder.make_disks, request.disk_gib, request.volumes)

    async def _begin(self, vm: V, request: BootRequest) -> None:
        """Start the guest's vCPUs."""
        await vm.let_run()

    def _make_folder(self, folder: VmDirectory, request: BootRequest) -> None:
        """Prepare the VM's directory for a process. Blocks."""
        folder.make()
        folder.drop_saved_memory()
        folder.drop_base()
        if request.is_app_vm:
            folder.layers.make()
        if request.is_app_vm and request.shares:
            note_served(folder.path, request.shares)

    def _started_ms(self, request: BootRequest) -> int:
        """Return when the guest of a starting process was booted."""
        return self._clock.now_ns() // NS_PER_MS

    def _drop_after_start(self, folder: VmDirectory) -> None:
        """Before the guest runs, remove the files that the hypervisor no longer needs."""

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the VMs until cancelled. Their processes keep running afterwards."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            # Log what the host lacks now, not when the first VM starts.
            await trio.to_thread.run_sync(find_jail)
            await trio.to_thread.run_sync(end_orphans, self._root)
            try:
                task_status.started(None)
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def why_not_on_host(self) -> str:
        """See `Hypervisor`."""
        return f"it runs only {self.capabilities.name}"

    async def boot_vm(self, request: BootRequest) -> V:
        """See `Hypervisor`."""
        running = self._vms.get(request.vm_id)
        if running is not None and not running.has_ended:
            raise ConflictError(f"{request.vm_id} is already running", hint="formation vm list")
        folder = VmDirectory(self._root, request.vm_id)
        made_folder = not folder.path.exists()
        made_disks: tuple[Path, ...] = ()
        self._starting.add(request.vm_id)
        try:
            await trio.to_thread.run_sync(self._make_folder, folder, request)
            await self._end_strays(folder)
            folder.write_lease(request.runs_until_s - trio.current_time())
            with ExitStack() as undo:
                start, stderr_fd = await trio.to_thread.run_sync(self._prepare, folder, request)
                undo.callback(os.close, stderr_fd)
                undo.enter_context(start)
                # This overlaps with the guard building the sandbox.
                made_disks = await self._make_disks(folder, request)
                await trio.to_thread.run_sync(folder.write_initrd, request.initrd_paths, request.config_cpio)
                started_ms = self._started_ms(request)
                process = await trio.to_thread.run_sync(start.finish)
                undo.pop_all()
            state = VmState(
                process=process.identity,
                generation=request.generation,
                recipe=request.recipe,
                started_ms=started_ms,
                boot_ms=request.boot_ms,
                stop_timeout_s=request.stop_timeout_s,
                run=request.run,
            )
            made = self._make_vm(folder, process, state, request)
            # This overlaps with the hypervisor's start.
            await trio.to_thread.run_sync(folder.write_state, state)
            made.write_stop_file()
            vm = await self._watch(made, stderr_fd, deadline_s=START_DEADLINE_S)
            self._drop_after_start(folder)
            await self.apply_rules(request.vm_id, is_new=True)
            await self.apply_gate(request.vm_id)
            if request.cpus is not None:
                await vm.bind_cpus(request.cpus)
            await self._begin(vm, request)
        except BaseException:
            with trio.CancelScope(shield=True):
                self._vms.pop(request.vm_id, None)
                try:
                    await self._end_strays(folder)
                finally:
                    await trio.to_thread.run_sync(partial(folder.drop_attempt, made_disks=made_disks, made_folder=made_folder))
            raise
        finally:
            self._starting.discard(request.vm_id)
        return vm

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> SleepingVm:
        """See `Hypervisor`."""
        raise ConflictError(f"{self.capabilities.name} cannot put a VM to sleep", hint="formation node --hypervisor qemu")

    async def adopt_vm(self, vm_id: str) -> V | SleepingVm | None:
        """See `Hypervisor`."""
        with host_errors(f"cannot clean up the directory of {vm_id}"):
            return await self._adopt(vm_id)

    async def _adopt(self, vm_id: str) -> V | SleepingVm | None:
        if vm_id in self._vms and not self._vms[vm_id].has_ended:
            return self._vms[vm_id]
        folder = VmDirectory(self._root, vm_id)
        if folder.is_marked(ARRIVING_FILE):
            # An incomplete migration: the source still has the whole guest, and will abort.
            await self.remove_vm(vm_id)
            return None
        state = await trio.to_thread.run_sync(folder.read_state)
        process = await trio.to_thread.run_sync(partial(find_process, state.process, folder=folder.path)) if state else None
        if state is not None and process is not None:
            try:
                vm = await self._watch(self._make_vm(folder, process, state, None), None, deadline_s=ADOPT_DEADLINE_S)
                await vm.take_up()
            except StarvedError:
                self._vms.pop(vm_id, None)
                raise
            except HostError as exc:
                log.warning("vm.not_adopted", vm_id=vm_id, error=exc.message)
                self._vms.pop(vm_id, None)
            else:
                log.info("vm.adopted", vm_id=vm_id, pid=state.process.pid)
                return vm
        await self._end_strays(folder)
        await trio.to_thread.run_sync(folder.drop_runtime)
        return None

    def follow_gates(self, gate_of: Callable[[str], Gate]) -> None:
        """See `Hypervisor`."""
        self._gate_of = gate_of

    async def apply_gate(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        async with self._gate_lock:
            await trio.to_thread.run_sync(set_gate, VmDirectory(self._root, vm_id).path, self._gate_of(vm_id))

    def follow_restores(self, need: NeedData) -> None:
        """See `Hypervisor`."""
        self._need = need

    def follow_rules(self, rules_of: Callable[[str], tuple[Rule, ...]]) -> None:
        """See `Hypervisor`."""
        self._rules_of = rules_of

    async def apply_rules(self, vm_id: str, *, is_new: bool = False) -> None:
        """See `Hypervisor`."""
        async with self._gate_lock:
            path, rules = VmDirectory(self._root, vm_id).path, self._rules_of(vm_id)
            await trio.to_thread.run_sync(partial(egress_rules.set_rules, path, rules, reach=self._quota.reach, is_new=is_new))

    def file_servers(self, vm_id: str) -> FileServers:
        """See `Hypervisor`."""
        with disk_errors(path := VmDirectory(self._root, vm_id).path):
            return read_servers(str(path))

    async def set_file_servers(self, vm_id: str, servers: FileServers) -> bool:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(egress_rules.record_servers, VmDirectory(self._root, vm_id).path, servers)
        await self.apply_rules(vm_id)
        await self.apply_gate(vm_id)
        return find_jail().has_bpf

    async def blocked(self, vm_id: str) -> list[Blocked]:
        """See `Hypervisor`."""
        return await trio.to_thread.run_sync(egress_rules.read_blocked, VmDirectory(self._root, vm_id).path)

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """See `Hypervisor`."""
        vm = self._vms.get(vm_id)
        if vm is not None and not vm.has_ended:
            VmDirectory(self._root, vm_id).send_lease(runs_until_s - trio.current_time())

    async def remove_vm(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        folder = await self._end_processes(vm_id)
        await trio.to_thread.run_sync(folder.drop)

    async def move_out(self, vm_id: str, target: Path) -> None:
        """See `Hypervisor`."""
        folder = await self._end_processes(vm_id)
        await trio.to_thread.run_sync(folder.move_to, target)

    async def _end_processes(self, vm_id: str) -> VmDirectory:
        """Kill every process of the VM, and return its directory."""
        self._checkers.pop(vm_id, None)
        vm = self._vms.pop(vm_id, None)
        if vm is not None and not vm.has_ended:
            await vm.stop(ask_guest=False)
        folder = VmDirectory(self._root, vm_id)
        await self._end_strays(folder)
        return folder

    async def move_in(self, vm_id: str, source: Path) -> None:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(VmDirectory(self._root, vm_id).move_from, source)

    async def prepare_boot(self, request: BootRequest) -> None:
        """See `Hypervisor`. A plain boot needs nothing."""

    def set_shutdown_grace(self, vm_id: str, grace_s: float) -> None:
        """See `Hypervisor`."""
        vm = self._vms.get(vm_id)
        if vm is not None and not vm.has_ended:
            VmDirectory(self._root, vm_id).write_shutdown(grace_s, *vm.shutdown_dialogue())

    def volumes(self, vm_id: str) -> tuple[str, ...]:
        """See `Hypervisor`."""
        return VmDirectory(self._root, vm_id).volume_names()

    def host_space(self) -> tuple[int, int]:
        """See `Hypervisor`."""
        return measure_host(self._root)

    def measure_disks(self, vm_id: str) -> Mapping[str, DiskSpace]:
        """See `Hypervisor`."""
        return measure_disks(VmDirectory(self._root, vm_id).path)

    async def drop_volume(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(VmDirectory(self._root, vm_id).drop_volume, name)

    async def move_volume_out(self, vm_id: str, name: str, target: Path) -> None:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(VmDirectory(self._root, vm_id).move_volume_to, name, target)

    async def move_volume_in(self, vm_id: str, name: str, source: Path) -> None:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(VmDirectory(self._root, vm_id).move_volume_from, name, source)

    async def find_damage(self, vm_id: str, name: str, *, replays: bool, is_thorough: bool = False) -> str:
        """See `Hypervisor`."""
        return await self._checker(vm_id).find_damage(name, replays=replays, is_thorough=is_thorough)

    async def repair_disk(self, vm_id: str, name: str, *, keep: Callable[[], Awaitable[Path]]) -> bool:
        """See `Hypervisor`."""
        return await self._checker(vm_id).repair(name, keep)

    def _checker(self, vm_id: str) -> DiskChecker:
        return self._checkers.setdefault(vm_id, DiskChecker(VmDirectory(self._root, vm_id)))

    def capture(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor`."""
        if (vm := self._process_to_capture(vm_id)) is not None:
            return vm.capture(marks_of(since))
        return self._capture_stopped(VmDirectory(self._root, vm_id), marks_of(since))

    async def changed_bytes(self, vm_id: str, *, since: str) -> int | None:
        """See `Hypervisor`."""
        vm = self._process_to_capture(vm_id)
        return None if vm is None else await vm.changed_bytes(marks_of(since))

    def precopy(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor`."""
        if (vm := self._process_to_capture(vm_id)) is not None:
            return vm.precopy(marks_of(since))
        return precopy_of(self.capture(vm_id, since=since), VmDirectory(self._root, vm_id).path)

    def _process_to_capture(self, vm_id: str) -> VmProcess | None:
        if vm_id in self._starting or VmDirectory(self._root, vm_id).is_marked(ARRIVING_FILE):
            raise CaptureInterruptedError(f"{vm_id} is starting")
        vm = self._vms.get(vm_id)
        return None if vm is None or vm.has_ended else vm

    @asynccontextmanager
    async def _capture_stopped(self, folder: VmDirectory, since: frozenset[str]) -> AsyncIterator[Capture]:
        if not (folder.path / DISK_FILE).exists():
            raise NotFoundError(f"{folder.vm_id} has no disks on this node", hint="start it with: formation vm start")
        with ExitStack() as stack:
            names = (ROOT_DISK, *folder.volume_names())
            files = await trio.to_thread.run_sync(open_idle_disks, folder.path, names, since, stack)
            # A boot may have begun meanwhile, or a restarted node may not have adopted the process yet.
            has_process = folder.is_marked(SPEC_FILE) and await trio.to_thread.run_sync(_has_process, folder.path)
            if has_process or folder.vm_id in self._starting:
                raise CaptureInterruptedError(f"{folder.vm_id} is starting")
            yield Capture(
                disks=[file.changes(since) for file in files],
                taken_ms=self._clock.now_ns() // NS_PER_MS,
                pause_ms=0,
                token=make_token(file.mark for file in files),
            )

    def snapshots(self, vm_id: str) -> tuple[Snapshot, ...]:
        """See `Hypervisor`."""
        return list_snapshots(VmDirectory(self._root, vm_id))

    def snapshot_path(self, vm_id: str, name: str) -> Path:
        """See `Hypervisor`."""
        return snapshot_path(VmDirectory(self._root, vm_id), name)

    def check_snapshot_space(self, vm_id: str, *, memory_mib: int) -> None:
        """See `Hypervisor`."""
        check_free_space(VmDirectory(self._root, vm_id), memory_mib=memory_mib)

    async def keep_disks(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await keep_disks(VmDirectory(self._root, vm_id), name)

    async def bring_disks(self, vm_id: str, name: str, *, of: str) -> None:
        """See `Hypervisor`."""
        await bring_disks(VmDirectory(self._root, vm_id), snapshot_path(VmDirectory(self._root, of), name))

    async def drop_snapshot(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await trio.to_thread.run_sync(drop_snapshot, VmDirectory(self._root, vm_id), name)

    def inventory(self) -> tuple[str, ...]:
        """See `Hypervisor`."""
        return vm_ids_in(self._root)

    async def read_log(self, vm_id: str, *, tail_lines: int, is_timed: bool = False) -> bytes:
        """See `Hypervisor`."""
        folder = VmDirectory(self._root, vm_id)
        if not await trio.to_thread.run_sync(folder.path.is_dir):
            raise NotFoundError(f"{vm_id} has no files on this node", hint="find its node with: formation vm list --all")
        return await trio.to_thread.run_sync(lambda: FileLog(folder.path).read_tail(tail_lines, is_timed=is_timed))

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        """Build the sandbox of a VM's process."""
        program, can = self._runner(request.architecture)
        devices = ["/dev/kvm"] if can.accelerator == "kvm" else []
        if request.nic is not None and request.nic.tap:
            devices.append("/dev/net/tun")
        mesh = request.nic.mesh if request.nic is not None else None
        sandbox = make_sandbox(
            folder.path,
            program,
            readable=(path.absolute() for path in (request.kernel_path, *request.layer_paths)),
            devices=devices,
            pci=request.gpus,
            shares=request.shares,
            has_network=request.nic is not None,
            ports=(port.host_port for port in (*request.nic.ports, *request.nic.local_ports))
            if request.nic is not None
            else (),
            tap=f"{mesh.namespace}:{mesh.tap}" if mesh is not None else "",
            mbit=self._quota.line_mbit,
            reach=self._quota.reach,
            limits=limits_of(vcpus=request.vcpus, memory_mib=request.memory_mib),
        )
        if sandbox is not None:
            sandbox.has_huge_pages |= request.has_huge_pages
            # The ports of its containers are not known yet, and a running process cannot gain a capability.
            sandbox.low_ports |= request.is_app_vm
            if sandbox.reach and request.nic is not None and request.nic.is_offline:
                sandbox.reach = [OFFLINE]
        return sandbox

    def _prepare(self, folder: VmDirectory, request: BootRequest) -> tuple[Start, int]:
        """Start the guard, and return it with the read end of the hypervisor's stderr."""
        arguments = (str(self._runner(request.architecture)[0]), *self._arguments(folder, request))
        folder.write_spec(arguments)
        if request.shares:
            write_library(folder.path)
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        try:
            sandbox = self._sandbox(folder, request)
            if sandbox is not None and sandbox.reach:
                egress_rules.record_first_rules(folder.path, sandbox.reach)
            return prepare_process(arguments, folder=folder.path, stderr_fd=write_fd, sandbox=sandbox), read_fd
        except FormationError:
            os.close(read_fd)
            raise
        finally:
            os.close(write_fd)

    async def _watch(self, vm: V, stderr_fd: int | None, *, deadline_s: float) -> V:
        assert self._nursery is not None, "run() first"
        with trio.move_on_after(deadline_s):
            await self._nursery.start(vm.watch, stderr_fd)
            self._vms[vm.vm_id] = vm
            # Every boot, restore, arrival and adoption passes here, and the ports are open by now.
            await trio.to_thread.run_sync(set_backlogs, VmDirectory(self._root, vm.vm_id).path)
            return vm
        raise HostError(
            f"{vm.program_name} did not respond within {deadline_s:.0f} s", hint="check whether the host is overloaded"
        )

    async def _end_strays(self, folder: VmDirectory) -> None:
        """Kill every process in the VM's directory, such as an unrecorded or unresponsive hypervisor."""
        for process in await trio.to_thread.run_sync(find_processes_in, folder.path):
            log.warning("vm.stray_killed", vm_id=folder.vm_id, pid=process.identity.pid)
            try:
                process.kill_nowait()
                with trio.move_on_after(KILL_DEADLINE_S) as waiting:
                    await process.wait()
                process.exit_status()
                if waiting.cancelled_caught:
                    raise HostError(
                        f"the process of {folder.vm_id} did not exit after SIGKILL", hint="its disk I/O may be hung; see dmesg"
                    )
            finally:
                process.close()
        if not await trio.to_thread.run_sync(end_group, folder.path):
            log.warning("vm.group_stays", vm_id=folder.vm_id)


def _has_process(folder: Path) -> bool:
    processes = find_processes_in(folder)
    for process in processes:
        process.close()
    return bool(processes)
