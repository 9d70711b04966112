"""Calls a URL in a child process, so that the node never loads Apprise. The URL goes through a pipe, and no file is written."""

from __future__ import annotations

import signal
import subprocess
import sys

import msgspec
import trio


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """One message or heartbeat."""

    url: str
    is_heartbeat: bool = False
    is_check: bool = False
    """Only validate the URL."""
    title: str = ""
    body: str = ""
    level: str = "info"
    """`info`, `success` or `failure`, as in Apprise."""


async def send(call: Call) -> str:
    """Return why the call failed, without any part of its URL; empty on success. The worker limits its own time."""
    command = (sys.executable, "-P", "-m", "formation.node.owner.send_worker")
    try:
        done = await trio.run_process(
            command, stdin=msgspec.json.encode(call), capture_stdout=True, stderr=subprocess.DEVNULL, check=False
        )
    except OSError as exc:
        return f"the sending process could not be started: {exc.strerror}"
    if done.returncode == -signal.SIGALRM:
        return "the service did not respond in time"
    return f"the sending process ended with status {done.returncode}" if done.returncode else done.stdout.decode()
