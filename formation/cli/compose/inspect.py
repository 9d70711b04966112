"""`formation compose ps|ls|port|images|volumes|top|version`: what a project runs."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace
from typing import Annotated

import typer

from formation import __version__
from formation.api.images import LIST_IMAGES
from formation.api.vms import LIST_VMS
from formation.cli.actions.lookup import own_id
from formation.cli.compose.group import verb
from formation.cli.compose.listing import Format, print_rows
from formation.cli.compose.project import Index, Project, Service, Services
from formation.cli.compose.states import STATES, is_auxiliary, publishers_of, state_of, summary_of
from formation.cli.framework.output import to_json_line
from formation.client.vms.condition import app_of, running_digest, service_of
from formation.core.errors import NotFoundError, UsageError
from formation.core.units import format_endpoint, format_size

Quiet = Annotated[bool, typer.Option("--quiet", "-q", help="Print only ids.")]

_PS_TITLES = {
    **{key: key.upper() for key in ("Name", "Image", "Command", "Service")},
    "RunningFor": "CREATED",
    "Status": "STATUS",
    "Ports": "PORTS",
}
_IMAGE_TITLES = {"ContainerName": "VM", "Repository": "REPOSITORY", "Tag": "TAG", "ShortID": "IMAGE ID", "SizeText": "SIZE"}
# As in Docker.
_COMMAND_LENGTH_MAX = 20
_RESTING = ("created", "exited")


@verb(
    "ps",
    examples=("formation compose ps", "formation compose ps -a --format json", "formation compose ps -q db"),
    has_dry_run=True,
)
def list_services(
    project: Project,
    services: Services = None,
    all_: Annotated[bool, typer.Option("--all", "-a", help="Also list stopped services and one-offs.")] = False,
    quiet: Quiet = False,
    only_services: Annotated[bool, typer.Option("--services", help="Print only the services' names.")] = False,
    status: Annotated[list[str] | None, typer.Option("--status", metavar="STATE", help="Such as running or exited.")] = None,
    filter_: Annotated[str, typer.Option("--filter", metavar="status=STATE", help="Same as --status.")] = "",
    format_: Format = "table",
    no_trunc: Annotated[bool, typer.Option("--no-trunc", help="Do not shorten commands.")] = False,
    orphans: Annotated[bool, typer.Option("--orphans/--no-orphans", help="List the services that have left the file.")] = True,
) -> None:
    """List the services' VMs."""
    states = [*(status or ()), *([filter_.removeprefix("status=")] if filter_ else ())]
    if unknown := [each for each in states if each not in STATES]:
        raise UsageError(f"cannot filter by {unknown[0][:60]!r}", hint=f"give --status with one of {', '.join(STATES)}")
    vms, rows = project.vms(services) + (project.one_offs(services) if all_ else []), []
    omitted = set() if orphans else project.orphans(vms)
    for vm in (vm for vm in vms if service_of(vm) not in omitted):
        row = summary_of(vm, now_ms=time.time_ns() // 1_000_000)
        is_healthy = row["State"] in (*_RESTING, "running") and row["Health"] != "unhealthy" and vm["phase"] != "failed"
        is_hidden = is_auxiliary(vm) and not services and is_healthy
        # One that waits for a node or a dependency has been started, and must not vanish.
        is_active = row["State"] != "exited" and vm["spec"].get("desired") != "stopped" and vm["phase"] != "standby"
        if not is_hidden and (row["State"] in states if states else all_ or is_active):
            rows.append(row)
    if quiet or only_services:
        for text in dict.fromkeys(row["ID" if quiet else "Service"] for row in rows):
            project.cli.out.line(text)
        return
    for row in () if no_trunc else rows:
        if len(row["Command"]) > _COMMAND_LENGTH_MAX + 2:
            row["Command"] = f'{row["Command"][:_COMMAND_LENGTH_MAX]}…"'
    print_rows(project.cli, rows, _PS_TITLES, format_, is_json_array=False)


@verb("ls", examples=("formation compose ls -a",), has_dry_run=True)
def list_projects(
    project: Project,
    all_: Annotated[bool, typer.Option("--all", "-a", help="Also list stopped apps.")] = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only names.")] = False,
    filter_: Annotated[str, typer.Option("--filter", metavar="name=TEXT", help="Only names that contain this.")] = "",
    format_: Format = "table",
) -> None:
    """List your apps."""
    if filter_ and not filter_.startswith("name="):
        raise UsageError(f"cannot filter by {filter_[:60]!r}", hint="write --filter name=TEXT")
    cli, apps = project.cli, dict[str, Counter[str]]()
    owner = own_id(cli)
    for vm in cli.client.fetch(LIST_VMS):
        spec, state = vm["spec"], state_of(vm)
        is_member = vm["owner"] == owner and app_of(vm) and not (spec.get("stands_in_for") or is_auxiliary(vm))
        if is_member and filter_.removeprefix("name=") in app_of(vm) and (all_ or state not in _RESTING):
            apps.setdefault(app_of(vm), Counter())[state] += 1
    rows = [
        {"Name": name, "Status": ", ".join(f"{state}({count})" for state, count in sorted(counts.items()))}
        for name, counts in sorted(apps.items())
    ]
    print_rows(cli, rows, {"Name": "NAME", "Status": "STATUS"}, "{{.Name}}" if quiet else format_)


@verb("port", examples=("formation compose port web 80",), has_dry_run=True)
def print_port(
    project: Project,
    service: Service,
    port: Annotated[int, typer.Argument(metavar="PORT", help="The port in the guest.")],
    protocol: Annotated[str, typer.Option("--protocol", metavar="tcp|udp", help="The port's protocol.")] = "tcp",
    index: Index = 0,
) -> None:
    """Print the address of a published port."""
    vm = project.vm(service, index)
    if state_of(vm) in _RESTING:
        raise NotFoundError(f"service {service} is not running", hint=f"formation compose start {service}")
    ports = {f"{each['TargetPort']}/{each['Protocol']}": each for each in reversed(publishers_of(vm))}
    if (found := ports.get(wanted := f"{port}/{protocol.lower()}")) is None:
        raise NotFoundError(f"no port {wanted} for {service}", hint=f"it publishes {', '.join(sorted(ports)) or 'no port'}")
    project.cli.out.line(format_endpoint(found["URL"], found["PublishedPort"]))


@verb("images", examples=("formation compose images",), has_dry_run=True)
def list_images(project: Project, services: Services = None, quiet: Quiet = False, format_: Format = "table") -> None:
    """List the images that the services run."""
    sizes = {image["digest"]: image["size_bytes"] for image in project.cli.client.fetch(LIST_IMAGES)}
    rows = []
    for spec in (vm["spec"] for vm in project.vms(services) if services or not is_auxiliary(vm)):
        path, slash, last = spec["image_name"].partition("@")[0].rpartition("/")
        name, _, tag = last.partition(":")
        size = sizes.get(digest := running_digest(spec), 0)
        row = {"ID": digest, "ContainerName": spec["name"], "Repository": path + slash + name, "Tag": tag or "latest"}
        rows.append({**row, "Size": size, "ShortID": digest.removeprefix("sha256:")[:12], "SizeText": format_size(size)})
    if not quiet:
        print_rows(project.cli, rows, _IMAGE_TITLES, format_)
    for digest in dict.fromkeys(str(row["ID"]) for row in rows if quiet):
        project.cli.out.line(digest.removeprefix("sha256:"))


@verb("volumes", examples=("formation compose volumes", "formation compose volumes -q db"), has_dry_run=True)
def list_volumes(
    project: Project,
    services: Services = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only names.")] = False,
    format_: Format = "table",
) -> None:
    """List the app's volumes."""
    from formation.core.app import volume_paths

    observed = project.session.observe()
    names = set() if services else set(observed.own_volumes)
    for vm in project.vms(services):
        if not is_auxiliary(vm) and (member := observed.vms.get(vm["spec"]["name"])):
            names.update(volume_paths(member.spec))
    rows = [{"Driver": "local", "Name": name} for name in sorted(names)]
    titles = {"Driver": "DRIVER", "Name": "VOLUME NAME"}
    print_rows(project.cli, rows, titles, "{{.Name}}" if quiet else format_, is_json_array=False)


@verb("top", examples=("formation compose top web",), has_dry_run=True)
def list_processes(project: Project, services: Services = None) -> int:
    """List the processes of the running services."""
    from formation.cli.guest.top import show_guest_usage

    vms = [vm for vm in project.vms(services) if state_of(vm) == "running" and (services or not is_auxiliary(vm))]
    status = 0
    for number, vm in enumerate(vms):
        separator = "\n" if number else ""
        project.cli.out.line(separator + service_of(vm))
        status |= show_guest_usage(replace(project.cli, quiet=False), [vm], interval_s=0.2, once=True)
    return status


@verb("version", examples=("formation compose version --short",), has_dry_run=True)
def print_version(
    project: Project,
    short: Annotated[bool, typer.Option("--short", help="Print only the number.")] = False,
    format_: Annotated[str, typer.Option("--format", "-f", metavar="pretty|json", help="Output format.")] = "pretty",
) -> None:
    """Print Formation's version."""
    text = to_json_line({"version": __version__}) if format_ == "json" else f"formation {__version__}"
    project.cli.out.line(__version__ if short else text)
