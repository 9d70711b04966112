"""Serves a routed UDP port. Each client address is a flow with a socket or a stream of its own, as in a NAT."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from formation.core.errors import FormationError
from formation.net.ingress.control import Backend
from formation.net.ingress.datagrams import DATAGRAM_SIZE_MAX_BYTES, Datagrams

# As for an established flow in the kernel's connection tracking.
IDLE_S = 120.0
# Per port. Beyond it, the flow that has been idle longest is closed.
FLOW_COUNT_MAX = 512
# Flows on streams share the 88 streams between two nodes with TCP connections.
STREAM_FLOW_COUNT_MAX = 32
# Datagrams that wait for their flow to open.
WAITING_COUNT_MAX = 8
_EXTRA_SIZE_BYTES = 64

Open = Callable[[Backend, str], contextlib.AbstractAsyncContextManager[Datagrams]]
"""Opens a flow to a backend for a client's address, or raises `FormationError`."""


@dataclass(slots=True, kw_only=True)
class _Flow:
    backend: Backend
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    guest: Datagrams | None = None
    waiting: list[bytes] = field(default_factory=list)


async def serve_flows(listener: socket.socket, backends: Callable[[], Sequence[Backend]], open_flow: Open) -> None:
    """Relay the datagrams of a non-blocking socket that reports their destinations, until it is closed.

    Args:
      backends: returns those that may get datagrams now.
    """
    flows: dict[Any, _Flow] = {}

    def refresh(client: Any, flow: _Flow) -> None:
        flow.scope.deadline = trio.current_time() + IDLE_S
        if flows.get(client) is flow:
            flows[client] = flows.pop(client)

    def reply(client: Any, flow: _Flow, destination: Any, data: bytes) -> None:
        refresh(client, flow)
        # A client accepts a reply only from the address that it sent to.
        with contextlib.suppress(OSError):
            listener.sendmsg([data], destination, 0, client)

    async def run(client: Any, flow: _Flow, destination: Any) -> None:
        with flow.scope, contextlib.suppress(FormationError):
            async with open_flow(flow.backend, client[0]) as flow.guest:
                while flow.waiting:
                    flow.guest.send_nowait(flow.waiting.pop(0))
                await flow.guest.run(partial(reply, client, flow, destination))
        if flows.get(client) is flow:
            del flows[client]

    async with trio.open_nursery() as nursery:
        while listener.fileno() >= 0:
            await trio.lowlevel.wait_readable(listener.fileno())
            try:
                data, destination, _, client = listener.recvmsg(DATAGRAM_SIZE_MAX_BYTES, _EXTRA_SIZE_BYTES)
            except OSError:
                continue
            current, flow = backends(), flows.get(client)
            if flow is not None and flow.backend not in current:
                flows.pop(client).scope.cancel()
            if client not in flows and current:
                while len(flows) >= (FLOW_COUNT_MAX if current[0].direct else STREAM_FLOW_COUNT_MAX):
                    flows.pop(next(iter(flows))).scope.cancel()
                flows[client] = _Flow(backend=current[hash(client) % len(current)])
                nursery.start_soon(run, client, flows[client], destination)
            if (flow := flows.get(client)) is not None:
                refresh(client, flow)
                if flow.guest is not None:
                    flow.guest.send_nowait(data)
                elif len(flow.waiting) < WAITING_COUNT_MAX:
                    flow.waiting.append(data)
