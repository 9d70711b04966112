"""Stops, starts, restarts and signals an app's services. None of this makes a release."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from formation.apps.engine.deployer import Deployer
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import await_update
from formation.apps.planning.lifecycle import plan_start, plan_stop, selected
from formation.apps.planning.observed import ObservedVm, service_of
from formation.client.session import run_program
from formation.core.app import is_auxiliary
from formation.core.errors import ConflictError, FormationError, NotFoundError, QuorumError
from formation.core.linux.signals import SIGNAL_NUMBERS
from formation.core.model.guest_exec import BUSYBOX, GUEST_HOME, Program
from formation.core.model.process import stop_timeout_s
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase

# The guest reads these files when it is asked to stop.
_SET_TIMEOUTS = f'echo "$1" >{GUEST_HOME}/vm/stop_timeout_s && echo "$2" >{GUEST_HOME}/vm/hook_timeout_s'
# The main process is the first to have joined the service's cgroup.
_SIGNAL = f'read -r pid <{GUEST_HOME}/cgroup/service/cgroup.procs && kill -s "$1" "$pid"'


def stop_services(session: AppSession, services: Collection[str], report: Reporter) -> tuple[str, ...]:
    """Stop services, and return the names of those that were running. One-offs stop only with the whole app."""
    await_update(session, report)
    observed = session.observe()
    if services:
        observed = replace(observed, vms={name: vm for name, vm in observed.vms.items() if not vm.is_one_off})
    started_s = time.monotonic()
    plan = plan_stop(observed, selected(observed, services))
    Deployer(session, report, number=observed.number, is_removal=True).apply(plan)
    names = tuple(each.name for each in plan.services if each.steps)
    now = session.observe()
    for name in names:
        if late := [vm for vm in now.members(name) if vm.node_id and not (vm.has_ended or vm.is_one_off)]:
            message = f"{own_name(late[0].spec.name)} has not stopped yet: {late[0].reason or late[0].phase}"
            raise QuorumError(message, hint=f"{late[0].node} stops it as soon as it can; see formation app show {session.name}")
        report("done", name, "stopped", since_s=started_s)
    return names


def start_services(
    session: AppSession,
    services: Collection[str],
    report: Reporter,
    *,
    is_restart: bool,
    must_run: bool,
    timeout_s: float | None,
) -> tuple[str, ...]:
    """Start or restart services, and return the names of those that had to be waited for."""
    await_update(session, report)
    observed = session.observe()
    names = selected(observed, services)
    missing = set(services) - names
    if not is_restart and (missing or not names):
        name = min(missing, default=session.name)
        raise NotFoundError(f"{name} has no VM to start", hint="create it: formation compose up -d")
    if is_restart and not services:
        # Its clients would wait for it, and it has no settings that a restart could apply.
        names -= {service_of(vm.spec) for vm in observed.members() if is_auxiliary(vm.spec)}
    plan = plan_start(observed, names, is_restart=is_restart, must_run=must_run)
    if plan.steps:
        Deployer(session, report, number=observed.number, timeout_s=timeout_s).apply(plan)
    return tuple(each.name for each in plan.services if each.steps)


def signal_services(session: AppSession, services: Collection[str], signal: str, report: Reporter) -> None:
    """Send a signal, named as in `SIGNAL_NUMBERS`, to the main process of each running VM of these services."""
    if not (vms := _running(session, services, wakes=True)):
        raise ConflictError(f"cannot send SIG{signal}: no such service is running", hint=f"formation app show {session.name}")
    for vm in vms:
        with report.task(service_of(vm.spec), f"sent SIG{signal} to {own_name(vm.spec.name)}"):
            _run_script(session, vm, _SIGNAL, SIGNAL_NUMBERS[signal])


@contextmanager
def stopping_within(
    session: AppSession, services: Collection[str], timeout_s: int | None, report: Reporter, *, limits_hooks: bool = False
) -> Iterator[None]:
    """Give services that stop during the block only this long before SIGKILL. None leaves them their own timeout.

    A node enforces the VM's own timeout, so this can only shorten it. `pre_stop` hooks keep that time, unless `limits_hooks`.
    """
    if timeout_s is None:
        yield
        return
    changed = []
    try:
        for vm in _running(session, services, wakes=False):
            name = service_of(vm.spec)
            own_s = stop_timeout_s(vm.spec.process)
            if timeout_s > own_s:
                report("warning", name, f"it is killed after {own_s} s; for {timeout_s} s, set its stop_grace_period")
            elif timeout_s < own_s:
                try:
                    changed.append(vm)
                    _run_script(session, vm, _SET_TIMEOUTS, timeout_s, timeout_s if limits_hooks else own_s)
                except FormationError as exc:
                    report("warning", name, f"it keeps its stop timeout of {own_s} s: {exc.message}")
        yield
    finally:
        # A guest that was left running must not be killed early at some later stop.
        with suppress(FormationError):
            now = session.vms() if changed else {}
            for vm in changed:
                same = now.get(vm.spec.name)
                if same is not None and same.spec == vm.spec:
                    own_s = stop_timeout_s(vm.spec.process)
                    _run_script(session, vm, _SET_TIMEOUTS, own_s, own_s)


def _running(session: AppSession, services: Collection[str], *, wakes: bool) -> list[ObservedVm]:
    """Return the VMs whose guests can run a command. An app VM or a file server counts only if it is named."""
    members = [vm for vm in session.observe().members() if not vm.is_one_off]
    if services:
        chosen = [vm for vm in members if service_of(vm.spec) in services]
    else:
        chosen = [vm for vm in members if not is_auxiliary(vm.spec)]
    return [vm for vm in chosen if _can_run_commands(vm, wakes=wakes)]


def _can_run_commands(vm: ObservedVm, *, wakes: bool) -> bool:
    if vm.spec.desired is not Desired.RUNNING or vm.phase not in (VmPhase.BOOTING, VmPhase.RUNNING):
        return False
    return not vm.is_waiting and (wakes or not vm.record.status.is_asleep)


def _run_script(session: AppSession, vm: ObservedVm, script: str, *arguments: int) -> None:
    vm_id = vm.record.vm_id
    program = Program(arguments=(BUSYBOX, "sh", "-c", script, "sh", *map(str, arguments)))
    done = run_program(session.api, vm_id, program, permit=session.permit("vm.exec", vm_id))
    if done.status:
        cause = done.errors.decode(errors="replace").strip()[:200] or "its service is not running"
        raise FormationError(f"{own_name(vm.spec.name)}: {cause}", hint=f"formation app logs {session.name}")
