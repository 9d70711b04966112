"""Starts and stops a node.

Start-up locks the data directory, then starts the services from the bottom layer up, each after the previous one is ready: p2p,
state, images, mesh, VMs, dispatch, DNS and the API. The API socket therefore appears only when the node can serve requests.

SIGTERM or SIGINT cancels all services, which must stop within DRAIN_DEADLINE_S. Guests keep running. A second signal exits at
once, which is safe because the store survives crashes.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import platform
import re
import secrets
import signal
import socket
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
import trio
from hypercorn.config import Config
from hypercorn.trio import serve

from formation import __version__
from formation.core.clock import NS_PER_S
from formation.core.crypto.keys import read_secret_file
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, UnavailableError, UsageError
from formation.core.event import NodeAdvertised
from formation.core.files.atomic_write import replace_durably
from formation.core.files.departure import DEPARTURE_FILE_NAME
from formation.core.files.text_file import decode_text
from formation.core.linux.heap import return_memory_when_idle, tune_allocator
from formation.core.linux.host_addresses import AddressWatch, host_addresses
from formation.core.linux.listen_host import ListenHost, wait_for_change
from formation.core.spec.architectures import MACHINE_LABEL, with_offer
from formation.net.config.firewall import DNS_PORT
from formation.net.config.ipam import NAME_SERVER_IPV4
from formation.net.dns.server import DnsService
from formation.net.host.cleanup import remove_end, unused_ends
from formation.net.host.resolver import machine_resolvers
from formation.net.ingress.haproxy.process import stop_all
from formation.net.linux.namespace import serve_in
from formation.node.api.app import make_api
from formation.node.bulk import SOCKET_NAME, BulkServer, view_reads
from formation.node.cluster.advertise import advertise_changes, propose_ipv4_range
from formation.node.cluster.dial_out import DialOut
from formation.node.cluster.owner_keys import OwnerKeys
from formation.node.cluster.proposer import Proposer
from formation.node.cluster.restart import list_children, reap, restore_socket_access, stop_for_restart
from formation.node.dashboard.server import Dashboard
from formation.node.http.auth import RemoteAuth
from formation.node.http.caller import Application, LocalAuth
from formation.node.http.certificate import check_certificate, own_certificate
from formation.node.http.connection import use_connections
from formation.node.http.problem import first_error
from formation.node.identity import prepare_data_dir
from formation.node.settings import NodeSettings, split_host_port
from formation.node.sharing.space import claim_free_space
from formation.node.systemd import find_supervisor
from formation.node.wiring import Node, build_node
from formation.p2p.transport import TaskStatus
from formation.vmm.disks.catalog import DiskCatalog
from formation.vmm.hypervisor.host_shutdown import Ends, shut_down_guests

log = structlog.get_logger(__name__)

DRAIN_DEADLINE_S = 8.0
API_DRAIN_S = 1.0
# A TLS handshake takes two round trips. This limits how long an idle client can hold a socket.
HANDSHAKE_TIMEOUT_S = 10.0
# How often a follower checks whether it has been admitted. An operator is usually waiting for this.
ADMISSION_POLL_S = 1.0
# How often the node checks whether it is to leave its cluster. An operator is waiting for this too.
DEPARTURE_POLL_S = 1.0
# Retry interval for the node's advertisement. Until it succeeds, peers know the node only by its id.
ADVERTISE_RETRY_S = 5.0
# The public address may change some time after the machine's own. Longer than a retry and a lookup of `ListenHost`.
API_NAMES_POLL_S = 30.0
# The socket's mode (0600) controls access to the API.
_SOCKET_UMASK = 0o177
# Anyone who could write to the images or the cache could choose what guests run.
_UMASK_MIN = 0o022
_TOKEN_FILE_NAME = "api.token"  # noqa: S105 - its file's name
_ANY_ADDRESS = ("", "0.0.0.0", "::")  # noqa: S104 - only compared with
_END_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# Operators may write their own token, but a shorter one could be guessed.
TOKEN_SIZE_MIN = 16
# A longer token would not fit into a request header.
_TOKEN_FILE_SIZE_MAX_BYTES = 64 * 1024
_TOKEN_FORM = re.compile(rf"[!-~]{{{TOKEN_SIZE_MIN},256}}")
# The default threshold costs up to a third of the state layer's throughput (52-68k instead of 70-78k operations per second).
# Long-lived objects are also frozen after start-up.
_GC_THRESHOLD = 100_000
# Each commit switches to a thread and back, and each switch can wait this long for the GIL. The default of 5 ms would dominate
# write latency under load.
_SWITCH_INTERVAL_S = 0.0005


async def run_node(settings: NodeSettings, *, on_ready: Callable[[Node], None] | None = None) -> bool:
    """Run a node until it receives SIGTERM or SIGINT. Return True if it stopped by itself, to be started again.

    Raises:
      UsageError, HostError, ConflictError: the node cannot start.
    """
    gc.set_threshold(_GC_THRESHOLD)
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
                async with trio.open_nursery() as services:
                    await services.start(node.reads.routed.meet_neighbours)
                    await start_services(services, node)
                    services.start_soon(claim_free_space, settings, node.vmm)
                    await _start_listeners(services, node)
                    gc.collect()
                    gc.freeze()
                    services.start_soon(return_memory_when_idle)
                    log.info("node.ready", name=settings.name, node_id=node.key.node_id, api=str(settings.api_socket))
                    supervisor.notify("READY=1")
                    services.start_soon(supervisor.keep_alive)
                    if on_ready is not None:
                        on_ready(node)
            finally:
                log.info("node.stopped", name=settings.name)
    return node.state.lineage.switched.is_set()


async def end_guests(settings: NodeSettings) -> Ends:
    """Shut down the guests and the HAProxy that a stopped node has left running.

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
        return ends


