"""`formation vm exec|cp|ssh|top`: commands that work inside a guest."""

from __future__ import annotations

import os
import time
from itertools import groupby
from typing import Annotated

import typer

from formation.api.vms import LIST_VMS
from formation.cli.actions.flags import Name
from formation.cli.actions.lookup import find_guest, find_vm
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import command, root
from formation.cli.framework.completion import complete_vms
from formation.cli.framework.context import Cli
from formation.client.vms.containers import is_app_vm
from formation.core.errors import NotFoundError, UsageError
from formation.core.units import format_duration, format_size, parse_duration_s

EXEC_EXAMPLES = (
    "formation vm exec web -- ls -l /www        run a command and exit with its status",
    "formation vm exec -it web                  open a shell",
    "formation vm exec -i web -- sh <setup.sh   pass stdin to the command",
)

CP_EXAMPLES = (
    "formation vm cp site web:/www              copy a directory into the guest",
    "formation vm cp web:/var/log/app.log .     copy a file out of the guest",
)
SSH_EXAMPLES = (
    "formation vm ssh web                                open a shell, using your SSH keys",
    "formation vm ssh ada@web -L 8080:localhost:80       as another user, with a forwarded port",
    "rsync -e 'formation vm ssh' -a site/ web:/www       if the image has rsync",
    "scp -o 'ProxyCommand formation vm ssh --stdio %h' site.tar root@web:/tmp",
)
TOP_EXAMPLES = (
    "formation vm top                           all running VMs, until Ctrl-C",
    "formation vm top web --no-stream           one VM and its processes, once",
    "formation vm top web -o json               once, for scripts",
)

User = Annotated[str, typer.Option("--user", "-u", metavar="USER", help="Guest user, by name or uid.")]


@command(group, "exec", examples=EXEC_EXAMPLES, output=False, passes_on=True)
def run_in_vm(
    cli: Cli,
    vm: Name,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="CMD", help="Command and arguments, after --. Default with -t: a shell.")
    ] = None,
    interactive: Annotated[bool, typer.Option("--interactive", "-i", help="Pass stdin to the command.")] = False,
    tty: Annotated[bool, typer.Option("--tty", "-t", help="Allocate a terminal.")] = False,
    user: User = "",
    env: Annotated[
        list[str] | None,
        typer.Option("--env", "-e", metavar="NAME=VALUE", help="Set an environment variable; may be repeated."),
    ] = None,
    workdir: Annotated[str, typer.Option("--workdir", "-w", metavar="DIR", help="Working directory. Default: WORKDIR.")] = "",
) -> int:
    """Run a command in a VM.

    The VM may be on any node. No shell is involved, so arguments are not expanded in the guest. The exit status is the
    command's, or 125 if Formation failed, 126 if the command cannot be run, and 127 if it was not found.
    """
    from formation.cli.guest.exec import run_program, terminal_size, warning_of_input
    from formation.core.model.guest_exec import Program

    # An optional `--` separates our arguments from the command's.
    arguments = arguments[1:] if arguments and arguments[0] == "--" else arguments
    if arguments and arguments[0].startswith("-"):
        raise UsageError(
            f"option {arguments[0]} must come before the VM name", hint=f"formation vm exec {arguments[0]} {vm} -- CMD"
        )
    if not arguments and not tty:
        raise UsageError("no command given", hint=f"formation vm exec {vm} -- ls -l, or a shell: formation vm exec -it {vm}")
    terminal_name = (f"TERM={os.environ.get('TERM', 'linux')}",) if tty else ()
    program = Program(
        arguments=tuple(arguments or ("sh", "-l")),
        variables=(*terminal_name, *(env or ())),
        folder=workdir,
        user=user,
        terminal=terminal_size() if tty else None,
    )
    if interactive:
        return run_program(cli, vm, program, with_input=True)
    with warning_of_input(cli, f"formation exec -i {vm} …"):
        return run_program(cli, vm, program, with_input=False)


