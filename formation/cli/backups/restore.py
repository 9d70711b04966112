"""`formation backup restore`: return a VM to a point, or create a VM from one."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.flags import NoWait, Timeout
from formation.cli.actions.lookup import find_node_id, find_vm, resolver_of
from formation.cli.backups.output import point_text
from formation.cli.backups.points import KeyFile, SetName, backups_of, decryption_key, group, warn_of_later_backup
from formation.cli.framework.command import Yes, command
from formation.cli.framework.completion import complete_nodes, complete_points
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import printable
from formation.cli.vms.placement import OnlyOn, resolve_only_on_flag
from formation.client.vms.condition import app_of, running_digest
from formation.core.errors import UsageError
from formation.core.own_names import own_name, own_volume
from formation.core.units import MIB, format_size, parse_duration_s

if TYPE_CHECKING:
    from collections.abc import Mapping

    from formation.api.backups import ShownBackups, ShownPoint
    from formation.api.vms import ShownVm
    from formation.client.backups.new_vm import NewVm
    from formation.core.crypto.keys import KeyPair
    from formation.core.spec import PortMap


@command(
    group,
    "restore",
    examples=(
        "formation backup restore db before-upgrade       in place; asks first, on a terminal",
        "formation backup restore db 2h --as db-old       a new VM with the data of two hours ago",
        "formation backup restore db                      a deleted or imported VM, from its newest point",
    ),
)
def restore_backup(
    cli: Cli,
    vm: SetName,
    point: Annotated[
        str | None,
        typer.Argument(
            metavar="[POINT]",
            help="Number, name, or a time such as 2h or 2026-01-31T12:00. Default: the newest.",
            autocompletion=complete_points,
        ),
    ] = None,
    as_: Annotated[str | None, typer.Option("--as", metavar="NAME", help="Create a new VM with this name.")] = None,
    to: Annotated[str, typer.Option("--to", metavar="NODE", help="The node to start on.", autocompletion=complete_nodes)] = "",
    only_on: OnlyOn = None,
    anywhere: Annotated[bool, typer.Option("--anywhere", help="Lift an imported VM's restriction to nodes.")] = False,
    key: KeyFile = None,
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = "1h",
    service: Annotated[str, typer.Option("--service", metavar="VM", help="Create the VM from this service of the point.")] = "",
) -> int:
    """Restore a VM from a backup.

    An existing VM restarts with the point's disks and keeps its configuration; its current disks are retained. With --as, or
    if the VM no longer exists, a new VM gets the point's disks, configuration and secrets.
    """
    from formation.cli.actions.lookup import node_names
    from formation.cli.vms.lifecycle import change_vm

    timeout_s, client = parse_duration_s(timeout, what="--timeout"), backups_of(cli)
    if only_on and anywhere:
        raise UsageError("--only-on and --anywhere exclude each other", hint="use only one of them")
    resolver = resolver_of(cli, needs_key=True)
    history = resolver.history(vm)
    backups, found = resolver.point(history, point)
    if point is None:
        warn_of_later_backup(cli, backups, found)
    node_id = find_node_id(cli, to)
    secret = decryption_key(cli, key)
    if as_ is None and history.vm is not None:
        if service:
            raise UsageError("--service is for a new VM", hint=f"add --as NAME, or run formation backup restore {service[:64]}")
        if only_on or anywhere:
            raise UsageError("--only-on and --anywhere are for a new VM", hint="add --as NAME, or use formation vm update")
        return _restore_in_place(
            cli, history.vm, backups, found, secret, to=node_id, yes=yes, no_wait=no_wait, timeout_s=timeout_s
        )
    restriction = resolve_only_on_flag(cli, only_on or []) if only_on or anywhere else None
    name = (service or history.sets[-1]["name"]) if as_ is None else as_
    plan = client.plan(backups, found, name=name, only_on=restriction, to=node_id, key=secret, service=service)
    cli.out.remark(f"A new VM starts from {point_text(backups, found)}:\n{_describe(plan, node_names(cli))}")
    for change in plan.changes:
        cli.out.warn(change)
    if as_ is None and (app_command := resolver.app_command(backups["name"], found)):
        cli.out.warn(f"this VM will be outside its app; to bring back the app, decline or delete it, and run: {app_command}")
    # Nothing is lost by creating a VM, so a script needs no --yes.
    if not yes and not is_confirmed(cli, "Create it?", refusal=None):
        return 1
    vm_id = client.create_vm(plan, backups, to=node_id, key=secret)
    return change_vm(cli, find_vm(cli, vm_id), "running", no_wait=no_wait, timeout_s=timeout_s)


def _restore_in_place(
    cli: Cli,
    vm: ShownVm,
    backups: ShownBackups,
    point: ShownPoint,
    key: KeyPair,
    *,
    to: str,
    yes: bool,
    no_wait: bool,
    timeout_s: float,
) -> int:
    from formation.apps.engine.origins import origins_of_vm
    from formation.cli.vms.recover import restore_service, start_recovered
    from formation.client.vms.recovery import prepare_recovery

    if "runs_in" in vm["spec"]:
        return restore_service(cli, vm, (backups, point), key, to=to, yes=yes, no_wait=no_wait, timeout_s=timeout_s)
    client, name = backups_of(cli), vm["spec"]["name"]
    # This also proves, before the VM stops, that the key opens the point.
    disks = {disk.name for disk in client.contents(backups, point, key=key)[0].disks}
    for volume in vm["spec"]["volumes"]:
        if volume["name"] not in disks:
            is_named = volume["name"] in vm["spec"]["named_volumes"]
            effect = "comes from its own newest point, if it has one" if is_named else "will be empty"
            shown = own_volume(volume["name"], origins_of_vm(cli.client, vm))
            cli.out.warn(f"volume {shown} is not in the point, so it {effect}")
    if running_digest(vm["spec"]) != point["image"]:
        cli.out.warn(f"{own_name(name)} keeps its image; it ran {point['image'][:19]} when the point was taken")
        if app_of(vm) and backups["set_id"] != vm["vm_id"]:
            cli.out.hint("It also gets that root disk. For a fresh one, run afterwards: formation up --force-recreate")
    if vm["spec"].get("is_app_vm"):
        cli.out.warn(f"this restores the data of all services in {own_name(name)}; to restore one, name its VM instead")
    elif app := app_of(vm):
        cli.out.hint(f"This restores one service. For backups of the whole app: formation app restore {app} --list")
    effect = f"{own_name(name)} would restart from {point_text(backups, point)}"
    refusal = UsageError(f"{effect}; nothing was changed", hint="confirm it with --yes, or create a new VM with --as NAME")
    if not yes and not is_confirmed(cli, f"{effect}. Its current disks are retained. Continue?", refusal=refusal):
        return 1
    with client.keeping(backups, point):
        event = prepare_recovery(cli.client, vm, (backups, point), key, to=to)
        status = start_recovered(cli, vm, event, no_wait=no_wait, timeout_s=timeout_s)
    cli.out.hint(f"To undo this, find the previous disks in formation disk list, then: formation vm recover {name} --disk ID")
    return status


def _describe(plan: NewVm, node_names: Mapping[str, str]) -> str:
    """List what the VM gets, and everything that gives it access or exposes it."""
    from formation.core.model.secret import PRIVATE_NAME

    spec, process = plan.request.spec, plan.request.spec.process
    gpus = [f"{model}:{count}" for model, count in spec.gpus.items()]
    volumes = [
        f"{each.name}={_disk_size(each.size_gib, is_growing=bool(each.is_growing))}:{each.path}" for each in spec.volumes
    ]
    shares = [f"{share.name}:{share.path}:{'ro' if share.is_read_only else 'rw'}" for share in spec.shares]
    ports = [_port_text(port) for port in spec.publish]
    ports += [f"127.0.0.1:{_port_text(port)}" for port in spec.local_ports]
    nodes = [node_names.get(node_id, node_id) for node_id in spec.only_on]
    command = [shlex.join((*(process.entrypoint or ()), *(process.args or ())))] if process else []
    secrets = ["the service's configuration" if secret.name == PRIVATE_NAME else secret.name for secret in plan.secrets]
    fields = {
        "Name": [spec.name],
        "Image": [f"{spec.image_name} {spec.image[:19]}"],
        "Size": [
            f"{spec.vcpus} vCPU",
            f"{format_size(spec.memory_mib * MIB)} memory",
            f"{_disk_size(spec.disk_gib, is_growing=bool(spec.is_root_growing))} disk",
        ],
        "GPUs": gpus,
        "Volumes": volumes,
        "Shares": shares,
        "Ports": ports,
        "Networks": spec.networks,
        "Only on": nodes,
        "Command": command,
        "Variables": sorted(spec.env),
        "Secrets": secrets,
    }
    return "\n".join(f"  {title:<10}{printable(', '.join(values))}" for title, values in fields.items() if any(values))


def _disk_size(size_gib: int, *, is_growing: bool) -> str:
    return "auto" if is_growing else f"{size_gib}GiB"


def _port_text(port: PortMap) -> str:
    return f"{port.host_port or 'any'}:{port.guest_port}/{port.transport}"
