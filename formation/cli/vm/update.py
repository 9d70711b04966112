"""`formation vm update`: change a VM's image, environment or ports. A service is updated one replica at a time.

The intent carries only the change. The VM's node sees that the guest was booted with a different configuration and reboots it.
An interrupted update therefore completes, except for the replicas whose intents were not sent yet.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from formation.cli.actions.copy_columns import copy_policy_text
from formation.cli.actions.copy_flags import Copies, CopyEvery, KeepDaily, KeepDeleted, KeepHourly, parse_copy_flags
from formation.cli.actions.environment import parse_env
from formation.cli.actions.flags import Name, NoWait, Timeout, parse_publish
from formation.cli.actions.lookup import find_vm, label_of, look_up_image, with_image
from formation.cli.actions.process_flags import Args, Entrypoint, ProcessOptions, StopTimeout, User, Workdir
from formation.cli.actions.tracker import reason_of
from formation.cli.actions.vm_columns import VM_FIELDS, failover_text, only_on_text
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.image.resolve import resolve_update_image
from formation.cli.vm.failover_flags import Failover, WhenCutOffFlag, changed_policy
from formation.cli.vm.group import group
from formation.cli.vm.lifecycle import change_vm
from formation.cli.vm.placement import OnlyOn, resolve_only_on_flag, restrict_vms
from formation.cli.vm.resize import is_change_applied, send_change
from formation.cli.vm.rollout import roll
from formation.cli.vm.service import find_vms, is_standby
from formation.core.errors import EXIT_PENDING, FormationError, NotFoundError, QuorumError, UsageError
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from formation.cli.actions.progress import Progress
    from formation.core.event import VmUpdated
    from formation.core.health import HealthCheck
    from formation.core.spec import PortMap

# A guest takes seconds to boot, so a quarter of a second more is not noticed.
_POLL_INTERVAL_S = 0.25
# A VM stays in these phases until another intent starts it.
_AT_REST = ("stopped", "failed")


@command(
    group,
    "update",
    examples=(
        "formation vm update web --image web                 your newest build of that name",
        "formation vm update web --env GREETING=hi --unset DEBUG",
        "formation vm update web --publish 8080:80           replaces all published ports",
        "formation vm update shop --image shop:1.3           a service: one replica at a time",
        "formation vm update db --failover off               needs no restart",
        "formation vm update db --copies 2 --keep-daily 30   more copies, and a month of backups",
        "formation vm update db --only-on n1 --only-on n2    replaces the nodes that it may run on",
        "formation vm update db -- -c max_connections=500    new arguments for the service",
    ),
    trailing_args=True,
)
def update_vm(
    cli: Cli,
    vm: Name,
    args: Args = None,
    image: Annotated[str | None, typer.Option("--image", "-i", metavar="IMAGE", help="An image, as for vm create.")] = None,
    env: Annotated[
        list[str] | None, typer.Option("--env", "-e", metavar="NAME=VALUE", help="Set an environment variable.")
    ] = None,
    env_file: Annotated[list[Path] | None, typer.Option("--env-file", metavar="FILE", help="File of NAME=VALUE lines.")] = None,
    unset: Annotated[list[str] | None, typer.Option("--unset", metavar="NAME", help="Remove a variable.")] = None,
    publish: Annotated[
        list[str] | None, typer.Option("--publish", "-p", metavar="HOST:GUEST", help="Replace the published ports with these.")
    ] = None,
    no_publish: Annotated[bool, typer.Option("--no-publish", help="Publish no port.")] = False,
    entrypoint: Entrypoint = None,
    user: User = None,
    workdir: Workdir = None,
    stop_timeout: StopTimeout = None,
    reset_command: Annotated[
        bool, typer.Option("--reset-command", help="Return to the image's entrypoint and arguments.")
    ] = False,
    failover: Failover = None,
    when_cut_off: WhenCutOffFlag = None,
    copies: Copies = None,
    copy_every: CopyEvery = None,
    keep_hourly: KeepHourly = None,
    keep_daily: KeepDaily = None,
    keep_deleted: KeepDeleted = None,
    only_on: OnlyOn = None,
    anywhere: Annotated[bool, typer.Option("--anywhere", help="Lift the restriction of --only-on.")] = False,
    no_wait: NoWait = False,
    timeout: Timeout = "5m",
) -> int:
    """Update a VM's configuration.

    Changes its image, environment, command, ports, copies, failover policy or permitted nodes. The VM keeps its disks, and
    restarts unless only the copies, the policy or the nodes change. A shorter retention deletes backups at once.
    """
    if only_on and anywhere:
        raise UsageError("--only-on and --anywhere exclude each other", hint="use only one of them")
    if publish and no_publish:
        raise UsageError("--publish and --no-publish exclude each other", hint="use only one of them")
    options = ProcessOptions(
        args=args or None,
        entrypoint=entrypoint,
        user=user,
        workdir=workdir,
        stop_timeout=stop_timeout,
        resets_command=reset_command,
    )
    is_restart = not options.is_empty or bool(image or env or env_file or unset or publish or no_publish)
    has_policy = failover is not None or when_cut_off is not None
    copy_fields = parse_copy_flags(copies, every=copy_every, hourly=keep_hourly, daily=keep_daily, deleted=keep_deleted)
    if not (is_restart or has_policy or copy_fields or only_on or anywhere):
        raise UsageError("no change was specified", hint=f"formation vm update {vm} --image IMAGE")
    timeout_s = parse_duration_s(timeout, what="--timeout")
    ports = tuple(parse_publish(text) for text in publish or ()) if publish or no_publish else None
    variables = parse_env(env or [], env_file or [], warn=cli.out.warn)
    vms = find_vms(cli, [vm])
    found_image = resolve_update_image(cli, image, vms[0]) if image else None

    def update_one(one: dict[str, Any]) -> int:
        status = 0
        event = _update_of(cli, one, image=found_image, env=variables, unset=unset or [], ports=ports, options=options)
        if copy_fields:
            one = _set_copies(cli, one, copy_fields, is_last_step=not (is_restart or has_policy))
        if has_policy:
            changed = _set_policy(cli, one, failover, when_cut_off, wait_s=0.0 if no_wait else timeout_s)
            status = _print_policy(cli, changed, is_last_step=not is_restart)
        if is_restart:
            status = _update(cli, one, event, no_wait=no_wait, timeout_s=timeout_s) or status
        return status

    if only_on or anywhere:
        restrict_vms(cli, vms, resolve_only_on_flag(cli, only_on or []))
        vms = find_vms(cli, [vm])
        for one in vms:
            if cli.out.is_for_people:
                cli.out.line(f"{label_of(one)} may run on {', '.join(only_on_text(one).splitlines()) or 'any node'}")
            elif not (is_restart or has_policy or copy_fields):
                cli.out.record(one, VM_FIELDS, name="vm_id")
    return roll(cli, vms, update_one, no_wait=no_wait or not is_restart, timeout_s=timeout_s)


def _set_copies(cli: Cli, vm: Mapping[str, Any], fields: Mapping[str, int], *, is_last_step: bool) -> dict[str, Any]:
    from formation.client.copy_policy import changed_copy_policy
    from formation.core.event import VmCopiesSet

    send_change(cli, str(vm["vm_id"]), VmCopiesSet(policy=changed_copy_policy(vm["spec"].get("copies"), **fields)))
    changed = find_vm(cli, str(vm["vm_id"]))
    if cli.out.is_for_people:
        cli.out.line(f"{label_of(changed)}: copies {copy_policy_text(changed)}")
    elif is_last_step:
        cli.out.record(changed, VM_FIELDS, name="vm_id")
    if (changed.get("copies") or {}).get("state") == "alone":
        cli.out.warn(f"{label_of(changed)} has no copy until the cluster has another node; its backups stay on this one")
    return changed


def _set_policy(
    cli: Cli, vm: Mapping[str, Any], failover: str | None, when_cut_off: str | None, *, wait_s: float
) -> dict[str, Any]:
    """Request the policy, and return the VM once its node has confirmed it or cannot."""
    import msgspec

    from formation.core.event import VmFailoverSet
    from formation.core.spec import VmSpec

    vm_id, deadline_s = str(vm["vm_id"]), time.monotonic() + wait_s
    send_change(cli, vm_id, VmFailoverSet(policy=changed_policy(msgspec.convert(vm["spec"], VmSpec), failover, when_cut_off)))
    while True:
        shown = find_vm(cli, vm_id)
        can_confirm = shown.get("placement") and shown.get("phase") != "unknown"
        if not (shown["spec"].get("next_failover") and can_confirm) or time.monotonic() > deadline_s:
            return shown
        time.sleep(_POLL_INTERVAL_S)


def _print_policy(cli: Cli, vm: dict[str, Any], *, is_last_step: bool) -> int:
    is_pending = bool(vm["spec"].get("next_failover") and vm.get("placement"))
    if cli.out.is_for_people:
        cli.out.line(f"{label_of(vm)}: failover {failover_text(vm)}")
    elif is_last_step:
        cli.out.record(vm, VM_FIELDS, name="vm_id")
    return EXIT_PENDING if is_pending else 0


def _update_of(
    cli: Cli,
    vm: Mapping[str, Any],
    *,
    image: Mapping[str, Any] | None,
    env: Mapping[str, str],
    unset: Sequence[str],
    ports: tuple[PortMap, ...] | None,
    options: ProcessOptions,
) -> VmUpdated:
    import msgspec

    from formation.client.vm_request import update_event
    from formation.core.model.process import ProcessSpec

    had = dict((vm.get("spec") or {}).get("env") or {})
    for name in unset:
        if name not in had:
            raise UsageError(f"--unset: the VM has no variable {name[:60]!r}", hint=f"it has {', '.join(had) or 'none'}")
    before = msgspec.convert((vm.get("spec") or {}).get("process") or {}, ProcessSpec)
    process = options.apply(before)
    update = update_event(
        process=None if process == before else process,
        env={name: value for name, value in had.items() if name not in unset} | dict(env) if env or unset else None,
        publish=ports,
    )
    if image is None:
        return update
    return msgspec.structs.replace(
        update,
        image=str(image["digest"]),
        image_name=str(image.get("name") or ""),
        health=_health_of(cli, vm, image),
        expose=tuple((int(port), transport) for port, transport in image.get("expose") or ()),
    )


def _health_of(cli: Cli, vm: Mapping[str, Any], image: Mapping[str, Any]) -> HealthCheck | None:
    """Return the health check to use with the new image: the image's, unless the owner had overridden it."""
    import msgspec

    from formation.core.health import HealthCheck

    spec = vm.get("spec") or {}
    try:
        before = look_up_image(cli, str(spec.get("image", "")))
    except NotFoundError:
        before = {}
    check = image.get("health") if spec.get("health") == before.get("health") else spec.get("health")
    return msgspec.convert(check, HealthCheck) if check else None


