"""`formation doctor`: check this machine and its node, and suggest fixes."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

import typer

from formation.api.host import RUN_DOCTOR, ShownFinding
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import find_key_warning
from formation.cli.framework.output import paint, printable
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError, UsageError

EXAMPLES = (
    "formation doctor                    exits with 1 if a check fails",
    "formation doctor -o json",
    "formation doctor --on node2         another node, through this one",
)

_STYLES = {"ok": "green", "warn": "yellow", "fail": "red"}
_ORDER = {"fail": 0, "warn": 1, "note": 2, "skip": 3}


class _KeyFinding(ShownFinding):
    account_id: str


@command(root, "doctor", examples=EXAMPLES, forwarded=True)
def examine(cli: Cli) -> None:
    """Check the node and its host.

    Works whether or not the node is running. Problems come first, and `skip` marks what was not tested.
    Exits with status 1 if a check fails.
    """
    rows = _rows(cli)
    if cli.out.is_for_people:
        rows.sort(key=lambda row: _ORDER.get(row["mark"], len(_ORDER)))
        for line in finding_lines(rows, color=cli.out.color_out):
            cli.out.styled_line(line)
    else:
        cli.out.rows(rows, (), name="name")
    if any(row["mark"] == "fail" for row in rows):
        raise typer.Exit(1)


def _rows(cli: Cli) -> list[ShownFinding]:
    try:
        cli.settings  # noqa: B018 - read for what is wrong with them
        cli.check_config()
    except UsageError as error:
        return [_problem("configuration", error)]
    return [*_node_rows(cli), *([] if cli.on else [*_key_backup(cli), _account_key(cli)])]


def _node_rows(cli: Cli) -> list[ShownFinding]:
    """Have the node run the checks with its own privileges. If it is unreachable on this machine, run them here."""
    try:
        return cli.client.fetch(RUN_DOCTOR)
    except (UnavailableError, DeniedError) as error:
        if cli.on:
            raise
        node = _problem("node", error)
        if cli.is_remote or sys.platform != "linux":
            return [node]
        from formation.cli.node.run import examine

        return [node, *examine(config=cli.config)]


def _key_backup(cli: Cli) -> list[ShownFinding]:
    warning = find_key_warning(cli, asks_node=True)
    return [{"name": "key backup", "mark": "warn", "text": warning.text, "fix": warning.fix}] if warning else []


def _account_key(cli: Cli) -> ShownFinding:
    try:
        # Read the key file explicitly, because after a rotation the account id is known without it.
        cli.keystore.public_key()
        text = f"{'this machine borrows' if cli.keystore.borrowed else 'only you can read'} {cli.keystore.where}"
        return _KeyFinding(name="account key", mark="ok", text=text, fix="", account_id=cli.keystore.account_id())
    except FormationError as error:
        return _problem("account key", error, mark="warn" if isinstance(error, NotFoundError) else "fail")


def _problem(name: str, error: FormationError, *, mark: str = "fail") -> ShownFinding:
    return {"name": name, "mark": mark, "text": error.message, "fix": error.hint}


def finding_lines(rows: Sequence[ShownFinding], *, color: bool) -> Iterator[str]:
    """Format findings as lines of `mark`, `name` and `text`, each followed by its `fix`."""
    width = max(len(row["name"]) for row in rows)
    for row in rows:
        mark = printable(row["mark"])
        # Upper case makes a failure visible without colour.
        word = paint(f"{mark.upper() if mark == 'fail' else mark:<4}", _STYLES.get(mark, ""), color=color)
        yield f"{word}  {printable(row['name']):<{width}}  {printable(row['text'])}".rstrip()
        if row["fix"] and mark != "ok":
            yield f"{'':<{width + 8}}→ {printable(row['fix'])}"
