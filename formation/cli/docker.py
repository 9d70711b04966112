"""`formation run|exec|stop|start|rm|build`: the `vm` and `image` commands with Docker's syntax."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from formation.api.vms import ShownVm
from formation.cli.actions.flags import Names
from formation.cli.actions.lookup import find_vm, find_vms
from formation.cli.framework.command import command, inherit_options, root
from formation.cli.framework.completion import complete_images
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.guest.commands import run_in_vm
from formation.cli.images.build import build_image
from formation.cli.images.tag import tag_image
from formation.cli.vms.create import create_vm
from formation.cli.vms.lifecycle import delete_vm, show_logs, start_vm, stop_vm
from formation.client.vm_request import random_name
from formation.client.vms.condition import label_of
from formation.core.errors import InterruptedByUserError, UsageError
from formation.core.model.images.tag import LATEST, parse_tag
from formation.core.own_names import own_name
from formation.core.units import parse_duration_s

_RESTART_POLICIES = {"no": "never", "unless-stopped": "always"}


@command(
    root,
    "run",
    examples=(
        "formation run -d --name web -p 8080:80 nginx:1.27  return once the VM is ready",
        "formation run --name hi -e GREETING=hi hello       then follow its console log",
        "formation run -d -v data=10GiB:/data redis:7 --appendonly yes",
        "formation run --rm alpine -- uname -a              print the output, then delete the VM",
    ),
    passes_on=True,
    unsupported={
        "-i -t --interactive --tty": "start the VM with -d, then open a shell: formation exec -it VM sh",
        "-c --cpu-shares": "set the number of vCPUs with --cpus",
        "--mount --tmpfs --volumes-from": "use -v NAME=SIZE:PATH for a volume, or --share for a directory on the node",
        "--privileged --cap-add --cap-drop --security-opt --init": "omit it: each VM has its own kernel and init",
        "--hostname": "use --name",
        "--net": "use --network",
        "--gpus": "use --gpu MODEL[:COUNT]",
        "--health-cmd --no-healthcheck": "use --health CHECK, or --health none",
    },
)
@inherit_options(create_vm, without=("no_publish", "no_start", "no_wait"))
def run_image(
    cli: Cli,
    image: Annotated[
        str, typer.Argument(metavar="IMAGE", help="A Formation image, or a container image.", autocompletion=complete_images)
    ],
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS...]", help="Replace the image's CMD.")] = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Return once the VM is ready.")] = False,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help="Name of the VM. Default: generated.")] = None,
    publish: Annotated[
        list[str] | None, typer.Option("--publish", "-p", metavar="HOST:GUEST", help="Publish a port. Repeatable.")
    ] = None,
    publish_all: Annotated[bool, typer.Option("--publish-all", "-P", help="Publish all exposed TCP ports.")] = False,
    cpus: Annotated[int | None, typer.Option("--cpus", metavar="COUNT", help="Number of vCPUs.")] = None,
    disk: Annotated[
        str | None, typer.Option("--disk", metavar="SIZE", help="Root disk size, such as 10GiB. Default: it grows.")
    ] = None,
    **options: Any,
) -> int:
    """Run an image in a new VM.

    With -d, -P, --name or --rm, this works as in Docker: options come before IMAGE, and ports are published only with -p or -P.
    Without -d, the command then follows the VM's console log; Ctrl-C leaves the VM running. With --rm, it prints the output of
    the VM's command, exits with its status, and deletes the VM, also after Ctrl-C.

    Without those four flags, a command line that `formation create` accepts means the same as there: exposed ports are
    published, the log is not followed, and `run IMAGE WORD` names the VM. For a one-word command, write `run IMAGE -- WORD`.
    """
    if publish and publish_all:
        raise UsageError("--publish and --publish-all cannot be combined", hint="list each port with -p")
    for volume in options["volume"] or ():
        _check_volume(volume)
    options["restart"] = _RESTART_POLICIES.get(options["restart"], options["restart"])
    if options["rm"]:
        options["no_wait"] = detach
    if publish_all and (options["rm"] or options["job"] or options["schedule"]):
        raise UsageError("--publish-all cannot be used with a job", hint="list each port with -p")
    returns = detach or options["dry_run"] or options["replicas"] or options["rm"] or options["schedule"]
    follows = cli.out.is_for_people and not returns
    if follows and name is None:
        # Following the log needs the name, and `create_vm` does not return the one that it generates.
        stem = re.match(r"[a-z][a-z0-9]*", image.rpartition("/")[2])
        name = random_name(stem[0] if stem else "vm")
    args = args[1:] if args and args[0] == "--" else args
    status = create_vm(
        cli, image, name, args, cpus=cpus, disk=disk, publish=publish, no_publish=not (publish or publish_all), **options
    )
    if follows and name and not status:
        try:
            if options["job"]:
                from formation.cli.actions.job_output import attach_to_run

                timeout_s = parse_duration_s(options["timeout"], what="--timeout")
                return attach_to_run(cli, find_vm(cli, name)["vm_id"], name, 1, timeout_s=timeout_s)
            show_logs(cli, name, follow=True)
        except KeyboardInterrupt as exc:
            raise InterruptedByUserError(f"interrupted; {name} keeps running", hint=f"formation stop {name}") from exc
    return status


def _check_volume(text: str) -> None:
    """Reject Docker's bind mounts and anonymous volumes."""
    source, colon, _ = text.partition(":")
    if "=" in source:
        return
    if colon and source.startswith(("/", ".", "~")):
        raise UsageError(
            f"--volume {text}: bind mounts are not supported, because the VM may run on another node",
            hint="use --share for a directory that the node exports, or copy the files in with `formation vm cp`",
        )
    if "/" in source:
        raise UsageError(
            f"--volume {text}: a volume needs a size", hint=f"write -v data=10GiB:{source}; the volume is deleted with its VM"
        )


