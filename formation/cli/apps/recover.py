"""`formation recover`: find out what is lost, show one plan, and bring the home back."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import Timeout, parse_timeout_s
from formation.cli.backups.choice import From
from formation.cli.backups.points import KeyFile, backups_of, decryption_key
from formation.cli.backups.targets import Credentials, access_of
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.core.errors import FormationError, UsageError

if TYPE_CHECKING:
    from formation.apps.recovery.outcome import Outcome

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
    keep_machines: Annotated[
        bool, typer.Option("--keep-machines", help="Leave a lost machine in the cluster, because it will be repaired.")
    ] = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Bring everything back after the loss of a machine.

    Shows its plan, and asks once. Apps continue from the copies on your other machines, or come from a backup target with
    their settings and Compose files. It ends by trying each address. Run it again if it is interrupted.
    """
    from formation.apps.engine.progress import Reporter
    from formation.apps.recovery.home import pending_entries
    from formation.apps.recovery.saved_home import read_saved_home
    from formation.apps.recovery.whole import Recovery

    if forget:
        for entry in sorted(pending_entries(cli.account)):
            cli.account.put(entry, None)
        cli.out.remark("What earlier recoveries have left is no longer reported. Its backups stay.")
        return 0
    timeout_s = parse_timeout_s(timeout)
    if from_ is not None and key is not None:
        _set_up_new_machine(cli, key)
    read_saved = None
    if from_ is not None:
        names = [row["name"] for row in backups_of(cli).targets.list() if row["location"]]
        source = from_ if from_ in names else access_of(cli, from_, credentials)
        read_saved = partial(read_saved_home, cli.account, source, decryption_key(cli, key))
    recovery = Recovery(cli.account, read_saved, timeout_s=timeout_s, dismisses=not keep_machines, is_attended=not yes)
    for line in recovery.describe():
        cli.out.remark(line)
    for warning in recovery.warnings:
        cli.out.warn(warning)
    if recovery.has_steps:
        if not (yes or is_confirmed(cli, "\nRecover all this?", refusal=_REFUSAL)):
            return 1
    elif from_ is None:
        cli.out.remark("No machine with your apps is lost. On a new machine, add --from and the location of your backups.")
    else:
        cli.out.remark("There is nothing more to bring back from these backups.")
    with live_progress(cli, "the home") as on_progress:
        outcome = recovery.apply(Reporter(on_progress), partial(_confirm_more, cli, yes=yes))
    _print_outcome(cli, outcome)
    if outcome.shortfalls:
        raise FormationError("not everything is as before", hint="each warning above has its fix")
    return 0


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


def _confirm_more(cli: Cli, consequences: Sequence[str], *, yes: bool) -> bool:
    for text in consequences:
        cli.out.warn(text)
    refusal = UsageError("the cluster works again, but its apps need a confirmation", hint="formation recover --yes")
    return yes or is_confirmed(cli, "Continue?", refusal=refusal, declined="The apps stay down.")


def _print_outcome(cli: Cli, outcome: Outcome) -> None:
    if cli.out.is_for_people:
        for row in outcome.urls:
            cli.out.line(f"  {row['app']} {row['service']}  {row['url']}  {row['result']}")
    else:
        cli.out.record(asdict(outcome), (), name="shortfalls")
    for shortfall in outcome.shortfalls:
        cli.out.warn(shortfall.text)
        cli.out.remark(f"  Fix: {shortfall.hint}")
    for warning in outcome.warnings:
        cli.out.warn(warning)
