"""Entry point: runs a command, and turns any failure into a message on stderr and an exit status.

`formation help exit-codes` lists the statuses.
"""

from __future__ import annotations

import errno
import gc
import os
import signal
import sys
from collections.abc import Callable, Sequence
from itertools import pairwise, takewhile
from typing import NoReturn

from formation.cli.framework.leading_options import take_leading_options
from formation.cli.framework.platforms import check_platform
from formation.core.errors import EXIT_INTERRUPTED, FormationError

_GROUPS = ("vm", "image", "key", "account", "grant", "value", "claim", "cluster", "network", "voter", "state", "op")
# Other tools accept these before the command, so that mistake gets its own hint.
_COMMON_OPTIONS = ("--config", "--output", "-o")
_JSON_FORMS = ("json", "jsonl")


def main() -> NoReturn:
    """Run the command in `sys.argv` and exit with its status."""
    from formation.cli.framework.encoding import prepare_streams, restart_in_utf8_mode

    restart_in_utf8_mode()
    prepare_streams()
    if sys.platform != "win32":
        # An ignored SIGCHLD is inherited, and would make every child process appear to succeed.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # Collecting during the imports and at exit frees almost nothing, and takes a fifth of a short command's time.
    gc.disable()
    status = run_command_line(sys.argv[1:], on_loaded=_start_collecting)
    gc.freeze()
    sys.exit(status)


def _start_collecting() -> None:
    gc.freeze()
    gc.enable()


def run_command_line(argv: Sequence[str], *, on_loaded: Callable[[], None] = lambda: None) -> int:
    """Run one command line, given without the program name, and return its exit status.

    `on_loaded` is called after the command's module has been imported, and before the command runs.
    """
    # Arguments after `--` belong to a command in the guest, so they must not affect how an error is reported.
    arguments = list(takewhile(lambda word: word != "--", argv))
    # Skip httpx's own command line, which is optional and would import click, rich and pygments (about 80 ms).
    sys.modules.setdefault("httpx._main", None)  # type: ignore[arg-type]
    try:
        status = _run(list(argv), on_loaded)
        # A failure of the flush at exit would print a traceback.
        sys.stdout.flush()
        return status
    except FormationError as error:
        if "--debug" in arguments:
            _print_traceback()
        cause = f"{error.__cause__}" if error.__cause__ is not None else ""
        _report(arguments, error.code, error.message, cause=cause, hint=error.hint)
        return error.exit_status
    except KeyboardInterrupt:
        _report(arguments, "interrupted", "interrupted", hint="")
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader (head, less) closed the pipe.
        _drop_output()
        return 1
    except MemoryError:
        _report(arguments, "host", "out of memory", hint="check that the input is the right file, or raise the memory limit")
        return 1
    except Exception as error:  # noqa: BLE001 - the outermost boundary: people get a sentence, --debug gets the traceback
        if "--debug" in arguments:
            _print_traceback()
        if isinstance(error, UnicodeEncodeError) and (bad := [word for word in argv if _has_invalid_bytes(word)]):
            _report(arguments, "usage", f"argument {argv.index(bad[0]) + 1} is not UTF-8 text", hint="convert it with iconv")
            return 2
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            _report(
                arguments, "host", f"cannot write: {error.strerror}", hint="free some disk space, or write to another location"
            )
            _drop_output()
            return 1
        hint = "please report this bug, with the output of the same command run with --debug"
        _report(arguments, "failed", f"internal error: {type(error).__name__}: {error}", hint=hint)
        return 1


def _has_invalid_bytes(argument: str) -> bool:
    """Python represents the bytes of an argument that it cannot decode as surrogates."""
    return any("\ud800" <= character <= "\udfff" for character in argument)


