"""`formation recover`: find out what is lost, show one plan, and bring the home back."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.node import GET_STATUS, for_people
from formation.cli.apps.applying import Timeout, live_progress, parse_timeout_s
from formation.cli.backups.choice import From
from formation.cli.backups.points import KeyFile, backups_of, decryption_key
from formation.cli.backups.targets import Credentials, access_of
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.core.errors import FormationError, UsageError

if TYPE_CHECKING:
    from formation.apps.recovery.home import HomeRecovery, Shortfall
    from formation.cli.apps.lost_machines import LostMachines

_REFUSAL = UsageError("the recovery was not confirmed; nothing was changed", hint="confirm it: --yes")


@command(
    root,
    "recover",
    examples=(
        "formation recover                                            on a machine that has survived",
        "formation recover --from /mnt/usb/formation                  also get the lost one's targets and domains",
        "formation recover --from /mnt/usb/formation --key words.txt  set up a new machine",
    ),
)
def recover_home(
    cli: Cli,
    from_: From = None,
    credentials: Credentials = None,
    key: KeyFile = None,
    forget: Annotated[bool, typer.Option("--forget", help="Only stop reporting what an earlier recovery has left.")] = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Bring everything back after the loss of a machine.

    Shows its plan, and asks once. Apps continue from the copies on your other machines, or come from a backup target with
    their settings and Compose files. It ends by trying each address. Run it again if it is interrupted.
    """
    from formation.apps.recovery.home import HomeRecovery, pending_entries
    from formation.cli.apps.lost_machines import LostMachines

    if forget:
        for entry in sorted(pending_entries(cli.account)):
            cli.account.put(entry, None)
        cli.out.remark("What earlier recoveries have left is no longer reported. Its backups stay.")
        return 0
    timeout_s = parse_timeout_s(timeout)
    if from_ is not None and key is not None:
        _set_up_new_machine(cli, key)
    lost, home = LostMachines(cli), None
    if from_ is not None:
        names = [row["name"] for row in backups_of(cli).targets.list() if row["location"]]
        source = from_ if from_ in names else access_of(cli, from_, credentials)
        home = HomeRecovery(cli.account, source, decryption_key(cli, key), lost_apps=lost.uncopied_apps, timeout_s=timeout_s)
    elif pending_entries(cli.account) and not lost.has_steps:
        raise UsageError("an earlier recovery is unfinished", hint="give its backups with --from LOCATION, or add --forget")
    from_target = home.apps.keys() if home else ()
    lost.print_plan(skipped=from_target)
    if home is not None:
        _print_plan(cli, home)
    if lost.has_steps or (home is not None and (home.apps or home.settings)):
        if not (yes or is_confirmed(cli, "\nRecover all this?", refusal=_REFUSAL)):
            return 1
    elif home is None:
        cli.out.remark("No machine with your apps is lost. On a new machine, add --from and the location of your backups.")
    else:
        cli.out.remark("There is nothing more to bring back from these backups.")
    shortfalls = lost.apply(yes=yes, timeout_s=timeout_s, skipped=from_target)
    if home is not None:
        shortfalls += _apply(cli, home)
    return _conclude(cli, lost, shortfalls)


def _set_up_new_machine(cli: Cli, key: Path) -> None:
    """On a machine without a running node, run the two commands that make one. Each says what is wrong if it fails."""
    probe = replace(cli, may_lack_config=True)
    if probe.is_remote or Path(probe.address).exists():
        return
    if not key.is_file():
        raise UsageError(f"{key} is not a file", hint="write the key's words into one; it is read more than once")
    options = ("--config", str(cli.config)) if cli.config else ()
    steps: list[tuple[str, ...]] = [] if probe.path("node.manifest").exists() else [("init", "--key", str(key.absolute()))]
    for words in (*steps, ("node", "install")):
        if subprocess.call((sys.executable, "-P", "-m", "formation", *words, *options), stdout=sys.stderr):
            raise FormationError("this machine has no running node yet", hint="correct that, and run the command again")