command(
    root,
    "exec",
    examples=("formation exec web ls -l /www", "formation exec -it web sh", "formation exec -i web sh <setup.sh"),
    output=False,
    passes_on=True,
    unsupported={
        "-d --detach": "start it in the background in the guest: formation exec VM sh -c 'nohup CMD >/dev/null 2>&1 &'",
        "--privileged": "use -u root",
        "--env-file": "pass each variable with -e",
    },
)(run_in_vm)
command(
    root,
    "stop",
    examples=("formation stop web", "formation stop web db"),
    unsupported={"-t --time -s --signal": "the grace period is set at creation: formation run --stop-timeout"},
)(stop_vm)
command(
    root,
    "start",
    examples=("formation start web", "formation start web db"),
    unsupported={"-a --attach -i --interactive": "start the VM, then follow its log: formation logs -f VM"},
)(start_vm)


@command(
    root,
    "rm",
    examples=(
        "formation rm web           ask for confirmation",
        "formation rm -f web db     ask only if a VM has volumes or snapshots",
        "formation rm -y db         never ask",
    ),
    unsupported={"--volumes": "omit it: a VM's own volumes are always deleted with it, and named ones never"},
)
@inherit_options(delete_vm)
def remove_vms(
    cli: Cli,
    vms: Names,
    force: Annotated[
        bool, typer.Option("--force", "-f", help="Ask only about volumes and snapshots; do not wait for an unreachable node.")
    ] = False,
    **options: Any,
) -> int:
    """Delete VMs and their disks.

    Unlike `docker rm`, this also deletes their own volumes and snapshots, so -f is not enough for a VM that has any: add
    --yes. Named volumes are kept.
    """
    if force and not options["yes"]:
        names = ", ".join(own_name(label_of(vm)) for vm in find_vms(cli, vms) if _has_own_data(vm))
        refusal = UsageError(
            f"nothing was deleted: the volumes and snapshots of {names} would be lost", hint="add --yes to delete them too"
        )
        if names and not is_confirmed(cli, f"Delete {names}, including all volumes and snapshots?", refusal=refusal):
            return 1
    return delete_vm(cli, vms, force=force, **options)


def _has_own_data(vm: ShownVm) -> bool:
    spec = vm["spec"]
    return bool(spec.get("snapshots")) or len(spec.get("volumes") or ()) > len(spec.get("named_volumes") or ())


@command(
    root,
    "build",
    examples=("formation build -t web .", "formation build -t web:1.0 -f deploy/Formfile ."),
    unsupported={
        "--ssh": "pass a key with --secret, or build with docker and then use formation image import",
        "--push --load": "omit it: every node can run an image once it is built",
    },
)
@inherit_options(build_image, without=("name",))
def build_and_tag(
    cli: Cli,
    directory: Annotated[Path, typer.Argument(metavar="[DIRECTORY]", help="The build context.")] = Path(),
    tag: Annotated[
        list[str] | None,
        typer.Option("--tag", "-t", metavar="NAME[:TAG]", help="Image name. Default: from the Formfile or directory."),
    ] = None,
    **options: Any,
) -> None:
    """Build an image from a Formfile or Dockerfile."""
    name = tag[0].partition(":")[0] if tag else None
    # The first name is the image's own, and NAME:latest always means its newest build.
    tags = [text for text in tag or () if text not in (name, f"{name}:{LATEST}")]
    for text in tags:
        if ":" not in text or parse_tag(text).tag == LATEST:
            raise UsageError(f"--tag {text}: the image is already named {name}", hint="give further tags as NAME:VERSION")
    build_image(cli, directory, name=name, **options)
    for text in () if options["check"] else tags:
        # Only the image record belongs on stdout. The copy of `cli` gets a new printer, which sees the redirection.
        with redirect_stdout(io.StringIO()):
            tag_image(replace(cli), str(name), text)
        cli.out.remark(f"Tagged {text}")
