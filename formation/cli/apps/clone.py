"""`formation app clone` and `formation app keep`."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from formation.apps.clones.record import describe_clone, describe_expiry
from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import Timeout, apps_of, parse_timeout_s, print_urls
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.backups.choice import From, Machine
from formation.cli.backups.points import KeyFile, backups_of, decryption_key
from formation.cli.backups.targets import Credentials, access_of
from formation.cli.framework.command import Yes, command
from formation.cli.framework.context import Cli
from formation.core.errors import UsageError
from formation.core.model.workload.clone import LIFETIME_S_DEFAULT
from formation.core.units import parse_duration_s

Name = Annotated[str, typer.Argument(metavar="NAME", help="The clone's name.")]


@command(
    group,
    "clone",
    examples=(
        "formation app clone notes test               as it is now",
        "formation app clone notes tuesday --at 3d    as it was",
        "formation app clone notes old --from usb     from its last backup there",
    ),
)
def clone_app(
    cli: Cli,
    app: Annotated[str, typer.Argument(metavar="APP", help="The app to clone.")],
    name: Name,
    at: Annotated[
        str | None, typer.Option("--at", metavar="TIME", help="Use a backup: such as 2h or 2026-01-31T12:00. Default: now.")
    ] = None,
    from_: From = None,
    machine: Machine = "",
    unsealed: Annotated[
        bool, typer.Option("--unsealed", help="Let it reach what the original reaches outside, and change its host folders.")
    ] = False,
    lifetime: Annotated[
        str | None, typer.Option("--for", metavar="DURATION", help="Remove it after this time. Default: 24h.")
    ] = None,
    keep: Annotated[bool, typer.Option("--keep", help="Keep it until formation down removes it.")] = False,
    credentials: Credentials = None,
    key: KeyFile = None,
    yes: Yes = False,
    timeout: Timeout = None,
) -> None:
    """Start a copy of an app with its data.

    The clone runs beside the app, on other ports. It is sealed: it reaches nothing outside itself, and changes no host folder.
    """
    if keep and lifetime is not None:
        raise UsageError("--keep and --for contradict each other", hint="omit one of them")
    lifetime_s = LIFETIME_S_DEFAULT if lifetime is None else parse_duration_s(lifetime, what="--for")
    targets = [row["name"] for row in backups_of(cli).targets.list()]
    source = from_ if from_ is None or from_ in targets else access_of(cli, from_, credentials)
    timeout_s, key_pair = parse_timeout_s(timeout), decryption_key(cli, key)
    with live_progress(cli, name) as on_progress:
        done = apps_of(cli).clone(
            find_app_name(app),
            name,
            at=at,
            source=source,
            machine=machine,
            key=key_pair,
            sealed=not unsealed,
            lifetime_s=None if keep else lifetime_s,
            yes=yes,
            timeout_s=timeout_s,
            on_progress=on_progress,
        )
    if not cli.out.is_for_people:
        cli.out.record(asdict(done), (), name="name")
        return
    cli.out.line(f"{name} is up: {describe_clone(done.clone)}.")
    print_urls(cli, done)
    if done.urls:
        cli.out.warn(
            f"its links and redirects may lead to the live {done.clone['original']}; check the address before you edit"
        )
    else:
        cli.out.hint(f"It has no port or hostname. To look inside: formation compose -p {name} exec SERVICE sh")
    keeping = "" if keep else f" Keep it: formation app keep {name}."
    cli.out.hint(f"It {describe_expiry(done.clone)}.{keeping} Remove it: formation down -p {name}")


@command(group, "keep", examples=("formation app keep tuesday", "formation app keep tuesday --for 7d"))
def keep_clone(
    cli: Cli,
    name: Name,
    lifetime: Annotated[
        str | None, typer.Option("--for", metavar="DURATION", help="Remove it after this time from now. Default: never.")
    ] = None,
) -> None:
    """Keep a clone from expiring.

    It stays a clone, so it is still not backed up.
    """
    name, lifetime_s = find_app_name(name), None if lifetime is None else parse_duration_s(lifetime, what="--for")
    clone = apps_of(cli).keep(name, lifetime_s=lifetime_s)
    if cli.out.is_for_people:
        cli.out.line(f"{name} {describe_expiry(clone)}.")
    else:
        cli.out.record({"name": name, "clone": clone}, (), name="name")
