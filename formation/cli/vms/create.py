"""`formation vm create`: create a VM from an image and wait until the guest is ready."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from formation.api.node import LIST_NODES
from formation.cli.actions.copy_flags import (
    Copies,
    CopyEvery,
    KeepDaily,
    KeepDeleted,
    KeepHourly,
    choose_copies,
    parse_copy_flags,
)
from formation.cli.actions.flags import Env, SecretEnv, SleepAfter, Timeout, parse_sleep_after_s
from formation.cli.actions.job_flags import Job, JobTimeout, Remove, Schedule, TimeZone, parse_job
from formation.cli.actions.process_flags import Args, Entrypoint, ProcessOptions, StopTimeout, User, Workdir
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import command, root
from formation.cli.framework.completion import complete_images
from formation.cli.framework.context import Cli
from formation.cli.images.resolve import resolve_image
from formation.cli.images.show import Platform
from formation.cli.vms.failover_flags import Failover, WhenCutOffFlag, keep_chosen_default, policy_fields
from formation.cli.vms.placement import OnlyOn, print_placement, resolve_only_on_flag
from formation.core.errors import UsageError
from formation.core.units import parse_duration_s

# Without KVM a small guest boots in under a minute. The first pull of an image adds to that.
TIMEOUT_DEFAULT = "5m"

EXAMPLES = (
    "formation create hello                                with a generated name",
    "formation create hello web --cpus 2 --memory 1GiB     named web, with this size",
    "formation create hello web --publish 8080:80          node port 8080 forwards to guest port 80",
    "formation create hello --require region=eu --dry-run  explain where it would be placed",
    "formation create hello --only-on n1 --only-on n2      no other node gets its disks or secrets",
    "formation create trainer --gpu A100:2                 with two dedicated GPUs",
    "formation create hello --failover 30s                 starts elsewhere 30 s after its node is lost",
    "formation create hello --sleep-after 5m               uses no memory while it gets no traffic",
    "formation create hello --volume data=10GiB:/var/lib   with a persistent volume that can grow",
    "formation create db --copies 2 --copy-every 30s       two other nodes keep a copy of its disks",
    "formation create player --share media:/media          with the directory that its node shares as media",
    "formation create hello web --replicas 1..5            an autoscaled service: web-1, web-2, …",
    "formation create hello db --network back              in network back instead of default",
    "formation create hello --env GREETING=hi --detach -q  do not wait; print the id only",
    "formation create redis:7 cache -- --appendonly yes    imported from Docker Hub, with these arguments",
    "formation create hello --secret DB_PASSWORD=@pw.txt   kept out of images, logs and cluster state",
    "formation create tools --schedule @daily -- backup    a job that runs each midnight, in UTC",
)


@command(group, "create", examples=EXAMPLES, aliases=("launch", "run"))
@command(root, "create", examples=EXAMPLES, aliases=("launch",), trailing_args=True)
def create_vm(
    cli: Cli,
    image: Annotated[
        str,
        typer.Argument(
            metavar="IMAGE",
            help="An image's name, tag or digest, or a container image to import.",
            autocompletion=complete_images,
        ),
    ],
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="VM name. Default: image name plus four letters.")
    ] = None,
    args: Args = None,
    cpus: Annotated[
        int | None, typer.Option("--cpus", "-c", metavar="COUNT", help="Number of vCPUs. Default: from the image.")
    ] = None,
    memory: Annotated[str | None, typer.Option("--memory", "-m", metavar="SIZE", help="Memory size, such as 512MiB.")] = None,
    disk: Annotated[
        str | None, typer.Option("--disk", "-d", metavar="SIZE", help="Root disk size, such as 10GiB. Default: it grows.")
    ] = None,
    publish: Annotated[
        list[str] | None,
        typer.Option("--publish", "-p", metavar="HOST:GUEST", help="Publish a port. Default: each TCP port the image exposes."),
    ] = None,
    no_publish: Annotated[bool, typer.Option("--no-publish", help="Publish no port.")] = False,
    network: Annotated[
        list[str] | None,
        typer.Option("--network", metavar="NETWORK", help="Attach to this VM network. Default: default."),
    ] = None,
    alias: Annotated[
        list[str] | None, typer.Option("--alias", metavar="NAME", help="Another name for it in each of its networks.")
    ] = None,
    volume: Annotated[
        list[str] | None,
        typer.Option(
            "--volume",
            "-v",
            metavar="NAME[=SIZE][:PATH[:ro]]",
            help="Add a volume at PATH or /mnt/NAME. SIZE auto grows as it fills. Without SIZE, attach a named volume.",
        ),
    ] = None,
    share: Annotated[
        list[str] | None,
        typer.Option(
            "--share", metavar="NAME[:PATH[:rw]]", help="Mount a directory that the node shares, at PATH or /mnt/NAME."
        ),
    ] = None,
    env: Env = None,
    env_file: Annotated[list[Path] | None, typer.Option("--env-file", metavar="FILE", help="File of NAME=VALUE lines.")] = None,
    entrypoint: Entrypoint = None,
    user: User = None,
    workdir: Workdir = None,
    stop_timeout: StopTimeout = None,
    job: Job = False,
    rm: Remove = False,
    schedule: Schedule = None,
    time_zone: TimeZone = None,
    job_timeout: JobTimeout = None,
    secret: Annotated[
        list[str] | None,
        typer.Option(
            "--secret",
            metavar="NAME=@FILE",
            help=("Give the service a secret as /run/secrets/NAME. NAME=@- reads stdin; NAME alone reads your environment."),
        ),
    ] = None,
    secret_env: SecretEnv = None,
    failover: Failover = None,
    when_cut_off: WhenCutOffFlag = None,
    sleep_after: SleepAfter = None,
    copies: Copies = None,
    copy_every: CopyEvery = None,
    keep_hourly: KeepHourly = None,
    keep_daily: KeepDaily = None,
    keep_deleted: KeepDeleted = None,
    restart: Annotated[
        str,
        typer.Option(
            "--restart",
            metavar="always|on-failure|never",
            help="When to restart a VM that stops by itself. With on-failure, a guest that powers off stays off.",
        ),
    ] = "on-failure",
    depends_on: Annotated[
        list[str] | None,
        typer.Option(
            "--depends-on",
            metavar="NAME[:CONDITION]",
            help="Before each boot, wait until this VM or service is started (default), healthy or completed.",
        ),
    ] = None,
    require: Annotated[
        list[str] | None,
        typer.Option("--require", metavar="NAME=VALUE", help="Require a node label, such as region=eu or node=n1."),
    ] = None,
    only_on: OnlyOn = None,
    platform: Platform = None,
    apart: Annotated[
        str, typer.Option("--apart", metavar="GROUP", help="Never share a node with your other VMs in this group.")
    ] = "",
    spread: Annotated[
        str, typer.Option("--spread", metavar="GROUP", help="Prefer the node with the fewest of your VMs in this group.")
    ] = "",
    replicas: Annotated[
        str | None,
        typer.Option("--replicas", metavar="MIN..MAX", help="Create a service with this range or number of replicas."),
    ] = None,
    target_cpu: Annotated[
        int | None,
        typer.Option("--target-cpu", metavar="PERCENT", help="CPU usage above which replicas are added. Default: 60."),
    ] = None,
    cooldown_out: Annotated[
        str | None,
        typer.Option("--cooldown-out", metavar="DURATION", help="Delay from any scaling to the next scale-out. Default: 1m."),
    ] = None,
    cooldown_in: Annotated[
        str | None,
        typer.Option("--cooldown-in", metavar="DURATION", help="Delay from any scaling to the next scale-in. Default: 5m."),
    ] = None,
    gpu: Annotated[
        list[str] | None,
        typer.Option("--gpu", metavar="MODEL[:COUNT]", help="Dedicated GPUs, or none. Default: from the image."),
    ] = None,
    cpu_pin: Annotated[bool, typer.Option("--cpu-pin", help="Pin each vCPU to a dedicated, NUMA-local host CPU.")] = False,
    health: Annotated[
        str | None,
        typer.Option(
            "--health", metavar="CHECK|none", help="tcp:5432, http:80/healthz or a shell command. Default: from the image."
        ),
    ] = None,
    health_interval: Annotated[
        str | None, typer.Option("--health-interval", metavar="DURATION", help="Time between health checks. Default: 30s.")
    ] = None,
    health_timeout: Annotated[
        str | None, typer.Option("--health-timeout", metavar="DURATION", help="Time limit per check. Default: 5s.")
    ] = None,
    health_retries: Annotated[
        int | None, typer.Option("--health-retries", metavar="COUNT", help="Failures until unhealthy. Default: 3.")
    ] = None,
    health_start: Annotated[
        str | None,
        typer.Option(
            "--health-start-period", metavar="DURATION", help="Initial period in which failures do not count. Default: 1m."
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Explain the placement without creating the VM.")] = False,
    no_start: Annotated[bool, typer.Option("--no-start", help="Create the VM without starting it.")] = False,
    no_wait: Annotated[
        bool, typer.Option("--no-wait/--wait", "--detach", help="Return once the cluster accepts the request (exit 8).")
    ] = False,
    timeout: Timeout = TIMEOUT_DEFAULT,
) -> int:
    """Create and start a VM.

    Waits until the guest reports that it is ready, a job has started, or a scheduled job has a node.
    """
    from formation.cli.actions.environment import parse_env
    from formation.cli.actions.named_volumes import volumes_of
    from formation.cli.actions.network_names import resolve_network
    from formation.cli.images.session import image_session
    from formation.cli.vms.launch import launch_vm
    from formation.cli.vms.request_builder import RequestBuilder
    from formation.cli.vms.secrets import read_secrets, upload_secrets
    from formation.client.images.lookup import needs_of_new_vm
    from formation.client.vm_request import with_other_images
    from formation.core.model.copies import CopyPolicy
    from formation.core.model.vm_networks import DEFAULT_NETWORK, check_aliases, check_networks

    aliases = check_aliases(alias or ())
    timeout_s = parse_duration_s(timeout, what="--timeout")
    environment = parse_env(env or [], env_file or [], warn=cli.out.warn)
    builder = RequestBuilder(name, cpus, memory, disk, publish or [], no_publish, environment, restart, no_start)
    builder.fields["networks"] = check_networks(
        tuple(resolve_network(cli, each) for each in network or ()) or (DEFAULT_NETWORK,)
    )
    builder.set_dependencies(depends_on or [])
    builder.set_placement(require or [], apart=apart, spread=spread)
    builder.set_devices(gpu, cpu_pin=cpu_pin, volumes=volume or [], shares=share or [])
    builder.fields |= policy_fields(failover, when_cut_off, has_data=bool(volume or share))
    copy_fields = parse_copy_flags(copies, every=copy_every, hourly=keep_hourly, daily=keep_daily, deleted=keep_deleted)
    builder.fields["copies"] = CopyPolicy(**copy_fields) if copy_fields else None
    builder.fields["sleep_after_s"] = 0 if sleep_after is None else parse_sleep_after_s(sleep_after)
    job_spec = parse_job(job=job, rm=rm, is_detached=no_wait, schedule=schedule, time_zone=time_zone, timeout=job_timeout)
    if job_spec is not None and (replicas is not None or health not in (None, "none") or (rm and no_start)):
        flag = "--replicas" if replicas is not None else "--no-start with --rm" if rm and no_start else "--health"
        raise UsageError(f"{flag} cannot be used with a job", hint="omit it")
    if job_spec is not None:
        builder.fields["job"] = job_spec
    times = {"interval_s": health_interval, "timeout_s": health_timeout, "start_period_s": health_start}
    builder.set_health(health, times, retries=health_retries)
    process = ProcessOptions(args=args, entrypoint=entrypoint, user=user, workdir=workdir, stop_timeout=stop_timeout).apply()
    secrets = read_secrets(secret or [], secret_env or [])
    if builder.named_volumes and replicas is not None:
        raise UsageError(
            "replicas cannot use a named volume, because only one VM at a time can",
            hint="give each replica a volume of its own: --volume NAME=SIZE",
        )
    if builder.named_volumes:
        builder.size_named_volumes(volumes_of(cli).get)
    builder.fields["only_on"] = resolve_only_on_flag(cli, only_on or [])
    session = image_session(cli, platform=platform)
    session = session.needing(needs_of_new_vm(session, builder.fields))
    keeps_data = bool(volume) or (replicas is None and not (job_spec and job_spec.schedule))
    found = resolve_image(cli, session, image, may_import=not dry_run, keeps_data=keeps_data)
    request = choose_copies(cli, builder.build(found, process))
    if disk is None:
        from formation.client.vms.growing_disks import with_growing_root

        request = with_growing_root(request, cli.client.fetch(LIST_NODES))
    # An import does not count against --timeout.
    started_s = time.monotonic()
    if secrets and not dry_run:
        request = upload_secrets(cli, secrets, request)
    if replicas is not None or (target_cpu, cooldown_out, cooldown_in) != (None, None, None):
        from formation.cli.vms.scale import create_service, make_scaling

        if replicas is None:
            raise UsageError("scaling options need --replicas", hint="add --replicas 1..5")
        scaling = make_scaling(request.name, replicas, target_cpu, cooldown_out=cooldown_out, cooldown_in=cooldown_in)
        request = with_other_images(request, found, scaling=scaling)
        status = create_service(
            cli, request, scaling, aliases=aliases, dry_run=dry_run, no_start=no_start, no_wait=no_wait, timeout_s=timeout_s
        )
    elif dry_run:
        return print_placement(cli, cli.client.ask_placement(cli.account.sign(request).signed.raw))
    elif rm and not no_wait:
        from formation.cli.actions.job_output import run_and_remove

        return run_and_remove(cli, request, aliases=aliases, timeout_s=timeout_s)
    else:
        no_wait = no_wait and not rm
        status = launch_vm(
            cli, request, aliases=aliases, no_start=no_start, no_wait=no_wait, started_s=started_s, timeout_s=timeout_s
        )
    if failover is not None and not (dry_run or rm):
        keep_chosen_default(cli, request)
    return status