@command(group, "cp", examples=CP_EXAMPLES, output=False)
def copy_files(
    cli: Cli,
    places: Annotated[
        list[str],
        typer.Argument(metavar="SOURCE... TARGET", help="Paths. Write those on the guest's side as VM:PATH."),
    ],
    user: User = "",
    follow_link: Annotated[
        bool, typer.Option("--follow-link", "-L", help="Copy what a SOURCE links to, not the link.")
    ] = False,
) -> None:
    """Copy files between host and VM.

    As with docker cp, symbolic links are copied as links. A stopped VM is booted without its service, and stopped again.
    """
    from formation.cli.guest.copy import GuestPath, opened_guest, parse_copy_path
    from formation.client.vms.copy import CopyRules, copy_in, copy_out

    *sources, target = [parse_copy_path(place) for place in places]
    here = [source for source in sources if not isinstance(source, GuestPath)]
    started_s, size_bytes, rules = time.monotonic(), 0, CopyRules(follows_link=follow_link)
    if sources and isinstance(target, GuestPath) and len(here) == len(sources):
        with opened_guest(cli, find_guest(cli, target.vm), user=user, paths=[target.path]) as guest:
            size_bytes = copy_in(guest, places[:-1], target.path, rules)
    elif sources and not isinstance(target, GuestPath) and not here:
        if len(sources) > 1 and not target.is_dir():
            # Each source would replace the one before it.
            raise NotFoundError(f"directory {target} does not exist", hint=f"mkdir -p {target}")
        for name, of_vm in groupby((each for each in sources if isinstance(each, GuestPath)), lambda each: each.vm):
            paths = [each.path for each in of_vm]
            with opened_guest(cli, find_vm(cli, name), user=user, paths=paths) as guest:
                size_bytes += sum(copy_out(guest, path, places[-1], rules) for path in paths)
    else:
        raise UsageError(
            "either the sources or the target must be in a guest, but not both", hint="formation vm cp site web:/www"
        )
    elapsed_s = time.monotonic() - started_s
    cli.out.remark(f"Copied {format_size(size_bytes)} in {format_duration(elapsed_s)}.")


@command(group, "ssh", examples=SSH_EXAMPLES, output=False, passes_on=True)
@command(root, "ssh", examples=SSH_EXAMPLES, output=False, passes_on=True)
def log_in(
    cli: Cli,
    vm: Annotated[str, typer.Argument(metavar="[USER@]VM", help="The VM, and the user to log in as. Default: root.")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARG", help="Options or a command to pass to ssh.")] = None,
    user: Annotated[str, typer.Option("--user", "-l", metavar="USER", help="User to log in as.")] = "",
    stdio: Annotated[bool, typer.Option("--stdio", help="Act as the ProxyCommand of ssh, scp or sftp.")] = False,
) -> int:
    """Open an SSH session.

    Runs your own ssh client with its keys and settings. The VM may be on any node and needs no published port. The guest has an
    SSH server if a USER in its image has ssh_authorized_keys.
    """
    from formation.cli.guest.ssh import proxy_ssh, run_ssh

    if stdio:
        return proxy_ssh(cli, vm)
    return run_ssh(cli, vm, arguments or (), user=user)


@command(group, "top", examples=TOP_EXAMPLES, aliases=("stats",))
def watch_use(
    cli: Cli,
    vms: Annotated[
        list[str] | None,
        typer.Argument(metavar="[VM...]", help="VM names or ids. Default: all running VMs.", autocompletion=complete_vms),
    ] = None,
    no_stream: Annotated[bool, typer.Option("--no-stream", help="Print once and exit.")] = False,
    interval: Annotated[str, typer.Option("--interval", metavar="DURATION", help="Time between samples.")] = "2s",
) -> int:
    """Show the resource usage of VMs.

    Shows CPU, memory, disk and load as each guest reports them. For a single VM, also lists its processes.
    """
    from formation.cli.guest.top import show_guest_usage

    interval_s = parse_duration_s(interval, what="--interval")
    found = [find_vm(cli, vm) for vm in vms or ()]
    if not vms:
        found = [vm for vm in cli.client.fetch(LIST_VMS) if vm["phase"] == "running" and not is_app_vm(vm)]
    if not found:
        cli.out.rows([], (), name="vm_id", empty="No running VMs. Create one: formation create IMAGE")
        return 0
    return show_guest_usage(cli, found, interval_s=interval_s, once=no_stream)