def _print_plan(cli: Cli, home: HomeRecovery) -> None:
    from formation.apps.project.contents import path_of
    from formation.cli.actions.vm_columns import since_text

    for name, app in home.apps.items():
        cli.out.remark(f"{name} comes from its backup of {since_text(app.found.backup.taken_ms)} ago: {app.found.contents}")
        lines = [*app.plan.folders.notes, *app.plan.notes, *app.questions] if app.plan else []
        if app.error is not None:
            lines.append(f"not possible so far: {app.error.message}")
        if app.project is not None:
            directory = path_of(app.project.directory)
            outside = {str(each.path.parent) for each in app.project.files if not each.path.is_relative_to(directory)}
            lines.append(f"its Compose files go to {', '.join([str(directory), *sorted(outside)])}")
        for line in lines:
            cli.out.remark(f"  {line}")
    for setting in (each for each in home.settings if each.name not in home.apps or each.details):
        verb = "It restores" if setting.is_possible else "It cannot restore"
        cli.out.remark(f"{verb} {setting.part} {setting.name}" + (f": {setting.details}" if setting.details else ""))
    for note in (*home.notes, *(f"{name} cannot come back: {error.message}" for name, error in home.unreadable.items())):
        cli.out.warn(note)


def _apply(cli: Cli, home: HomeRecovery) -> list[Shortfall]:
    from formation.apps.engine.progress import AppProgress, Reporter

    with live_progress(cli, "the home") as on_progress:

        def reporter_of(app: str) -> Reporter:
            def show(report: AppProgress) -> None:
                on_progress(replace(report, service=" ".join(filter(None, (app, report.service)))))

            return Reporter(show)

        return home.apply(reporter_of)


def _conclude(cli: Cli, lost: LostMachines, shortfalls: list[Shortfall]) -> int:
    """Try each address, and print the result."""
    from formation.apps.engine.records import list_apps
    from formation.apps.engine.urls import app_urls
    from formation.apps.recovery.home import Shortfall
    from formation.apps.recovery.visits import silent_addresses, visitable
    from formation.apps.status.app_status import app_vms
    from formation.client.stranded import is_back
    from formation.client.vms.condition import service_of
    from formation.core.app import is_clone

    api, owner = cli.client, cli.signer().account_id
    apps = {}
    for app in (each for each in list_apps(api, owner) if not is_clone(each)):
        vms = [vm for vm in app_vms(api, owner, app.name) if vm["spec"]["desired"] == "running"]
        apps[app.name] = app_urls(api, owner, vms)
        down = [f"{service_of(vm)} ({vm['reason'] or vm['phase']})" for vm in vms if not is_back(vm)]
        if down:
            shortfalls.append(Shortfall(f"{app.name} does not run: {', '.join(down)}", f"formation app show {app.name}"))
    tried = [each for urls in apps.values() for each in visitable(urls)]
    silent = silent_addresses(tried)
    rows = []
    for name, urls in apps.items():
        for each in urls:
            result = "does not respond" if each in silent else "responds" if each in tried else "was not tried"
            rows.append({"app": name, "service": each.service, "url": each.url, "result": result})
            if each in silent:
                text = f"{name} does not respond at {each.url}: {each.problem or silent[each]}"
                shortfalls.append(Shortfall(text, f"formation app show {name}"))
    if cli.out.is_for_people:
        for row in rows:
            cli.out.line(f"  {row['app']} {row['service']}  {row['url']}  {row['result']}")
    else:
        cli.out.record({"urls": rows, "shortfalls": list(map(asdict, shortfalls))}, (), name="shortfalls")
    for shortfall in shortfalls:
        cli.out.warn(shortfall.text)
        cli.out.remark(f"  Fix: {shortfall.hint}")
    for trouble in for_people(api.fetch(GET_STATUS)["warnings"]):
        if trouble.get("kind") not in (None, "recovery"):
            cli.out.warn(f"{trouble['text']} ({lost.fix_of(trouble)})")
    lost.print_next_steps()
    if shortfalls:
        raise FormationError("not everything is as before", hint="each warning above has its fix")
    return 0
