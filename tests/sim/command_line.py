"""Runs the real command line on whole nodes in virtual time."""

import importlib
import io
import pkgutil
import queue
import shlex
import sys
import time
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from threading import Event
from types import SimpleNamespace

import formation.cli
from formation.cli.actions import follow
from formation.cli.main import run_command_line
from formation.cli.vms import migrate
from formation.client.keystore import Keystore, Signer
from tests.sim.generated_names import check_command
from tests.unit.node.nodes import USER

PACKAGES = ("actions", "apps", "backups", "cluster", "compose", "vms", "volumes")


def _inline_thread(target, args=(), **_):
    return SimpleNamespace(start=partial(target, *args), is_alive=lambda: False)


class Messages(queue.Queue):
    """Polls for a VM's events, because the simulator has no endless responses."""

    def __init__(self, terminal):
        super().__init__()
        self._terminal, self._cursor = terminal, "0"

    def open(self, client, query):
        self._client, self._query = client, query
        self._read()
        self.put(None)

    def get(self, timeout):
        if self.empty():
            self._terminal.sleep(timeout)
            for event in self._read():
                self.put(event)
        return super().get(block=False)

    def _read(self):
        events = [
            each for each in self._client.events(self._query | {"since": self._cursor, "follow": "0"}) if each and each.kind
        ]
        self._cursor = events[-1].cursor if events else self._cursor
        return events


class CommandLine:
    def __init__(self, terminal, patch):
        self._terminal, self._key = terminal, USER
        for package in PACKAGES:
            for each in pkgutil.iter_modules([f"{formation.cli.__path__[0]}/{package}"], f"formation.cli.{package}."):
                if getattr(importlib.import_module(each.name), "time", None) is time:
                    patch.setattr(sys.modules[each.name], "time", terminal)
        for module in (follow, migrate):
            patch.setattr(module, "threading", SimpleNamespace(Thread=_inline_thread, Event=Event))
        patch.setattr(follow, "queue", SimpleNamespace(Queue=lambda _: Messages(terminal), Empty=queue.Empty, Full=queue.Full))
        patch.setattr(follow, "_read_events", lambda client, query, messages, _: messages.open(client, query))
        patch.setattr(Keystore, "signer", lambda _: Signer(self._key.account_id, self._key))
        patch.setattr(Keystore, "account_id", lambda _: self._key.account_id)
        patch.setattr(Keystore, "key", lambda _: self._key)

    async def run(self, line, *, key=USER, at=0, **interruption):
        """Return a command's exit status, output and messages."""
        self._key = key
        out, err = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
        with redirect_stdout(out), redirect_stderr(err):
            status = await self._terminal.run(lambda _: run_command_line(shlex.split(line)), at, **interruption)
        output, messages = out.buffer.getvalue().decode(), err.buffer.getvalue().decode()
        check_command(shlex.split(line), output, messages)
        return status, output, messages
