"""`formation vm exec`, `cp`, `ssh` and `top`: what people do inside a VM."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.cli.command import command, root
from formation.cli.completion import complete_vms
from formation.cli.context import Cli
from formation.cli.vm import Name, find_guest, find_vm, group

EXEC_EXAMPLES = (
    "formation vm exec web -- ls -l /www        runs it in the guest, and ends with its exit status",
    "formation vm exec -it web                  a shell there",
    "formation vm exec -i web -- sh <setup.sh   what is piped in is its input",
)

CP_EXAMPLES = (
    "formation vm cp site web:/www              a folder into the guest's /www",
    "formation vm cp web:/var/log/app.log .     and a file out of it",
)
SSH_EXAMPLES = (
    "formation vm ssh web                                a shell, by your own keys",
    "formation vm ssh ada@web -L 8080:localhost:80       as somebody else, with a tunnel",
    "rsync -e 'formation vm ssh' -a site/ web:/www       where the image has rsync",
    "scp -o 'ProxyCommand formation vm ssh --stdio %h' site.tar root@web:/tmp",
)
TOP_EXAMPLES = (
    "formation vm top                           all that run, until Ctrl-C",
    "formation vm top web --no-stream           one, with its processes",
    "formation vm top web -o json               once, for programs",
)

User = Annotated[str, typer.Option("--user", "-u", metavar="USER", help="As whom: name or number in the guest.")]


@command(group, "exec", examples=EXEC_EXAMPLES, output=False, passes_on=True)
def run_in_vm(
    cli: Cli,
    vm: Name,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="CMD", help="Program and arguments, after --; with -t and without, a shell.")
    ] = None,
    interactive: Annotated[bool, typer.Option("--interactive", "-i", help="Pass on what comes by standard input.")] = False,
    tty: Annotated[bool, typer.Option("--tty", "-t", help="Give it a terminal: this one.")] = False,
    user: User = "",
    env: Annotated[
        list[str] | None,
        typer.Option("--env", "-e", metavar="NAME=VALUE", help="A variable of its environment; may be repeated."),
    ] = None,
    workdir: Annotated[str, typer.Option("--workdir", "-w", metavar="FOLDER", help="Where; else the image's WORKDIR.")] = "",
) -> int:
    """Run a program in a VM's guest, wherever the VM is, and end with its exit status.

    No shell is between, so nothing is expanded there. 126: it cannot be run; 127: there is none; 125: we failed.
    """
    import os

    from formation.cli.exec import run_program, terminal_size
    from formation.core.errors import UsageError
    from formation.core.program import Program

    # It parts our words from the program's, for those who like to.
    arguments = arguments[1:] if arguments and arguments[0] == "--" else arguments
    if arguments and arguments[0].startswith("-"):
        raise UsageError(
            f"{arguments[0]} stands where the program is named", hint=f"formation vm exec {arguments[0]} {vm} -- CMD"
        )
    if not arguments and not tty:
        raise UsageError("no program is named", hint=f"formation vm exec {vm} -- ls -l, or a shell: formation vm exec -it {vm}")
    terminal_name = (f"TERM={os.environ.get('TERM', 'linux')}",) if tty else ()
    program = Program(
        arguments=tuple(arguments or ("sh", "-l")),
        variables=(*terminal_name, *(env or ())),
        folder=workdir,
        user=user,
        terminal=terminal_size() if tty else None,
    )
    return run_program(cli, vm, program, with_input=interactive)


@command(group, "cp", examples=CP_EXAMPLES, output=False)
def copy_files(
    cli: Cli,
    places: Annotated[
        list[str],
        typer.Argument(metavar="SOURCE... TARGET", help="Files and folders; in a guest as VM:PATH, on one side only."),
    ],
    user: User = "",
) -> None:
    """Copy files and folders into a VM's guest, or out of it."""
    import time

    from formation.cli.vm_copy import GuestPath, copy_in, copy_out, parse_place
    from formation.core.errors import UsageError
    from formation.core.units import format_duration, format_size

    *sources, target = [parse_place(place) for place in places]
    here = [source for source in sources if not isinstance(source, GuestPath)]
    started_s, size_bytes = time.monotonic(), 0
    if sources and isinstance(target, GuestPath) and len(here) == len(sources):
        size_bytes = copy_in(cli, find_guest(cli, target.vm), here, target.path, user=user)
    elif sources and not isinstance(target, GuestPath) and not here:
        for source in sources:
            assert isinstance(source, GuestPath)
            vm_id = str(find_vm(cli, source.vm)["vm_id"])
            size_bytes += copy_out(cli, vm_id, source.path, target, note=cli.out.remark, user=user)
    else:
        raise UsageError("one side must be in a guest, and the other here", hint="formation vm cp site web:/www")
    elapsed_s = time.monotonic() - started_s
    cli.out.remark(f"Copied {format_size(size_bytes)} in {format_duration(elapsed_s)}.")


@command(group, "ssh", examples=SSH_EXAMPLES, output=False, passes_on=True)
@command(root, "ssh", examples=SSH_EXAMPLES, output=False, passes_on=True)
def log_in(
    cli: Cli,
    vm: Annotated[str, typer.Argument(metavar="[USER@]VM", help="Whose guest; as root, if nobody is named.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="ARG", help="More for ssh: its options, or a command.")
    ] = None,
    user: Annotated[str, typer.Option("--user", "-l", metavar="USER", help="As whom.")] = "",
    stdio: Annotated[bool, typer.Option("--stdio", help="Be the ProxyCommand of ssh, scp or sftp.")] = False,
) -> int:
    """Log in to a VM's guest by SSH, wherever the VM is and whatever it publishes.

    Your own client does it, with its keys and settings. The guest has a server if a USER of its image has ssh_authorized_keys.
    """
    from formation.cli.vm_ssh import carry_ssh, run_ssh

    if stdio:
        return carry_ssh(cli, vm)
    return run_ssh(cli, vm, arguments or (), user=user)


@command(group, "top", examples=TOP_EXAMPLES, aliases=("stats",))
def watch_use(
    cli: Cli,
    vms: Annotated[
        list[str] | None,
        typer.Argument(metavar="[VM...]", help="Names or ids; all that run, if none is named.", autocompletion=complete_vms),
    ] = None,
    no_stream: Annotated[bool, typer.Option("--no-stream", help="Show it once.")] = False,
    interval: Annotated[str, typer.Option("--interval", metavar="DURATION", help="Between looks at the guests.")] = "2s",
) -> int:
    """Show what VMs use as their guests see it: processors, memory, disk, load; of a single one its processes too."""
    from formation.cli.vm_top import show_use
    from formation.core.units import parse_duration_s

    interval_s = parse_duration_s(interval, what="--interval")
    found = [find_vm(cli, vm) for vm in vms or ()]
    if not vms:
        found = [vm for vm in cli.client.rows("/v1/vms", "vms") if vm.get("phase") == "running"]
    if not found:
        cli.out.rows([], (), name="vm_id", empty="No VM runs. Make one: formation create IMAGE")
        return 0
    return show_use(cli, found, interval_s=interval_s, once=no_stream)