def _update(cli: Cli, vm: dict[str, Any], event: VmUpdated, *, no_wait: bool, timeout_s: float) -> int:
    """Submit the update for one VM and, if the VM should be running, wait until it has restarted."""
    from formation.cli.actions.progress import Progress

    name, vm_id, started_s = label_of(vm), str(vm["vm_id"]), time.monotonic()
    send_change(cli, vm_id, event)
    vm = find_vm(cli, vm_id)
    is_to_run = (vm.get("spec") or {}).get("desired") == "running" and not is_standby(vm)
    if is_to_run and vm.get("phase") in _AT_REST:
        return change_vm(cli, vm, "running", no_wait=no_wait, timeout_s=timeout_s, is_restart=True)
    if is_to_run and not no_wait:
        with Progress(cli.out) as progress:
            vm = _await_running(cli, vm_id, progress, started_s=started_s, timeout_s=timeout_s)
    if not cli.out.is_for_people:
        cli.out.record(with_image(cli, vm), VM_FIELDS, name="vm_id")
    elif is_to_run:
        cli.out.line(f"{name} {'accepted' if no_wait else 'is updated and running'}")
    else:
        cli.out.line(f"{name} is updated")
        cli.out.remark(f"The change takes effect when the VM {'resumes' if vm.get('phase') == 'paused' else 'starts'}.")
    return EXIT_PENDING if is_to_run and no_wait else 0


def _await_running(cli: Cli, vm_id: str, progress: Progress, *, started_s: float, timeout_s: float) -> dict[str, Any]:
    while True:
        vm = find_vm(cli, vm_id)
        name, phase = label_of(vm), vm.get("phase")
        if is_change_applied(vm) and phase == "running":
            return vm
        if is_change_applied(vm) and phase == "failed":
            raise FormationError(f"{name} failed: {reason_of(vm)}", hint=f"formation vm logs {name}")
        if time.monotonic() - started_s > timeout_s:
            raise QuorumError(
                f"{name} has not restarted with the update after {format_duration(timeout_s)}; it is {phase}",
                hint=f"the cluster keeps trying: formation vm show {name}",
            )
        progress.tick(f"{name} to restart ({phase})", started_s)
        time.sleep(_POLL_INTERVAL_S)
