"""The kernel's packet filter, through the library of nft(8).

A change is all or nothing, errors come as text, and no process is started.

Rules: (1) whoever writes commands has validated each word: an unknown word where an address belongs makes the library ask DNS
for it; (2) what we wrote is believed to be there as long as nobody else wrote anything: the kernel counts the changes in a
namespace, and reading that number costs far less than reading the rules. Whatever else was done, by a person or by a process
of ours that was killed, is answered by writing all anew; (3) sockets stay open between changes: closing one waits until
no packet sees what was taken away, ten times as long as the change itself. Without root, nft(8) is run by the `keeper`.
Sources: libnftables(3); Linux, include/uapi/linux/netfilter/nf_tables.h (NFT_MSG_GETGEN).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.net.keeper_line import ask
from formation.net.namespace import within
from formation.net.netlink import Netlink, attributes_in
from formation.net.policy import Element, Policy, in_parts, write_changes, write_table

LIBRARY = "libnftables.so.1"
INSTALL_HINT = "apt install nftables"
# A tenth of a second for a thousand elements; the machine may be busy.
_PROGRAM_DEADLINE_S = 30.0
# Elements in one transaction, which without root has 208 KiB at most. A larger change is refused, and then all is written anew.
PART_COUNT_MAX = 2000
# The library has globals.
_lock = threading.Lock()
# NETLINK_NETFILTER, which Python has no name for.
_NETFILTER = 12
# NFNL_SUBSYS_NFTABLES and NFT_MSG_GETGEN; struct nfgenmsg; NFTA_GEN_ID.
_GET_GENERATION, _HEAD, _GENERATION = 10 << 8 | 16, bytes(4), 1


class PacketFilter:
    """Our table in one namespace, and what it is known to hold.

    Args:
      tunnel: the interface that leads to other nodes.
    """

    def __init__(self, namespace: Path, *, tunnel: str) -> None:
        self._namespace = namespace
        self._tunnel = tunnel
        self._policy: Policy | None = None
        self._generation = 0
        self._opened = contextlib.ExitStack()
        self._kernel: Netlink | None = None
        self._runner: Callable[[str], None] | None = None

    def close(self) -> None:
        """Let go of the namespace, which open sockets keep; the next call finds it anew. Idempotent."""
        self._opened.close()
        self._policy = self._kernel = self._runner = None

    async def policy(self) -> Policy | None:
        """What holds; None: nobody knows, for it was never written in this life, or others changed something.

        Raises:
          HostError: the kernel does not say.
        """
        if self._policy is not None and await self._read_generation() != self._generation:
            self._policy = None
        return self._policy

    async def write(self, policy: Policy) -> None:
        """Let this hold, and nothing else.

        Raises:
          HostError: the library or the kernel refuses; then all is as it was, or less is open than shall be.
        """
        self._generation = await self._read_generation()
        first, *others = in_parts(policy, PART_COUNT_MAX) if self._namespace.is_socket() else [policy]
        await self._run([write_table(first, tunnel=self._tunnel), *(write_changes(part, ()) for part in others)], policy)

    async def change(self, *, added: frozenset[Element], removed: frozenset[Element]) -> None:
        """Let this hold, too, and that no longer; to be called right after `policy` gave one.

        Raises:
          HostError: the library or the kernel refuses; then all is as it was, and `policy` gives None.
        """
        assert self._policy is not None
        await self._run([write_changes(added, removed)], self._policy - removed | added)

    async def _run(self, transactions: list[str], after: Policy) -> None:
        self._policy = None
        self._runner = self._runner or self._opened.enter_context(_open_runner(self._namespace))
        for commands in transactions:
            await trio.to_thread.run_sync(self._runner, commands)
        before, self._generation = self._generation, await self._read_generation()
        # More than ours: somebody else's came between.
        self._policy = after if self._generation == before + len(transactions) else None

    async def _read_generation(self) -> int:
        self._kernel = self._kernel or self._opened.enter_context(Netlink(self._namespace, protocol=_NETFILTER))
        (body,) = await self._kernel.ask(_GET_GENERATION, _HEAD, what="read the packet filter's generation")
        return int.from_bytes(dict(attributes_in(body[len(_HEAD) :]))[_GENERATION])


def run_commands(commands: str, *, namespace: Path) -> None:
    """Do these commands, or none of them. Blocks: a millisecond for some elements, 50 for a thousand.

    Raises:
      HostError: the library or the kernel refuses; says which command.
    """
    with _open_runner(namespace) as run:
        run(commands)


@contextlib.contextmanager
def _open_runner(namespace: Path) -> Iterator[Callable[[str], None]]:
    if namespace.is_socket():
        yield functools.partial(_run_by_keeper, namespace)
        return
    library = _load()
    with _lock, within(namespace):
        context = ctypes.c_void_p(library.nft_ctx_new(0))
    if context.value is None:
        raise HostError("the packet filter cannot be reached", hint="it needs root")

    def run(commands: str) -> None:
        # It looks interfaces up where it is.
        with _lock, within(namespace):
            if library.nft_run_cmd_from_buffer(context, commands.encode()):
                raise _refusal(library.nft_ctx_get_error_buffer(context).decode(errors="replace"))

    try:
        library.nft_ctx_buffer_output(context)
        library.nft_ctx_buffer_error(context)
        yield run
    finally:
        with _lock:
            library.nft_ctx_free(context)


def _run_by_keeper(door: Path, commands: str) -> None:
    with open(os.memfd_create("nft"), "w+b") as file:
        file.write(commands.encode())
        file.seek(0)
        try:
            status, said = ask(door, "run", ("nft", "-f", "-"), fd=file.fileno(), deadline_s=_PROGRAM_DEADLINE_S)
        except OSError as exc:
            raise HostError(f"cannot run nft: {exc.strerror or exc}", hint=INSTALL_HINT) from exc
    if status:
        raise _refusal(said)


def _refusal(said: str) -> HostError:
    why = said.strip().partition("\n")[0]
    return HostError(f"the packet filter refuses: {why}", hint="has the kernel nftables? formation doctor")


@functools.cache
def _load() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(LIBRARY)
    except OSError as exc:
        raise HostError(f"there is no {LIBRARY}", hint=INSTALL_HINT) from exc
    library.nft_ctx_new.restype = ctypes.c_void_p
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    return library
