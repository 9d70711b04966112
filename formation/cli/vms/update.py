"""`formation vm update` and `vm rollback`. A service is changed one replica at a time.

The VM's node reboots the guest, and reverts the change if the guest does not work with it. An interrupted update therefore
completes, except for the replicas whose intents were not sent yet.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from formation.api.node import LIST_NODES
from formation.api.vms import ShownVm
from formation.cli.actions.copy_columns import copy_policy_text
from formation.cli.actions.copy_flags import Copies, CopyEvery, KeepDaily, KeepDeleted, KeepHourly, parse_copy_flags
from formation.cli.actions.environment import parse_env
from formation.cli.actions.flags import Env, Name, NoWait, SecretEnv, SleepAfter, Timeout, parse_ports, parse_sleep_after_s
from formation.cli.actions.job_flags import JobTimeout, Schedule, TimeZone, changed_job
from formation.cli.actions.lookup import (
    find_vm,
    find_vms,
    with_image,
)
from formation.cli.actions.process_flags import Args, Entrypoint, ProcessOptions, StopTimeout, User, Workdir
from formation.cli.actions.vm_columns import VM_FIELDS, failover_text, note_whole_vm, only_on_text, print_vm, sleep_text
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.images.lookup import look_up_image
from formation.cli.images.resolve import resolve_update_image
from formation.cli.images.show import Platform
from formation.cli.vms.failover_flags import Failover, WhenCutOffFlag, changed_policy
from formation.cli.vms.lifecycle import change_vm
from formation.cli.vms.placement import OnlyOn, resolve_only_on_flag, restrict_vms
from formation.cli.vms.resize import apply_change
from formation.cli.vms.secrets import read_secrets, with_secrets
from formation.cli.vms.service import roll
from formation.client.vms.condition import has_ended, is_change_applied, is_standby, label_of
from formation.core.errors import EXIT_PENDING, FormationError, NotFoundError, UsageError
from formation.core.model.process import ProcessSpec
from formation.core.own_names import own_name
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.core.spec import Definition, PortMap

FreshRoot = Annotated[bool, typer.Option("--fresh-root", help="Discard the files that the guest changed outside its volumes.")]
NoRevert = Annotated[bool, typer.Option("--no-revert", help="Keep the change even if the VM does not work with it.")]


@command(
    group,
    "update",
    examples=(
        "formation vm update web --image web                 your newest build of that name",
        "formation vm update web --env GREETING=hi --unset DEBUG",
        "formation vm update web --secret tls.key=@new.key   keeps the other secrets",
        "formation vm update web --publish 8080:80           replaces all published ports",
        "formation vm update shop --image shop:1.3           a service: one replica at a time",
        "formation vm update db --failover off               needs no restart",
        "formation vm update web --sleep-after 5m            needs no restart",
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
    env: Env = None,
    env_file: Annotated[list[Path] | None, typer.Option("--env-file", metavar="FILE", help="File of NAME=VALUE lines.")] = None,
    unset: Annotated[list[str] | None, typer.Option("--unset", metavar="NAME", help="Remove a variable.")] = None,
    secret: Annotated[
        list[str] | None, typer.Option("--secret", metavar="NAME=@FILE", help="Add or replace a secret, as for vm create.")
    ] = None,
    secret_env: SecretEnv = None,
    unset_secret: Annotated[list[str] | None, typer.Option("--unset-secret", metavar="NAME", help="Remove a secret.")] = None,
    publish: Annotated[
        list[str] | None, typer.Option("--publish", "-p", metavar="HOST:GUEST", help="Replace the published ports with these.")
    ] = None,
    no_publish: Annotated[bool, typer.Option("--no-publish", help="Publish no port.")] = False,
    entrypoint: Entrypoint = None,
    user: User = None,
    workdir: Workdir = None,
    stop_timeout: StopTimeout = None,
    schedule: Schedule = None,
    time_zone: TimeZone = None,
    job_timeout: JobTimeout = None,
    reset_command: Annotated[
        bool, typer.Option("--reset-command", help="Return to the image's entrypoint and arguments.")
    ] = False,
    fresh_root: FreshRoot = False,
    no_revert: NoRevert = False,
    revert_after: Annotated[
        str | None, typer.Option("--revert-after", metavar="DURATION", help="Time to become ready and healthy. Default: 4m.")
    ] = None,
    failover: Failover = None,
    when_cut_off: WhenCutOffFlag = None,
    sleep_after: SleepAfter = None,
    copies: Copies = None,
    copy_every: CopyEvery = None,
    keep_hourly: KeepHourly = None,
    keep_daily: KeepDaily = None,
    keep_deleted: KeepDeleted = None,
    platform: Platform = None,
    only_on: OnlyOn = None,
    anywhere: Annotated[bool, typer.Option("--anywhere", help="Lift the restriction of --only-on.")] = False,
    no_wait: NoWait = False,
    timeout: Timeout = "5m",
) -> int:
    """Update a VM's configuration.

    Changes its image, environment, secrets, command, ports, copies, failover policy, idle time before sleep or permitted nodes.
    The VM keeps its disks, and restarts unless only the last four change. If it does not become ready and healthy, or its
    service crashes within 10 seconds of that, its node reverts the change. A shorter retention deletes backups at once.
    """
    if only_on and anywhere:
        raise UsageError("--only-on and --anywhere exclude each other", hint="use only one of them")
    if platform and not image:
        raise UsageError("--platform applies to --image", hint="name the image too")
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
    is_restart = not options.is_empty or bool(image or env or env_file or unset or publish or no_publish or fresh_root)
    secrets = read_secrets(secret or [], secret_env or [])
    is_restart = is_restart or bool(secrets or unset_secret)
    is_restart = is_restart or (schedule, time_zone, job_timeout) != (None, None, None)
    has_policy = failover is not None or when_cut_off is not None
    copy_fields = parse_copy_flags(copies, every=copy_every, hourly=keep_hourly, daily=keep_daily, deleted=keep_deleted)
    sleep_after_s = None if sleep_after is None else parse_sleep_after_s(sleep_after)
    if not (is_restart or has_policy or copy_fields or only_on or anywhere) and sleep_after_s is None:
        raise UsageError("no change was specified", hint=f"formation vm update {vm} --image IMAGE")
    timeout_s = parse_duration_s(timeout, what="--timeout")
    ports = parse_ports(publish or ()) if publish or no_publish else None
    variables = parse_env(env or [], env_file or [], warn=cli.out.warn)
    vms = find_vms(cli, [vm])
    found_image = resolve_update_image(cli, image, vms[0], platform) if image else None

    trial_timeout_s = _trial_timeout_s(cli, revert_after, no_revert=no_revert) if is_restart else 0
    if is_restart:
        _warn_about_app(cli, vms[0])
    if has_policy or only_on or anywhere or sleep_after_s is not None:
        note_whole_vm(cli, vms[0])
    if copy_fields and (app_vm := vms[0]["spec"].get("runs_in")):
        cli.out.remark(
            f"{own_name(app_vm)} copies and keeps as much as any of its services asks for. To change all, name that VM."
        )

    def update_one(one: ShownVm) -> int:
        from msgspec.structs import replace

        from formation.client.vms.copy_policy import changed_copy_policy
        from formation.client.vms.updates import update
        from formation.core.event import VmCopiesSet, VmSleepSet

        # The earlier replicas may have taken minutes.
        status, one = 0, find_vm(cli, one["vm_id"])
        definition = _definition_for(
            cli, one, image=found_image, env=variables, unset=unset or [], ports=ports, options=options
        )
        definition = with_secrets(cli, one, definition, put=secrets, unset=unset_secret or [])
        job = changed_job(definition.job, schedule=schedule, time_zone=time_zone, timeout=job_timeout)
        definition = replace(definition, job=job)
        if sleep_after_s is not None:
            one = apply_change(cli, one, VmSleepSet(sleep_after_s=sleep_after_s), no_wait=True, timeout=timeout)
            is_last_step = not (is_restart or has_policy or copy_fields)
            print_vm(cli, one, f"{own_name(label_of(one))}: sleep {sleep_text(one) or 'off'}", is_last_step=is_last_step)
        if copy_fields:
            policy = changed_copy_policy(one["spec"].get("copies"), **copy_fields)
            one = apply_change(cli, one, VmCopiesSet(policy=policy), no_wait=True, timeout=timeout)
            print_vm(
                cli,
                one,
                f"{own_name(label_of(one))}: copies {copy_policy_text(one)}",
                is_last_step=not (is_restart or has_policy),
            )
            if one.get("copies", {}).get("state") == "alone":
                cli.out.warn(
                    f"{own_name(label_of(one))} has no copy until the cluster has another node; its backups stay on this one"
                )
        if has_policy:
            changed = _set_policy(cli, one, failover, when_cut_off, wait_s=0.0 if no_wait else timeout_s)
            print_vm(
                cli, changed, f"{own_name(label_of(changed))}: failover {failover_text(changed)}", is_last_step=not is_restart
            )
            status = EXIT_PENDING if changed["spec"].get("next_failover") and changed["placement"] else 0
        if is_restart:
            update(cli.client, cli.signer(), one, definition, fresh_root=fresh_root, trial_timeout_s=trial_timeout_s)
            status = _follow(cli, one, "updated", no_wait=no_wait, timeout_s=timeout_s) or status
        return status

    if only_on or anywhere:
        restrict_vms(cli, vms, resolve_only_on_flag(cli, only_on or []))
        vms = find_vms(cli, [vm])
        is_only_step = not (is_restart or has_policy or copy_fields) and sleep_after_s is None
        for one in vms:
            nodes = ", ".join(only_on_text(one).splitlines()) or "any node"
            print_vm(cli, one, f"{own_name(label_of(one))} may run on {nodes}", is_last_step=is_only_step)
    return roll(cli, vms, update_one, no_wait=no_wait or not is_restart, timeout_s=timeout_s)


def _set_policy(cli: Cli, vm: ShownVm, failover: str | None, when_cut_off: str | None, *, wait_s: float) -> ShownVm:
    """Request the policy, and return the VM once its node has confirmed it or cannot."""
    from formation.client.vms.updates import spec_of
    from formation.client.vms.waiting import watch_vm
    from formation.core.event import VmFailoverSet

    enclosing = find_vm(cli, vm["app_vm"]["vm_id"]) if "app_vm" in vm else vm
    cli.account.submit(VmFailoverSet(policy=changed_policy(spec_of(enclosing), failover, when_cut_off)), vm["vm_id"])
    for shown in watch_vm(cli.client, vm["vm_id"], timeout_s=wait_s):
        if not (shown["spec"].get("next_failover") and shown["placement"] and shown["phase"] != "unknown"):
            break
    return shown


def _definition_for(
    cli: Cli,
    vm: ShownVm,
    *,
    image: Mapping[str, Any] | None,
    env: Mapping[str, str],
    unset: Sequence[str],
    ports: tuple[tuple[PortMap, ...], tuple[PortMap, ...]] | None,
    options: ProcessOptions,
) -> Definition:
    """Return the VM's definition with the changes from the command line."""
    from msgspec.structs import replace

    from formation.client.vms.updates import spec_of, with_image
    from formation.core.spec import definition_of
    from formation.core.spec.kept_data import keeps_data

    definition = definition_of(spec_of(vm))
    had = definition.env
    for name in unset:
        if name not in had:
            raise UsageError(f"--unset: the VM has no variable {name[:60]!r}", hint=f"it has {', '.join(had) or 'none'}")
    definition = replace(definition, env={name: value for name, value in had.items() if name not in unset} | dict(env))
    before = definition.process or ProcessSpec()
    if (process := options.apply(before)) != before:
        definition = replace(definition, process=process)
    if ports is not None:
        definition = replace(definition, publish=ports[0], local_ports=ports[1])
    if image is None:
        return definition
    try:
        old_image: Mapping[str, Any] = look_up_image(cli, definition.image)
    except NotFoundError:
        old_image = {}
    return with_image(definition, image, old_image=old_image, keeps_data=keeps_data(spec_of(vm)))