async def start_services(services: trio.Nursery, node: Node) -> None:
    """Start the services that do their I/O through the adapters of `assemble`, and so also run in the simulator."""
    addresses: tuple[str, ...] = await services.start(node.p2p.run)
    log.info("p2p.listening", addresses=list(addresses))
    await services.start(node.state.run)
    await services.start(node.pack.run)
    # Load the rules before starting the mesh, or it would briefly allow what they deny and cut off the ingress.
    await services.start(node.networks_feed.run)
    await services.start(node.names_feed.run)
    await services.start(node.rotation.run)
    await services.start(node.mesh.run)
    await services.start(node.net.run)
    await services.start(node.vmm.run)
    services.start_soon(node.dispatch.run)
    services.start_soon(node.targets.run)
    services.start_soon(_advertise, node)
    services.start_soon(advertise_changes, node.reads)
    services.start_soon(propose_ipv4_range, node.reads)
    services.start_soon(Proposer(node.reads).run)
    services.start_soon(node.reads.owners.run)
    services.start_soon(node.reads.notifier.run)


async def _start_listeners(services: trio.Nursery, node: Node) -> None:
    await services.start(node.dns.run)
    await services.start(node.host_dns.run, node.dns.places)
    services.start_soon(_serve_mesh_dns, node)
    services.start_soon(OwnerKeys(node.reads).run)
    services.start_soon(DialOut(node.reads).run)
    if node.settings.port_mapping:
        services.start_soon(node.p2p.map_ports, lambda: 0 if node.mesh.end is None else node.mesh.end.port)
    bulk = BulkServer(state=node.state, reads=view_reads(lambda: node.state.view), path=node.settings.data_dir / SOCKET_NAME)
    await services.start(bulk.run)
    await _start_api(services, node)
    await node.rotation.wait_heard({vm.placement.node_id for vm in node.state.view.vms() if vm.placement is not None})
    # Start these last, so that a published port cannot take one of the node's own.
    await services.start(node.ingress.run)
    services.start_soon(node.reads.routed.run)
    if node.reads.local_names is not None:
        services.start_soon(node.reads.local_names.run)


async def _serve_mesh_dns(node: Node) -> None:
    """Serve DNS to this node's VMs and devices on the mesh."""
    mesh, settings = node.mesh, node.settings.dns
    if mesh.namespace is None:
        return
    addresses = (mesh.name_server, str(NAME_SERVER_IPV4), mesh.node_address(node.key.node_id))
    places, zone = tuple((address, DNS_PORT) for address in addresses), node.dns.zone
    settings = replace(settings, listen=places, must_listen=False, default_resolvers=machine_resolvers)
    names = DnsService(zone, settings, namespace=mesh.namespace, scope_of=lambda host: zone.scopes.of(mesh.client_at(host)))
    await serve_in(mesh.namespace, names.run)


