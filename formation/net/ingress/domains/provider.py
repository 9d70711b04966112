"""Changes DNS records in a child process, so that the node never loads dns-lexicon. The credentials go through a pipe."""

from __future__ import annotations

import signal
import subprocess
import sys
from typing import Literal

import msgspec
import trio

from formation.core.errors import HostError, UsageError
from formation.net.ingress.domains.store import Domain


class ProviderError(HostError):
    """A DNS provider did not carry out a change. Neither the message nor the hint contains a credential."""


class Change(msgspec.Struct, frozen=True):
    """The creation or deletion of a record."""

    action: Literal["create", "delete"]
    kind: Literal["A", "CNAME", "TXT"]
    name: str
    value: str = ""
    """Empty deletes all records of this name and kind."""


class _Failure(msgspec.Struct, frozen=True):
    cause: str
    hint: str
    is_usage: bool = False


async def change_records(domain: Domain, *changes: Change) -> None:
    """Apply changes in order. The worker limits its own time.

    Raises:
      UsageError: the provider, or one of its options, is unknown.
      ProviderError: a change has failed.
    """
    command = (sys.executable, "-P", "-m", "formation.net.ingress.domains.provider_worker")
    request = msgspec.json.encode({"domain": domain, "changes": changes})
    operation = f"cannot change the DNS records of {domain.name}"
    try:
        done = await trio.run_process(command, stdin=request, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
    except OSError as exc:
        raise ProviderError(f"{operation}: cannot start a process: {exc.strerror}", hint="formation doctor") from exc
    if done.returncode == -signal.SIGALRM:
        raise ProviderError(f"{operation}: the provider did not respond in time", hint="check this machine's connection")
    if done.returncode:
        raise ProviderError(f"{operation}: dns-lexicon ended with status {done.returncode}", hint="reinstall Formation")
    if done.stdout:
        failure = msgspec.json.decode(done.stdout, type=_Failure)
        raise (UsageError if failure.is_usage else ProviderError)(f"{operation}: {failure.cause}", hint=failure.hint)