@command(
    group,
    "rollback",
    examples=(
        "formation vm rollback web",
        "formation vm rollback shop          a service: one replica at a time",
    ),
)
def roll_back_vm(
    cli: Cli,
    vm: Name,
    fresh_root: FreshRoot = False,
    no_revert: NoRevert = False,
    no_wait: NoWait = False,
    timeout: Timeout = "5m",
) -> int:
    """Undo a VM's last update.

    The VM restarts with its previous image, environment, command, secrets and ports. The data on its disks is not rolled back.
    """
    from formation.client.vms.updates import replicas_to_roll_back, rollback

    timeout_s = parse_duration_s(timeout, what="--timeout")
    vms = find_vms(cli, [vm])
    _warn_about_app(cli, vms[0])

    def roll_back_one(one: ShownVm) -> int:
        one = find_vm(cli, one["vm_id"])
        rollback(cli.client, cli.signer(), one, fresh_root=fresh_root or None, trial_timeout_s=0 if no_revert else None)
        return _follow(cli, one, "rolled back", no_wait=no_wait, timeout_s=timeout_s)

    return roll(cli, replicas_to_roll_back(vms) or vms[:1], roll_back_one, no_wait=no_wait, timeout_s=timeout_s)


def _warn_about_app(cli: Cli, vm: ShownVm) -> None:
    if app := vm["spec"].get("app"):
        cli.out.warn(
            f"{own_name(label_of(vm))} belongs to the app {app['app']}: the next formation up undoes this change unless its "
            "Compose file has it, too"
        )


