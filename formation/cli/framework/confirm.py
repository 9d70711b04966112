"""Confirmation prompt for commands that can lose data."""

from __future__ import annotations

import typer

from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import printable_lines
from formation.core.errors import UsageError


def is_confirmed(cli: Cli, question: str, *, refusal: UsageError | None, declined: str = "Nothing was changed.") -> bool:
    """Ask the user, and print `declined` if the answer is no. Without a terminal, raise `refusal`, or go on if it is None."""
    if not cli.is_interactive():
        if refusal is None:
            return True
        raise refusal
    if typer.confirm(printable_lines(question), err=True):
        return True
    cli.out.remark(declined)
    return False