async def _advertise(node: Node) -> None:
    """Publish this node's record if it differs from the one in the replicated state."""
    settings = node.settings
    if not node.state.status().may_write:
        log.info("node.observes", reason="this node is neither a voter nor admitted, so it only replicates the state")
    while not node.state.status().may_write:  # noqa: ASYNC110 - no event says so: it may come with a snapshot
        await trio.sleep(ADMISSION_POLL_S)
    labels = {MACHINE_LABEL: platform.machine(), **settings.labels, **node.vmm.labels, **node.mesh.labels}
    event = NodeAdvertised(
        name=settings.name,
        addresses=node.p2p.local_addresses(),
        public_address=node.net.public_address,
        capacity=node.vmm.capacity,
        hypervisor=node.reads.advertised_hypervisor,
        version=__version__,
        cordon=node.vmm.cordon,
        labels=with_offer(labels, settings.architecture.name),
        mesh=node.mesh.end,
    )
    known = node.state.view.node(node.key.node_id)
    if known is None or any(getattr(known, field) != getattr(event, field) for field in event.__struct_fields__):
        await _publish(node, event)


async def _publish(node: Node, event: NodeAdvertised) -> None:
    while True:
        try:
            await node.state.append_event(event, node.key.node_id)
        except (UnavailableError, DeniedError) as exc:
            # The outbox is full, a snapshot was installed, or the lane was closed. None of these should stop the node.
            log.info("node.untold", reason=exc.message)
            await trio.sleep(ADVERTISE_RETRY_S)
        else:
            return


async def _start_api(services: trio.Nursery, node: Node) -> None:
    dashboard = Dashboard()
    dashboard.listen_with(partial(listen_for_browsers, services))
    services.start_soon(dashboard.history.run, node.reads)
    app = make_api(node, dashboard)
    path = node.settings.api_socket
    with _listen_errors(str(path)):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        remove_stale_socket(path)
        await services.start(partial(_serve_socket, LocalAuth(app), path))
    restore_socket_access(path, node.settings.data_dir)
    if node.settings.api_tcp:
        log.info("api.listening", address=await start_remote_api(services, node, app))


async def start_remote_api(services: trio.Nursery, node: Node, app: Application) -> str:
    """Serve the API on TCP, and return the address to use in a client context.

    Raises:
      HostError, UsageError: the address, certificate or token cannot be used.
    """
    settings = node.settings
    authenticated = RemoteAuth(
        app,
        node_id=node.key.node_id,
        token=api_token(settings.data_dir),
        operators=settings.operators,
        admins=settings.admins,
        users=settings.users,
        key_of=lambda account_id: node.state.replica.state.accounts.key_in_force(account_id),
        now_s=lambda: node.reads.clock.now_ns() // NS_PER_S,
        checked=node.state.checked,
        is_invited=lambda account_id: node.reads.devices.invited(account_id) is not None,
    )
    address = await services.start(_keep_remote_api, node, authenticated)
    return f"{address}#{node.key.node_id}"


async def _keep_remote_api(node: Node, app: Application, *, task_status: TaskStatus[str]) -> None:
    """Serve on `api_tcp`, and start again whenever the address to bind or the certificate's names change."""
    host, port = split_host_port(node.settings.api_tcp)
    place, status = ListenHost(host or _ANY_ADDRESS[1], socket.AF_INET), task_status

    def wanted() -> tuple[tuple[str, ...], set[str]]:
        names = {host, node.net.public_address, *(place.bound if place.notice else ())}
        return place.bound[:1], names.difference(_ANY_ADDRESS)

    with AddressWatch() as watch:
        await place.refresh(watch.current)
        while True:
            (bound, names), address = wanted(), f"https://{node.settings.api_tcp}"
            if place.notice:
                log.warning("api.listen_differs", reason=place.notice, hint="correct node.api_tcp, or use 0.0.0.0 there")
            try:
                async with trio.open_nursery() as server:
                    if bound:
                        address = await _serve_tls(server, node, app, f"{bound[0]}:{port}", names)
                        port = int(address.rpartition(":")[2])
                    status.started(address)
                    status = trio.TASK_STATUS_IGNORED
                    while wanted() == (bound, names):
                        with trio.move_on_after(API_NAMES_POLL_S):
                            await wait_for_change(watch, (place,))
                            await place.refresh(watch.current)
                    server.cancel_scope.cancel()
            except ExceptionGroup as group:
                if not isinstance(error := group.exceptions[0], FormationError):
                    raise
                if status is task_status:
                    raise error from error.__cause__
                log.warning("api.not_listening", reason=error.message, hint=error.hint)
                await trio.sleep(API_NAMES_POLL_S)
                await place.refresh(host_addresses())


