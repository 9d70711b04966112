"""Formfile directive names, examples and hints."""

from __future__ import annotations

import difflib

from formation.core.errors import UsageError
from formation.pack.formfile.lexer import Word

ALIASES = {"CPU": "VCPU", "CORES": "VCPU", "MEM": "MEMORY", "MBS": "MEMORY", "STORAGE": "DISK"}
REPEATABLE = frozenset({"RUN", "COPY", "INSTALL", "ENV", "USER", "EXPOSE"})
# What each directive takes, and an example.
_ARGUMENTS = {
    "NAME": ("a name", "hello"),
    "DESCRIPTION": ("a text", "a small web page"),
    "FROM": ("a base", "busybox"),
    "RUN": ("a shell command", "--network pip install flask"),
    "COPY": ("a source and a target", "www /www"),
    "INSTALL": ("package names", "nginx-light curl"),
    "ENV": ("KEY=value", "--scope=system GREETING='good day'"),
    "USER": ("field:value", "username:ada shell:/bin/sh groups:sudo"),
    "VCPU": ("a number of vCPUs", "2"),
    "MEMORY": ("a number of MiB", "512"),
    "DISK": ("a number of GiB", "5"),
    "GPU": ("a model", "A100:2"),
    "WORKDIR": ("an absolute path", "/srv"),
    "EXPOSE": ("ports", "80/tcp 53/udp"),
    "ENTRYPOINT": ("a program", '["httpd", "-f", "-p", "80"]'),
    "CMD": ("a program or arguments", '["--port", "80"]'),
    "STOPSIGNAL": ("a signal", "SIGQUIT"),
    "HEALTHCHECK": ("a check", "--interval=10s http:80/healthz"),
}
WANTS = {directive: wanted for directive, (wanted, _) in _ARGUMENTS.items()}
DIRECTIVES = (*WANTS, *ALIASES)
# Hints for Dockerfile instructions that a Formfile does not have.
_HABITS = {
    "ADD": "copy files with COPY; download with RUN --network",
    "ARG": "write the value where it is used, or use ENV for values that the service reads",
    "LABEL": "use DESCRIPTION instead",
    "MAINTAINER": "use DESCRIPTION or a comment instead",
    "ONBUILD": "write the steps into the Formfile that needs them",
    "SHELL": "RUN uses /bin/sh; write RUN bash -c '…' for another one",
    "VOLUME": "give a VM a volume when it is created: formation vm create --volume",
}


def example(directive: str) -> str:
    """Return a hint with an example of a directive or its alias."""
    name = ALIASES.get(directive, directive)
    return f"for example: {name} {_ARGUMENTS[name][1]}"


def meant_directive(written: str) -> str:
    """Return the directive closest to a misspelt one, or an empty string."""
    close = difflib.get_close_matches(written[:40].upper(), DIRECTIVES, n=1)
    return ALIASES.get(close[0], close[0]) if close and written.upper() not in _HABITS else ""


def unknown_directive(directive: Word) -> UsageError:
    """Return the error for an unknown directive."""
    written = directive.text
    if written.upper() in DIRECTIVES:
        hint = f"directives are written in capitals: {written.upper()}"
    elif written.upper() in _HABITS:
        hint = _HABITS[written.upper()]
    else:
        hint = suggest(written.upper(), DIRECTIVES)
    return directive.place.error(f"expected a directive, found {written[:40]!r}", hint=hint)


def suggest(written: str, known: tuple[str, ...]) -> str:
    """Return a hint that suggests the closest known word, or lists all of them."""
    close = difflib.get_close_matches(written[:40], known, n=1)
    return f"did you mean {close[0]}?" if close else f"known: {', '.join(known)}"