def _trial_timeout_s(cli: Cli, revert_after: str | None, *, no_revert: bool) -> int | None:
    """Return the trial that the flags ask for, and warn if the cluster cannot run one."""
    from formation.client.vms.updates import nodes_without_trials
    from formation.core.model.workload.trial import TRIAL_TIMEOUT_S_MAX

    if no_revert and revert_after is not None:
        raise UsageError("--no-revert and --revert-after exclude each other", hint="use only one of them")
    if no_revert:
        return 0
    timeout_s = None if revert_after is None else parse_duration_s(revert_after, what="--revert-after")
    if timeout_s is not None and not 1 <= timeout_s <= TRIAL_TIMEOUT_S_MAX:
        raise UsageError(f"--revert-after: {revert_after} is out of range", hint="give 1s to 24h, or use --no-revert")
    if older := nodes_without_trials(cli.client.fetch(LIST_NODES)):
        cli.out.warn(f"this update is not reverted if it fails; that needs version 0.2.0 on {', '.join(older)}")
    return None if timeout_s is None else int(timeout_s)


def _follow(cli: Cli, vm: ShownVm, done: str, *, no_wait: bool, timeout_s: float) -> int:
    """Report the outcome of an update that was just submitted. If the VM should run, wait for the end of its trial."""
    name, vm = label_of(vm), find_vm(cli, vm["vm_id"])
    spec = vm["spec"]
    is_to_run = spec["desired"] == "running" and not is_standby(vm)
    if is_to_run and has_ended(vm) and not spec.get("job"):
        # An update without a trial leaves a VM down.
        return change_vm(cli, vm, "running", no_wait=no_wait, timeout_s=timeout_s, is_restart=True)
    if is_to_run and not no_wait:
        vm = _await_outcome(cli, vm, timeout_s=timeout_s)
    if not cli.out.is_for_people:
        cli.out.record(with_image(cli, vm), VM_FIELDS, name="vm_id")
    elif is_to_run and no_wait:
        cli.out.line(f"{name} accepted")
    else:
        cli.out.line(f"{name} is {done}" + (" and running" if is_to_run and vm["phase"] == "running" else ""))
        if not is_to_run:
            cli.out.remark(f"The change takes effect when the VM {'resumes' if vm['phase'] == 'paused' else 'starts'}.")
    return EXIT_PENDING if is_to_run and no_wait else 0


def _await_outcome(cli: Cli, vm: ShownVm, *, timeout_s: float) -> ShownVm:
    from formation.cli.actions.progress import Progress
    from formation.client.vms.updates import await_update

    name, started_s = label_of(vm), time.monotonic()
    with Progress(cli.out) as progress:

        def tick(now: ShownVm) -> None:
            is_up = now["phase"] == "running" and is_change_applied(now)
            progress.tick(f"{name} to stay healthy" if is_up else f"{name} to restart ({now['phase']})", started_s)

        result = await_update(cli.client, vm["vm_id"], timeout_s=timeout_s, on_tick=tick, signer=cli.signer())
    if not result.is_reverted:
        return result.vm
    if result.log_tail:
        cli.out.remark("Last log lines of the version that failed:")
        for line in result.log_tail.split("\n"):
            cli.out.remark(f"  {line}")
    phase = result.vm["phase"]
    now = "the previous version is running" if phase == "running" else f"the previous version is {phase}"
    others = "; the remaining replicas were not changed" if vm["spec"].get("scaling") else ""
    raise FormationError(f"the update of {name} was reverted: {result.reason}", hint=f"{now}{others}: formation vm logs {name}")
