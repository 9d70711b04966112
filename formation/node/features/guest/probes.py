"""The programs that a workflow's runner may start in a guest on another node. They change nothing, and print no data."""

from __future__ import annotations

import re

from formation.core.model.guest_exec import BUSYBOX, READ_NOTES, Program
from formation.core.model.workload.listeners import (
    ALL_LISTENERS_PROGRAM,
    OWN_LISTENERS_PROGRAM,
    is_http_program,
    listeners_program,
)

_LISTENER_PORT = re.compile(r":([0-9A-F]{4}) ")


def is_probe(program: Program) -> bool:
    """Whether an untrusted program is one of these."""
    arguments = program.arguments
    if program != Program(arguments=arguments):
        return False
    ports = [int(found[1], 16) for found in map(_LISTENER_PORT.match, arguments) if found]
    lists_ports = arguments in (ALL_LISTENERS_PROGRAM, OWN_LISTENERS_PROGRAM, listeners_program(BUSYBOX, *ports))
    return program == READ_NOTES or is_http_program(arguments) or lists_ports
