"""Manages nftables rules through libnftables, in atomic transactions and without starting a process.

Rules: (1) callers must validate every token, because the library resolves an unknown token in an address position through DNS;
(2) the written policy is assumed intact while the namespace's generation counter is unchanged, which is far cheaper to read
than the rules, and any foreign change causes a full rewrite; (3) sockets stay open, because closing one waits for in-flight
packets, which takes ten times as long as a change. Without root, the namespace helper runs nft(8).

Sources: libnftables(3); Linux, include/uapi/linux/netfilter/nf_tables.h (NFT_MSG_GETGEN).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.linux.packages import install_hint
from formation.core.linux.syscalls import memfd_create
from formation.net.config.firewall import Element, Policy, in_parts, write_changes, write_table
from formation.net.host.visitor_copy import copy_rule
from formation.net.linux.namespace import within
from formation.net.linux.netlink import Netlink, attributes_in
from formation.net.linux.netns_client import request_helper

LIBRARY = "libnftables.so.1"
INSTALL_HINT = install_hint("nft")
# A thousand elements take 0.1 s, but the machine may be busy.
_PROGRAM_DEADLINE_S = 30.0
# Elements per transaction, which is limited to 208 KiB without root. A larger change fails and causes a full rewrite.
PART_COUNT_MAX = 2000
# The library has global state.
_lock = threading.Lock()
# NETLINK_NETFILTER, which the socket module does not define.
_NETFILTER = 12
# NFNL_SUBSYS_NFTABLES and NFT_MSG_GETGEN; struct nfgenmsg; NFTA_GEN_ID.
_GET_GENERATION, _HEAD, _GENERATION = 10 << 8 | 16, bytes(4), 1
# NFT_MSG_NEWRULE; NLM_F_CREATE.
_NEW_RULE, _CREATE = 10 << 8 | 6, 0x400


class PacketFilter:
    """Formation's nftables table in one namespace, and its known content.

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
        """Close the sockets, which keep the namespace alive. The next call reopens them. Idempotent."""
        self._opened.close()
        self._policy = self._kernel = self._runner = None

    async def policy(self) -> Policy | None:
        """Return the active policy, or None if this process has not written it or something else changed the rules.

        Raises:
          HostError: the generation counter cannot be read.
        """
        if self._policy is not None and await self._read_generation() != self._generation:
            self._policy = None
        return self._policy

    async def write(self, policy: Policy) -> None:
        """Replace the whole policy.

        Raises:
          HostError: the change was rejected; the rules are then unchanged or stricter than intended.
        """
        self._generation = await self._read_generation()
        is_rootless = self._namespace.is_socket()
        first, *others = in_parts(policy, PART_COUNT_MAX) if is_rootless else [policy]
        table = functools.partial(write_table, first, tunnel=self._tunnel, is_rootless=is_rootless)
        additions: list[str | bytes] = [*(write_changes(part, ()) for part in others), copy_rule(uses_nat=is_rootless)]
        try:
            await self._run([table(), *additions], policy)
        except HostError:
            # The kernel may lack the module nft_reject_inet.
            await self._run([table(may_reject=False), *additions], policy)

    async def change(self, *, added: frozenset[Element], removed: frozenset[Element]) -> None:
        """Add and remove elements. Call this only directly after `policy` returned a policy.

        Raises:
          HostError: the change was rejected; the rules are unchanged, and `policy` returns None.
        """
        assert self._policy is not None
        await self._run([write_changes(added, removed)], self._policy - removed | added)

    async def _run(self, transactions: list[str | bytes], after: Policy) -> None:
        """Run commands, or add encoded rules."""
        self._policy = None
        self._runner = self._runner or self._opened.enter_context(_open_runner(self._namespace))
        for commands in transactions:
            if isinstance(commands, str):
                await trio.to_thread.run_sync(self._runner, commands)
            else:
                await self._netlink().request(_NEW_RULE, commands, flags=_CREATE, what="add a rule", is_transaction=True)
        before, self._generation = self._generation, await self._read_generation()
        # A larger increase means that something else changed the rules in between.
        self._policy = after if self._generation == before + len(transactions) else None

    def _netlink(self) -> Netlink:
        self._kernel = self._kernel or self._opened.enter_context(Netlink(self._namespace, protocol=_NETFILTER))
        return self._kernel

    async def _read_generation(self) -> int:
        (body,) = await self._netlink().request(_GET_GENERATION, _HEAD, what="read the packet filter's generation")
        return int.from_bytes(dict(attributes_in(body[len(_HEAD) :]))[_GENERATION])


def run_commands(commands: str, *, namespace: Path) -> None:
    """Run commands atomically. Blocks for 1 ms with a few elements, and for 50 ms with a thousand.

    Raises:
      HostError: the library or the kernel rejected a command.
    """
    with _open_runner(namespace) as run:
        run(commands)


@contextlib.contextmanager
def _open_runner(namespace: Path) -> Iterator[Callable[[str], None]]:
    if namespace.is_socket():
        yield functools.partial(_run_in_helper, namespace)
        return
    library = _load()
    with _lock, within(namespace):
        context = ctypes.c_void_p(library.nft_ctx_new(0))
    if context.value is None:
        raise HostError("cannot access nftables", hint="run as root")

    def run(commands: str) -> None:
        # The library resolves interface names in the current namespace.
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


def _run_in_helper(control_socket: Path, commands: str) -> None:
    with open(memfd_create("nft"), "w+b") as file:
        file.write(commands.encode())
        file.seek(0)
        try:
            status, said = request_helper(
                control_socket, "run", ("nft", "-f", "-"), fd=file.fileno(), deadline_s=_PROGRAM_DEADLINE_S
            )
        except OSError as exc:
            raise HostError(f"cannot run nft: {exc.strerror or exc}", hint=INSTALL_HINT) from exc
    if status:
        raise _refusal(said)


def _refusal(said: str) -> HostError:
    why = said.strip().partition("\n")[0]
    return HostError(f"nftables rejected the rules: {why}", hint="check that the kernel supports nftables: formation doctor")


@functools.cache
def _load() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(LIBRARY)
    except OSError as exc:
        raise HostError(f"{LIBRARY} is not installed", hint=INSTALL_HINT) from exc
    library.nft_ctx_new.restype = ctypes.c_void_p
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    return library