def _drop_output() -> None:
    """Redirect each stream that cannot be written to /dev/null, so that the flush at exit does not fail again."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _run(arguments: list[str], on_loaded: Callable[[], None]) -> int:
    arguments = take_leading_options(arguments)
    check_platform(arguments)

    import typer

    from formation.cli.app import is_create, make_command

    if arguments[:1] == ["run"] and is_create(arguments[1:]):
        arguments = ["create", *arguments[1:]]
    try:
        command = make_command(arguments or _being_completed())
        on_loaded()
        result = command.main(args=arguments, prog_name="formation", standalone_mode=False)
    except typer.TyperException as error:
        return _report_usage(arguments, error)
    except typer.Abort:
        _report(arguments, "interrupted", "interrupted", hint="")
        return EXIT_INTERRUPTED
    except SystemExit as error:
        return error.code if isinstance(error.code, int) else 1
    return result if isinstance(result, int) else 0


def _being_completed() -> list[str]:
    """During shell completion, return arguments that make `make_command` load the commands that the shell needs."""
    if "COMP_WORDS" in os.environ and os.environ.get("COMP_CWORD", "").isdecimal():
        words = os.environ["COMP_WORDS"].split()[1 : int(os.environ["COMP_CWORD"])]
    else:
        # The last word is incomplete unless a space follows it.
        words = (os.environ.get("_TYPER_COMPLETE_ARGS", "") + "x").split()[1:-1]
    # PowerShell omits that space, so the last word may be a complete group name. Load all commands.
    return [] if os.environ.get("_FORMATION_COMPLETE", "").endswith(("powershell", "pwsh")) else [*words, "--help"]


def _report_usage(arguments: list[str], error: Exception) -> int:
    message = str(getattr(error, "format_message", error.__str__)()).strip()
    context = getattr(error, "ctx", None)
    command = context.command_path if context is not None else _called(arguments)
    lines = [line.strip() for line in message.splitlines() if line.strip()]
    text = " ".join(lines).removesuffix(".")
    first = arguments[0].partition("=")[0] if arguments else ""
    hint = "formation help --all" if command == "formation" else f"{command} --help"
    if first in _COMMON_OPTIONS:
        hint = f"put the option after the command: formation ps {first} …"
    _report(arguments, "usage", text[:1].lower() + text[1:], hint=hint)
    return int(getattr(error, "exit_code", 2))


def _called(arguments: Sequence[str]) -> str:
    """Guess the command path, for parser errors that do not include it."""
    words = [argument for argument in arguments if not argument.startswith("-")]
    return " ".join(["formation", *words[: 2 if words[:1] and words[0] in _GROUPS else 1]])


def _report(arguments: Sequence[str], code: str, message: str, *, hint: str, cause: str = "") -> None:
    import re

    # The argument parser quotes what it does not expect, which may be an invitation.
    message, hint, cause = (re.sub(r"fmjoin[0-9]+_[a-z2-7][a-z2-7\s]*", "TOKEN", text) for text in (message, hint, cause))
    try:
        _print_error(arguments, code, message, hint=hint, cause=cause)
    except OSError:
        # Nobody reads stderr, but the exit status still counts.
        _drop_output()


def _print_error(arguments: Sequence[str], code: str, message: str, *, hint: str, cause: str) -> None:
    from formation.cli.framework.output import paint, printable, to_json_line, wants_color

    if _wants_json(arguments):
        print(to_json_line({"error": {"code": code, "message": message, "hint": hint}}), file=sys.stderr)
        return
    color = wants_color(_color_choice(arguments), sys.stderr, os.environ)
    # A message may quote the output of a failed command. Indent those lines, so that they cannot pass for ours.
    text = "\n  ".join(printable(line) for line in message.split("\n"))
    print(f"{paint('Error:', 'red', color=color)} {text}", file=sys.stderr)
    if cause and "--debug" in arguments:
        print(f"Cause: {printable(cause)}", file=sys.stderr)
    if hint:
        print(f"{paint('Hint:', 'cyan', color=color)} {printable(hint)}", file=sys.stderr)


def _wants_json(arguments: Sequence[str]) -> bool:
    """Return whether to print errors as JSON. Reads the raw arguments, because parsing them may be what failed."""
    for index, argument in enumerate(arguments):
        following = arguments[index + 1] if index + 1 < len(arguments) else ""
        if argument == "--":
            break
        if argument == "--json" or argument in [f"{o}{f}" for o in ("-o", "-o=", "--output=") for f in _JSON_FORMS]:
            return True
        if argument in ("-o", "--output"):
            return following in _JSON_FORMS
    return os.environ.get("FORMATION_OUTPUT", "") in _JSON_FORMS


def _color_choice(arguments: Sequence[str]) -> str:
    for choice in ("always", "never"):
        if f"--color={choice}" in arguments or ("--color", choice) in pairwise(arguments):
            return choice
    return "auto"


def _print_traceback() -> None:
    import traceback

    from formation.cli.framework.terminal_text import printable_lines

    print(printable_lines(traceback.format_exc()), end="", file=sys.stderr)


if __name__ == "__main__":
    main()
