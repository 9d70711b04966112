"""Prompts for passphrases on /dev/tty, so that standard input stays free to be piped to a guest."""

from __future__ import annotations

import codecs
import locale
import os
import select
import sys
import termios
from functools import cache
from pathlib import Path

from formation.core.errors import UsageError

# The longest line that a Linux terminal accepts.
_LINE_SIZE_MAX_BYTES = 4096
# The lines of one paste arrive within this time.
_PASTE_S = 0.2


def has_terminal() -> bool:
    """Return whether a user would see a prompt."""
    try:
        with open("/dev/tty", "rb"):
            return sys.stderr.isatty() and not os.environ.get("CI")
    except OSError:
        return False


@cache
def ask_passphrase(key_path: Path) -> str:
    """Prompt for a key's passphrase, at most once per process."""
    return _prompt(f"Passphrase for {key_path}: ")


def ask_new_passphrase() -> str:
    """Prompt for a new passphrase twice.

    Raises:
      UsageError: the two entries differ.
    """
    passphrase = _prompt("New passphrase: ")
    if _prompt("Repeat passphrase: ") != passphrase:
        raise UsageError("the two passphrases differ; nothing was changed", hint="try again")
    return passphrase


def ask_secret(text: str) -> str:
    """Prompt for a pasted secret, which may have been wrapped onto several lines."""
    return _prompt(text, is_pasted=True)


def _prompt(text: str, *, is_pasted: bool = False) -> str:
    """Read a line without echo. Unlike getpass, decode it in the terminal's encoding, even in Python's UTF-8 mode."""
    encoding = codecs.lookup(locale.getencoding()).name.replace("ascii", "utf-8")
    with open("/dev/tty", "r+b", buffering=0) as terminal:
        before = termios.tcgetattr(terminal)
        termios.tcsetattr(terminal, termios.TCSAFLUSH, [*before[:3], before[3] & ~termios.ECHO, *before[4:]])
        try:
            terminal.write(text.encode(encoding, "replace"))
            line = terminal.readline(_LINE_SIZE_MAX_BYTES)
            while is_pasted and line and len(line) < _LINE_SIZE_MAX_BYTES and _has_more(terminal.fileno()):
                line += terminal.read(_LINE_SIZE_MAX_BYTES) or b"\n"
        finally:
            termios.tcsetattr(terminal, termios.TCSAFLUSH, before)
            terminal.write(b"\n")
    if not line and not is_pasted:
        raise UsageError("no passphrase was entered", hint="try again")
    return line.removesuffix(b"\n").decode(encoding, "surrogateescape")


def _has_more(terminal_fd: int) -> bool:
    """Whether more input follows at once. Leaves canonical mode, because the last pasted line may lack its line break."""
    modes = termios.tcgetattr(terminal_fd)
    modes[3] &= ~termios.ICANON
    modes[6][termios.VMIN], modes[6][termios.VTIME] = 1, 0
    termios.tcsetattr(terminal_fd, termios.TCSANOW, modes)
    return bool(select.select([terminal_fd], [], [], _PASTE_S)[0])
