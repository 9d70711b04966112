"""Replaces what the nodes get from the operating system and from libraries, where it is slow or would differ between runs."""

import errno
import hashlib
import logging
import os
import shutil
import stat
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import pytest
import structlog
import trio
from nacl import bindings
from nacl.exceptions import BadSignatureError

from formation.backup import parallel
from formation.backup.target import packs, rclone
from formation.backup.target.storage import Directory
from formation.core.units import GIB
from formation.testing.transport import LoopbackTransport
from tests.sim.nodes.clock import sleep

RUNNING_AS = ContextVar("running_as", default=None)
"""The hypervisor of the node process that the current task belongs to."""


class KilledError(Exception):
    """Ends a clean-up handler of a killed node."""


class Transport(LoopbackTransport):
    """Handles what arrives in its own node's context, although the sender's task delivers it."""

    async def run(self, *, task_status):
        self._context = copy_context()
        await super().run(task_status=task_status)

    def take_stream(self, *arguments):
        return self._context.copy().run(super().take_stream, *arguments)

    def take_message_soon(self, *arguments):
        self._context.copy().run(super().take_message_soon, *arguments)

    def note_connection(self, *arguments):
        self._context.copy().run(super().note_connection, *arguments)


class _InlineExecutor(Executor):
    def __init__(self, *_, **__):
        pass

    def submit(self, function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future


def _is_disk_full():
    return (hypervisor := RUNNING_AS.get()) is not None and hypervisor.is_disk_full


def _sync(fd):
    hypervisor = RUNNING_AS.get()
    if hypervisor is not None and hypervisor.cluster.disks[hypervisor.index].is_full and stat.S_ISREG(os.fstat(fd).st_mode):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _disk_usage(_path):
    free = 0 if _is_disk_full() else 150 * GIB
    return SimpleNamespace(total=200 * GIB, used=200 * GIB - free, free=free)


def _sign(message, key):
    """A hash in place of a signature. A secret key ends with its public key."""
    return hashlib.blake2b(key[-32:] + message).digest() + message


def _verify(signed, public_key):
    if _sign(signed[64:], public_key) != signed:
        raise BadSignatureError


@contextmanager
def simulated_system(on_log):
    """Yield a `MonkeyPatch`. `on_log` gets the level and the fields of each log record."""

    def log(_, level, fields):
        on_log(level, fields)
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(processors=[log], wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(trio, "sleep", sleep)
            patch.setattr(os, "fsync", _sync)
            patch.setattr(os, "fdatasync", _sync)
            patch.setattr(shutil, "disk_usage", _disk_usage)
            patch.setattr(parallel, "ThreadPoolExecutor", _InlineExecutor)
            patch.setattr(packs, "ThreadPoolExecutor", _InlineExecutor)
            patch.setattr(rclone, "DirectoryProcess", Directory)
            patch.setattr(rclone, "Watched", lambda storage: storage)
            patch.setattr(bindings, "crypto_sign", _sign)
            patch.setattr(bindings, "crypto_sign_open", _verify)
            yield patch
    finally:
        structlog.configure(**before)
