"""Gets the HTTP status of a service's port. The guest's agent sends the request, so neither a seal nor a gate stops it."""

from __future__ import annotations

import re
from enum import StrEnum
from http import HTTPStatus

import msgspec

from formation.client.intents import Account
from formation.client.session import run_program
from formation.core.errors import UnavailableError, UsageError
from formation.core.model.guest_exec import Program
from formation.core.model.workload.listeners import http_program, is_http_program

# See pack/guest/net/connect.c.
_STATUS_LINE = re.compile(rb"port [0-9]+: HTTP/[0-9.]+ ([0-9]{3})\b")
_NOT_HTTP = b"no HTTP response"
# 128 + SIGTERM, from `timeout`.
_TIMED_OUT = 143


class AnswerKind(StrEnum):
    """What a port does with an HTTP request."""

    HTTP = "http"
    NOT_HTTP = "not-http"
    """It accepts the connection, and then closes it or sends something else."""
    NONE = "none"
    """It refuses the connection, or stays silent."""


class HttpAnswer(msgspec.Struct, frozen=True):
    """The result of a probe."""

    kind: AnswerKind
    status: int = 0
    """0 unless the answer is HTTP."""


def probe_http(
    account: Account, vm_id: str, port: int, *, path: str = "/", host: str = "localhost", timeout_s: float = 10
) -> HttpAnswer:
    """Send a GET request to a guest port of a VM or container on any node. Redirects are not followed.

    Raises:
      FormationError: the guest cannot be asked, which says nothing about its service.
    """
    arguments = http_program(port, path, host, timeout_s)
    if not is_http_program(arguments):
        raise UsageError(f"cannot request {path[:80]!r} from {host[:80]!r}", hint="use a path such as /health, without spaces")
    done = run_program(account.api, vm_id, Program(arguments=arguments), permit=account.permit("vm.exec", vm_id))
    return read_answer(done.status, done.output)


def read_answer(exit_status: int, output: bytes) -> HttpAnswer:
    """Interpret the untrusted result of `http_program`. Raises `UnavailableError` if that did not run."""
    if found := _STATUS_LINE.match(output):
        return HttpAnswer(AnswerKind.HTTP, int(found[1]))
    if exit_status == 0:
        # An agent before version 0.4.0 prints no status below 400.
        return HttpAnswer(AnswerKind.HTTP, HTTPStatus.OK.value)
    if exit_status != _TIMED_OUT and not output.startswith(b"port "):
        raise UnavailableError(f"the guest's HTTP probe ended with status {exit_status}", hint="see the service's log")
    return HttpAnswer(AnswerKind.NOT_HTTP if _NOT_HTTP in output else AnswerKind.NONE)
