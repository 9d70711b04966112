"""Starts and stops a node.

Start-up locks the data directory, then starts the features' tasks in the order of `wiring.features`. The API socket
appears only when the node can serve requests.

SIGTERM or SIGINT cancels all services, which must stop within DRAIN_DEADLINE_S. Guests keep running. A second signal exits at
once, which is safe because the store survives crashes.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError, UsageError
from formation.core.files.departure import DEPARTURE_FILE_NAME
from formation.core.linux.heap import GC_THRESHOLD, tune_allocator
from formation.net.home_address.kernel import KernelAddresses
from formation.net.host.cleanup import remove_end, unused_ends
from formation.net.ingress.haproxy.process import stop_all
from formation.node.identity import prepare_data_dir
from formation.node.restart import list_children, reap, stop_for_restart
from formation.node.settings import NodeSettings
from formation.node.systemd import Supervisor, find_supervisor
from formation.node.wiring.adapters import build_node
from formation.node.wiring.node import Node
from formation.supervision import Service, Task, start_tasks
from formation.vmm.disks.catalog import DiskCatalog
from formation.vmm.hypervisor.host_shutdown import Ends, shut_down_guests

log = structlog.get_logger(__name__)

DRAIN_DEADLINE_S = 8.0
# How often the node checks whether it is to leave its cluster. An operator is waiting for this too.
DEPARTURE_POLL_S = 1.0
# Anyone who could write to the images or the cache could choose what guests run.
_UMASK_MIN = 0o022
_END_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# Each commit switches to a thread and back, and each switch can wait this long for the GIL. The default of 5 ms would dominate
# write latency under load.
_SWITCH_INTERVAL_S = 0.0005


async def run_node(settings: NodeSettings, *, on_ready: Callable[[Node], None] | None = None) -> bool:
    """Run a node until it receives SIGTERM or SIGINT. Return True if it stopped by itself, to be started again.

    Raises:
      UsageError, HostError, ConflictError: the node cannot start.
    """
    gc.set_threshold(GC_THRESHOLD)
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    tune_allocator()
    os.umask(os.umask(_UMASK_MIN) | _UMASK_MIN)
    supervisor, inherited = find_supervisor(), list_children()
    prepare_data_dir(settings.data_dir)
    with _directory_lock(settings.data_dir):
        departure = settings.data_dir / DEPARTURE_FILE_NAME
        if departure.exists():
            raise UsageError("this node has begun to leave its cluster", hint="finish that with formation cluster leave")
        node = await build_node(settings)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_end_on_signal, nursery.cancel_scope)
            nursery.start_soon(stop_for_restart, node.state.lineage.switched, settings)
            for pid in inherited:
                nursery.start_soon(reap, pid)
            nursery.start_soon(_end_on_departure, departure)
            try:
                await _serve(node, supervisor, on_ready)
            finally:
                log.info("node.stopped", name=settings.name)
    return node.state.lineage.switched.is_set()


async def _serve(node: Node, supervisor: Supervisor, on_ready: Callable[[Node], None] | None) -> None:
    node.faults.collect_everywhere()
    async with trio.open_nursery() as nursery:
        # Other nodes on this machine must stop forwarding this one's ports before any of its VMs starts.
        await Service("neighbouring nodes", node.network.routed.meet_neighbours).start(nursery)
        await start_tasks(nursery, node.tasks())
        await start_tasks(nursery, node.host_tasks())
        gc.collect()
        gc.freeze()
        log.info("node.ready", name=node.settings.name, node_id=node.key.node_id, api=str(node.settings.api_socket))
        supervisor.notify("READY=1")
        await Task("watchdog", supervisor.keep_alive).start(nursery)
        if on_ready is not None:
            on_ready(node)


async def end_guests(settings: NodeSettings) -> Ends:
    """Shut down the guests and the HAProxy that a stopped node has left running, and give up its home address.

    Raises:
      ConflictError: the node is running.
      HostError: the data directory or the hypervisor cannot be used.
    """
    prepare_data_dir(settings.data_dir)
    with _directory_lock(settings.data_dir, hint="stop the node first, or it would restart its guests"):
        stop_all(settings.data_dir / "net")
        dependents = None
        # An unreadable catalog only costs the order.
        with contextlib.suppress(FormationError):
            dependents = DiskCatalog(settings.data_dir / "vms").dependents()
        ends = await shut_down_guests(settings.data_dir, dependents)
        # The kernel path would otherwise keep the guests' ports from other processes.
        with contextlib.suppress(HostError):
            for unused in unused_ends() if os.geteuid() == 0 else ():
                remove_end(unused.name)
        with contextlib.suppress(HostError):
            await KernelAddresses(settings.data_dir).drop_others()
        return ends


async def _end_on_signal(scope: trio.CancelScope) -> None:
    with trio.open_signal_receiver(*_END_SIGNALS) as signals:
        number = await anext(aiter(signals))
    log.info("node.draining", signal=signal.Signals(number).name)
    # Plain signal handlers work even if a service blocks the event loop.
    for each in _END_SIGNALS:
        signal.signal(each, _end_now)
    # Exit at the deadline even if a service hangs.
    signal.signal(signal.SIGALRM, _drain_overdue)
    signal.setitimer(signal.ITIMER_REAL, DRAIN_DEADLINE_S)
    scope.cancel()


async def _end_on_departure(path: Path) -> None:
    """Stop as on SIGTERM once `formation cluster leave` has created this file. systemd does not restart after that."""
    while not await trio.Path(path).exists():  # noqa: ASYNC110 - another process creates the file
        await trio.sleep(DEPARTURE_POLL_S)
    signal.raise_signal(signal.SIGTERM)


def _end_now(number: int, _frame: object) -> None:
    os._exit(128 + number)


def _drain_overdue(_signal: int, _frame: object) -> None:
    os.write(2, b"formation: shutdown timed out, exiting now (the store is crash-safe)\n")
    os._exit(1)


@contextlib.contextmanager
def _directory_lock(
    data_dir: Path, *, hint: str = "stop that node, or choose another directory with --data-dir"
) -> Iterator[None]:
    """Lock the data directory exclusively. The kernel releases the lock when the process exits."""
    with open(os.open(data_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as exc:
            raise ConflictError(f"another node is running in {data_dir}", hint=hint) from exc
        yield
