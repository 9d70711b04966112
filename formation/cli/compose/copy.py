"""`formation compose cp`."""

from __future__ import annotations

import posixpath
import shutil
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from typing import Annotated, BinaryIO

import typer

from formation.cli.compose.group import verb
from formation.cli.compose.project import Index, Project
from formation.core.errors import UsageError


@verb(
    "cp",
    examples=(
        "formation compose cp db:/tmp/dump.sql .",
        "formation compose cp ./site/. web:/www      the directory's content",
        "formation compose cp web:/www - >www.tar",
    ),
    unsupported={"--all": "a one-off keeps no files; give it a directory: formation compose run -v ./out:/out"},
)
def copy_files(
    project: Project,
    source: Annotated[str, typer.Argument(metavar="SOURCE", help="A local path, SERVICE:PATH, or - for a tar archive.")],
    target: Annotated[str, typer.Argument(metavar="TARGET", help="The same.")],
    archive: Annotated[bool, typer.Option("--archive", "-a", help="Give the copies to the service's user.")] = False,
    follow_link: Annotated[bool, typer.Option("--follow-link", "-L", help="Copy what SOURCE links to.")] = False,
    index: Index = 0,
) -> None:
    """Copy files to or from a service.

    A stopped service's VM is booted without the service, and stopped again. Files go to all replicas, and come from one.
    """
    from formation.cli.guest.copy import opened_guest
    from formation.client.vms.commands import service_owner
    from formation.client.vms.copy import CopyRules, archive_out, copy_in, copy_out, extract_in

    if not (source and target):
        raise UsageError("the source and the target cannot be empty", hint="formation compose cp web:/etc/hosts .")
    (from_service, from_path), (to_service, to_path) = _split(source), _split(target)
    if bool(from_service) == bool(to_service):
        raise UsageError("either the source or the target must be in a service", hint="write that one as SERVICE:PATH")
    cli, rules = project.messages, CopyRules(follows_link=follow_link, is_like_docker=True)
    if from_service:
        if target == "-" and sys.stdout.isatty():
            raise UsageError("an archive cannot be written to a terminal", hint="redirect it: >FILE.tar")
        with opened_guest(cli, project.vm(from_service, index), paths=[from_path]) as guest:
            if target == "-":
                archive_out(guest, from_path, sys.stdout.buffer, rules)
            else:
                copy_out(guest, from_path, to_path, rules)
        return
    first = project.vm(to_service, index)
    vms = [first] if index else [vm for vm in project.vms([to_service]) if vm["phase"] != "standby"] or [first]
    with ExitStack() as stack:
        stream: BinaryIO | None = sys.stdin.buffer if source == "-" else None
        if stream is not None and len(vms) > 1:
            stream = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(sys.stdin.buffer, stream)
        for vm in vms:
            with opened_guest(cli, vm, paths=[to_path]) as guest:
                own = replace(rules, owner=service_owner(guest)) if archive else rules
                if stream is None:
                    copy_in(guest, [from_path], to_path, own)
                    continue
                if len(vms) > 1:
                    stream.seek(0)
                extract_in(guest, stream, to_path, own)


def _split(text: str) -> tuple[str, str]:
    """Return the service, if any, and the path. As in Docker, a path in a service starts at its root."""
    service, colon, path = text.partition(":")
    if not colon or not service or text.startswith(("/", ".")):
        return "", text
    return service, posixpath.join("/", path)
