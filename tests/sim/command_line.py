"""Runs the real command line on whole nodes in virtual time. It has no event stream there, so it polls."""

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
from formation.cli.vm import migrate
from formation.client.keystore import Keystore, Signer
from tests.unit.node.nodes import USER

PACKAGES = ("actions", "apps", "compose", "storage", "vm")


def _inline_thread(target, args=(), **_):
    return SimpleNamespace(start=partial(target, *args), is_alive=lambda: False)


class CommandLine:
    def __init__(self, terminal, patch):
        class Messages(queue.Queue):
            def get(self, timeout):
                if self.empty():
                    terminal.sleep(timeout)
                return super().get(block=False)

        self._terminal, self._key = terminal, USER
        for package in PACKAGES:
            for each in pkgutil.iter_modules([f"{formation.cli.__path__[0]}/{package}"], f"formation.cli.{package}."):
                if getattr(importlib.import_module(each.name), "time", None) is time:
                    patch.setattr(sys.modules[each.name], "time", terminal)
        for module in (follow, migrate):
            patch.setattr(module, "threading", SimpleNamespace(Thread=_inline_thread, Event=Event))
        patch.setattr(follow, "queue", SimpleNamespace(Queue=Messages, Empty=queue.Empty, Full=queue.Full))
        patch.setattr(follow, "read_events", lambda *_, **__: ())
        patch.setattr(Keystore, "signer", lambda _: Signer(self._key.account_id, self._key))
        patch.setattr(Keystore, "account_id", lambda _: self._key.account_id)

    async def run(self, line, *, key=USER):
        """Return a command's exit status, output and messages."""
        self._key = key
        out, err = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
        with redirect_stdout(out), redirect_stderr(err):
            status = await self._terminal.run(lambda _: run_command_line(shlex.split(line)), 0)
        return status, out.buffer.getvalue().decode(), err.buffer.getvalue().decode()