async def _serve_tls(nursery: trio.Nursery, node: Node, app: Application, bind: str, names: set[str]) -> str:
    settings, config = node.settings, _http_config(bind)
    certificate = settings.api_certificate or own_certificate(settings.data_dir, node.key, names)
    check_certificate(certificate)
    config.certfile = config.keyfile = str(certificate)
    # Bidirectional streaming is implemented for HTTP/1.1 only.
    config.alpn_protocols = ["http/1.1"]
    config.ssl_handshake_timeout = HANDSHAKE_TIMEOUT_S
    with _listen_errors(settings.api_tcp):
        addresses: Sequence[str] = await nursery.start(partial(serve, app, config, mode="asgi"))
    return addresses[0]


async def listen_for_browsers(services: trio.Nursery, app: Dashboard, bind: str) -> str:
    """Start serving the dashboard at `HOST:PORT` and return its URL, or raise `HostError` if the bind fails."""
    with _listen_errors(bind):
        addresses: Sequence[str] = await services.start(partial(serve, app, _http_config(bind), mode="asgi"))
    return addresses[0]


@contextlib.contextmanager
def _listen_errors(where: str) -> Iterator[None]:
    """Convert bind errors to `HostError`, including those that hypercorn wraps in exception groups."""
    hint = "choose another address with --api-socket or --api-tcp"
    try:
        yield
    except OSError as exc:
        raise HostError(f"the API cannot listen on {where}: {exc.strerror or exc}", hint=hint) from exc
    except BaseExceptionGroup as group:
        refused, other = group.split(OSError)
        if refused is None or other is not None:
            raise
        first = first_error(refused)
        raise HostError(f"the API cannot listen on {where}: {first.strerror or first}", hint=hint) from group


async def _serve_socket(app: Application, path: Path, *, task_status: TaskStatus[Sequence[str]]) -> None:
    """Serve on a unix socket, and remove the socket on exit unless another process has replaced it."""
    identity: tuple[int, int] | None = None

    class _Started:
        def started(self, value: Sequence[str]) -> None:
            nonlocal identity
            identity = _identity(path)
            task_status.started(value)

    try:
        await serve(app, _http_config(f"unix:{path}"), mode="asgi", task_status=_Started())
    finally:
        if identity is not None and _identity(path) == identity:
            path.unlink(missing_ok=True)


def remove_stale_socket(path: Path) -> None:
    """Remove a socket that no process listens on.

    Raises:
      ConflictError: a process listens on the socket, or the file is not a socket.
      OSError: the file cannot be inspected or removed.
    """
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise ConflictError(
                f"{path} exists and is not a socket", hint="move the file, or choose another path with --api-socket"
            )
        with socket.socket(socket.AF_UNIX) as probe:
            # A listener with a full backlog would block the connect, but still counts as alive.
            probe.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                probe.connect(str(path))
        raise ConflictError(f"another node is listening on {path}", hint="choose another path with --api-socket")
    except FileNotFoundError:
        return
    except ConnectionRefusedError:
        # The process that listened was killed.
        path.unlink(missing_ok=True)


def _identity(path: Path) -> tuple[int, int] | None:
    try:
        status = path.lstat()
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _http_config(bind: str) -> Config:
    use_connections()
    config = Config()
    config.bind = [bind]
    config.umask = _SOCKET_UMASK
    config.graceful_timeout = API_DRAIN_S
    config.errorlog = None
    config.accesslog = None
    config.include_server_header = False
    return config


def api_token(data_dir: Path) -> str:
    """Read the API token from the data directory, generating one if the file does not exist.

    Raises:
      UsageError: the token is invalid or too short. It is not replaced, because clients may depend on it.
      HostError: the file cannot be read or written.
    """
    path = data_dir / _TOKEN_FILE_NAME
    try:
        data, _ = read_secret_file(path, size_max_bytes=_TOKEN_FILE_SIZE_MAX_BYTES)
        token = decode_text(data, errors="replace").strip() if len(data) <= _TOKEN_FILE_SIZE_MAX_BYTES else ""
        if not _TOKEN_FORM.fullmatch(token):
            raise UsageError(
                f"{path} does not contain a valid API token",
                hint=(f"remove the file to have a new token generated, or write one of at least {TOKEN_SIZE_MIN} characters"),
            )
        return token
    except FileNotFoundError:
        token = secrets.token_urlsafe(32)
    except OSError as exc:
        raise HostError(f"cannot read {path}: {exc.strerror}", hint="check the file's owner and mode") from exc
    # Write atomically, so that a crash or a full disk cannot leave a partial or empty token.
    try:
        replace_durably(path, f"{token}\n".encode(), mode=0o600)
    except OSError as exc:
        raise HostError(f"cannot write {path}: {exc.strerror}", hint="check free space on the node's disk") from exc
    return token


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
