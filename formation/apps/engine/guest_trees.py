"""Reaches the data of a bind mount in the guest that has its volume, and carries out the steps that transfer it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from formation.apps.engine.effects import Effects
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError, Wait, Waiter
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.steps import FetchData, SendData
from formation.client.session import run_program
from formation.client.trees.guest import GuestTree
from formation.client.vms import maintenance
from formation.core.app import BindMount
from formation.core.errors import ConflictError
from formation.core.model.guest_exec import AGENT, BUSYBOX, GUEST_HOME, Program
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase
from formation.core.spec.mounts import mounted_at
from formation.core.units import format_count, format_size

_RELEASE_MOUNTS = Program(arguments=(AGENT, "copied", GUEST_HOME, "release"))


def running_tree(session: AppSession, volume: str, subpath: str, observed: Observed) -> GuestTree | None:
    """Return a part of a volume, if a guest that runs commands has it."""
    vm = observed.vm_by_id(observed.volumes[volume].vm_id) if volume in observed.volumes else None
    if vm is None or vm.phase is VmPhase.UNKNOWN or not maintenance.runs_commands(vm.record):
        return None
    return _tree(session, vm, volume, subpath) if any(each.name == volume for each in vm.spec.volumes) else None


def _tree(session: AppSession, vm: ObservedVm, volume: str, subpath: str) -> GuestTree:
    return GuestTree(session.api, session.signer, vm.record.vm_id, mounted_at(vm.spec, volume), subpath)


class DataSteps:
    """Transfers data. A VM other than an app VM boots without its service for that, and later steps start or stop it."""

    def __init__(
        self, session: AppSession, waiter: Waiter, report: Reporter, beat: Callable[[], None], effects: Effects
    ) -> None:
        self._session, self._waiter, self._report, self._beat = session, waiter, report, beat
        self._effects = effects
        waiter.has_edits = bool(effects.edits)

    def send(self, step: SendData) -> Wait:
        """Merge the local files into a volume, or take back such a merge."""
        started_s = time.monotonic()
        source = step.mount.source
        yield from self._open(step.name, step.mount.volume)
        if step.container and step.mount in self._effects.transferred:
            return None
        vm = self._waiter.vms[step.name]
        service = step.container or service_of(vm.spec)
        with self._transfer(vm, source, started_s) as on_progress:
            tree = _tree(self._session, vm, step.mount.volume, step.mount.subpath)
            if step.local is None:
                tree.undo(step.undoes, on_progress=on_progress)
                self._effects.transferred.append(step.mount)
                return self._report("done", service, f"took back the edits of {source}", since_s=started_s)
            on_edit = partial(self._note_edit, step.mount, step.local.digest)
            merge = tree.send(
                step.local, prefer=step.prefer, may_delete=step.may_delete, on_progress=on_progress, on_edit=on_edit
            )
        self._effects.transferred.append(step.mount)
        done = f"received {source} ({format_count(len(merge.sent), 'file')}, {format_size(merge.size_bytes)})"
        if merge.is_first:
            done = f"received {source} ({format_count(step.local.file_count, 'file')}, {format_size(step.local.size_bytes)})"
        if merge.replaced:
            done += f"; its own version of {format_count(len(merge.replaced), 'file')} is kept in {merge.replaced_path}"
        done = done if merge.has_changes else f"has all edits of {source}"
        return self._report("done", service, done, since_s=started_s)

    def fetch(self, step: FetchData) -> Wait:
        """Bring the services' changes back to this machine."""
        started_s = time.monotonic()
        source = step.mount.source
        yield from self._open(step.name, step.mount.volume)
        vm = self._waiter.vms[step.name]
        with self._transfer(vm, source, started_s) as on_progress:
            tree = _tree(self._session, vm, step.mount.volume, step.mount.subpath)
            tree.fetch(Path(step.destination), excluded=step.excluded, prefer=step.prefer, on_progress=on_progress)
        self._effects.transferred.append(step.mount)
        self._report("done", service_of(vm.spec), f"wrote its changes to {source}", since_s=started_s)

    def _note_edit(self, mount: BindMount, digest: bytes) -> None:
        self._effects.edits.append((mount, digest))
        self._beat()
        self._waiter.has_edits = True

    def _open(self, name: str, volume: str) -> Wait:
        return self._await_mount(name, volume) if self._vm(name).spec.is_app_vm else self._boot_without_service(name)

    def _await_mount(self, name: str, volume: str) -> Wait:
        """Wait until a volume is mounted. Files that arrived before it would end up on the app VM's root disk."""
        session = self._session
        vm = self._vm(name)
        vm_id = vm.record.vm_id
        deadline_s = time.monotonic() + self._waiter.timeout_s(vm.spec)
        check = Program(arguments=(BUSYBOX, "grep", "-qF", f" {mounted_at(vm.spec, volume)} ", "/proc/mounts"))
        if vm.needs_start:
            session.submit(maintenance.close_event(vm.record, Desired.RUNNING), vm_id)
        while time.monotonic() < deadline_s:
            vm = self._vm(name)
            is_ready = vm.is_current and maintenance.runs_commands(vm.record)
            if is_ready and not run_program(session.api, vm_id, check, permit=session.permit("vm.exec", vm_id)).status:
                return
            yield f"{own_name(name)} to mount volume {session.own_volume(volume)}"
        cause = session.text_about(vm.spec, vm.record.status.rest) or vm.reason or vm.phase
        raise self._waiter.failure(vm, f"did not mount volume {session.own_volume(volume)}: {cause}")

    def _boot_without_service(self, name: str) -> Wait:
        vm = self._vm(name)
        deadline_s = time.monotonic() + maintenance.OPEN_TIMEOUT_S
        if maintenance.is_open(vm.record) and not vm.has_ended:
            return
        event = maintenance.open_event(vm.record)
        self._session.submit(event, vm.record.vm_id)
        while True:
            yield f"{own_name(name)} to boot without its service" + (f" ({vm.reason})" if vm.reason else "")
            vm = self._vm(name)
            if vm.spec.generation >= event.generation:
                if maintenance.is_open(vm.record):
                    return
                if why := maintenance.open_failure(vm.record):
                    raise self._waiter.failure(vm, f"cannot boot to get its files: {why}")
            if time.monotonic() > deadline_s:
                raise self._waiter.failure(vm, f"did not boot to get its files: {vm.reason or vm.phase}")

    def _vm(self, name: str) -> ObservedVm:
        if (vm := self._waiter.vms.get(name)) is None:
            raise ServiceError(f"{own_name(name)} was deleted meanwhile", hint="run the command again")
        return vm

    @contextmanager
    def _transfer(self, vm: ObservedVm, source: str, started_s: float) -> Iterator[Callable[[object], None]]:
        def on_progress(progress: object) -> None:
            self._beat()
            self._report("waiting", "", f"the files of {source} ({progress})", since_s=started_s)

        vm_id = vm.record.vm_id
        try:
            if not vm.spec.is_app_vm:
                run_program(self._session.api, vm_id, _RELEASE_MOUNTS, permit=self._session.permit("vm.exec", vm_id))
            yield on_progress
        except ConflictError as exc:
            # Planning again would not help.
            raise ServiceError(exc.message, hint=exc.hint) from exc
