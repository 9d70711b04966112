"""Asks a person for a passphrase: at the terminal itself, so that standard input may be a guest's."""

from __future__ import annotations

import getpass
import os
import sys
from functools import cache
from pathlib import Path

from formation.core.errors import UsageError


def has_terminal() -> bool:
    """Whether somebody would see the question."""
    try:
        with open("/dev/tty", "rb"):
            return sys.stderr.isatty() and not os.environ.get("CI")
    except OSError:
        return False


@cache
def ask_passphrase(key_path: Path) -> str:
    """Once for each command, however many nodes it asks."""
    return getpass.getpass(f"Passphrase of {key_path}: ")


def ask_new_passphrase() -> str:
    """Twice.

    Raises:
      UsageError: they differ.
    """
    passphrase = getpass.getpass("New passphrase: ")
    if getpass.getpass("Once more: ") != passphrase:
        raise UsageError("the two passphrases differ; nothing was changed", hint="try again")
    return passphrase
