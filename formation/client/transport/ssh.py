"""Connections to a node through the user's `ssh`. All clients of one address in a process share one login."""

from __future__ import annotations

import copy
import json
import os
import shlex
import socket
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from formation.client.connections import CURRENT_TRACKER
from formation.client.transport.channels import Channel
from formation.client.transport.remote import fingerprint
from formation.client.transport.ssh_address import SshAddress
from formation.client.transport.ssh_process import LOGIN_TIMEOUT_S, SshProcess
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError

if TYPE_CHECKING:
    from formation.core.crypto.keys import KeyPair

# Callers poll and retry several times a second, and servers ban an address that fails to log in so often.
RETRY_PAUSE_S = 2.0
DENIED_PAUSE_S = 300.0
_ANSWER_TIMEOUT_S = 30.0
# Three small files and a path.
_ANSWER_SIZE_MAX_BYTES = 32 * 1024

_links: weakref.WeakValueDictionary[tuple[int, SshAddress], SshLink] = weakref.WeakValueDictionary()
_links_lock = threading.Lock()


def link_to(address: SshAddress, *, may_ask: bool) -> SshLink:
    """Return this process's link to an address, without logging in. Its ssh ends when nothing refers to the link."""
    with _links_lock:
        return _links.setdefault((os.getpid(), address), SshLink(address, may_ask=may_ask))


class SshLink:
    """Logs in when it is first used, and again after the session was lost. Methods raise FormationError."""

    def __init__(self, address: SshAddress, *, may_ask: bool) -> None:
        self.address, self._may_ask = address, may_ask
        self._lock = threading.Lock()
        self._process: SshProcess | None = None
        self._close: Callable[[], object] = lambda: None
        self._failure: FormationError | None = None
        self._retry_at_s = 0.0

    def log_in(self, timeout_s: float | None = None) -> SshProcess:
        """Return the session, which is started if need be."""
        with self._lock:
            lost = None if self._process is None else self._process.failure
            if self._process is not None and lost is None:
                return self._process
            if self._failure is None or time.monotonic() >= self._retry_at_s:
                try:
                    # A second prompt would appear amid the command's output, or compete with it for the keyboard.
                    may_ask = self._may_ask and lost is None
                    self._process = SshProcess(self.address, may_ask=may_ask, timeout_s=timeout_s or LOGIN_TIMEOUT_S)
                except FormationError as exc:
                    is_denied, tracker = isinstance(exc, DeniedError), CURRENT_TRACKER.get()
                    self._failure = lost if is_denied and lost is not None else copy.copy(exc)
                    if tracker is None or not tracker.is_over:
                        self._retry_at_s = time.monotonic() + (DENIED_PAUSE_S if is_denied else RETRY_PAUSE_S)
                else:
                    self._close()
                    self._close = weakref.finalize(self, self._process.close)
                    return self._process
            raise copy.copy(self._failure)

    def connect(self, target: str, timeout_s: float | None) -> socket.socket:
        """Return a connection to one of the targets of `remote.py`. A failure at the far end is raised by `recv`."""
        process = self.log_in()
        ours, theirs = socket.socketpair()
        connection = _ChannelSocket(fileno=ours.detach())
        connection.settimeout(timeout_s)
        connection.origin = (self, process, process.channels.open(target, theirs), target)
        return connection

    def read_key_files(self) -> dict[str, str]:
        """Return the `path` and `text` of the account key that the login can read, its `account_id` and its `saved` mark."""
        found, names = self._ask("key"), ("path", "text", "account_id", "saved")
        return {name: str(found.get(name, "")) if isinstance(found, dict) else "" for name in names}

    def has_other_key(self, key: KeyPair) -> bool:
        """Whether the login has an account key, and a different one. Neither key is transferred."""
        with suppress(FormationError):
            return self._ask("fingerprint") not in (fingerprint(key.seed.hex()), fingerprint(key.public_key.hex()))
        return False

    def _ask(self, target: str) -> Any:
        answer = b""
        try:
            with self.connect(target, _ANSWER_TIMEOUT_S) as connection:
                while data := connection.recv(_ANSWER_SIZE_MAX_BYTES - len(answer)):
                    answer += data
            return json.loads(answer)
        except (OSError, ValueError, RecursionError) as exc:
            hint = f"check that this returns at once: {self.address.command} true"
            raise UnavailableError(f"cannot read the account key on {self.address.host}", hint=hint) from exc


class _ChannelSocket(socket.socket):
    """The client's end of a channel. It keeps its link alive, and says why the channel has ended."""

    origin: tuple[SshLink, SshProcess, Channel, str] | None = None

    def recv(self, size_bytes: int, flags: int = 0, /) -> bytes:
        with suppress(ConnectionResetError):
            if data := super().recv(size_bytes, flags):
                return data
        if self.origin is not None:
            link, process, channel, target = self.origin
            if channel.is_lost and process.failure is not None:
                raise copy.copy(process.failure)
            if channel.failure:
                raise _error_of(link.address, target, channel.failure)
        return b""

    def close(self) -> None:
        super().close()
        self.origin = None


def _error_of(address: SshAddress, target: str, failure: str) -> FormationError:
    (code, _, path), host = failure[:1000].partition(" "), address.host
    if target == "key" and code == "EACCES":
        # After a rotation, the account's id is in a file of its own.
        cat = shlex.join(["sudo", "cat", str(PurePosixPath(path).parent / "account.id"), path])
        return NotFoundError(
            f"this machine has no account key, and your login on {host} may not read {path}",
            hint=f"copy it once: {address.command} {shlex.quote(f'{cat} 2>/dev/null')} | formation key restore -",
        )
    if target == "key":
        hint = "log in as the user who ran formation init there, or create an account with formation key new"
        return NotFoundError(f"this machine has no account key, and your login on {host} has none either", hint=hint)
    if code == "EACCES":
        return DeniedError(
            f"your login on {host} may not use the node's socket {path}",
            hint="log in as the user who runs the node, or for root's service run this there: sudo adduser $USER formation",
        )
    if code in ("ENOENT", "ECONNREFUSED") and target == "api":
        return UnavailableError(
            f"no node is running on {host}: nothing listens at {path}",
            hint="start it there, log in as the user who runs it, or name its socket: ssh://USER@HOST/PATH/node.sock",
        )
    return UnavailableError(f"cannot connect to {path or target} on {host}: {code}", hint="see the node's log there")
