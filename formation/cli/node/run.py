"""Runs a node in the foreground, or checks the host when no node is running.

This is the only CLI module that imports `formation.node`.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from formation.api.host import ShownFinding
from formation.cli.dashboard import WORKER_COMMAND
from formation.cli.framework.terminal_text import DataWriter, printable
from formation.cli.node.deferred_imports import deferred_imports
from formation.cli.node.unused_modules import UNUSED_MODULES
from formation.core.config import Value, config_path, load_settings, settings_to_toml
from formation.core.errors import FormationError, HostError
from formation.packaging.location import MODULE_ARGUMENTS

if TYPE_CHECKING:
    from formation.cli.actions.identity import Identity

_IMPORT_GC_THRESHOLD, _NEVER = 10_000, 1 << 30
_ENDS = {
    "agent": "shut down",
    "acpi": "shut down",
    "already": "had already exited",
    "kill": "killed: it was paused, or did not shut down in time",
}


def run(flags: dict[str, Any], *, config: Path | None, print_config: bool) -> None:
    """Run a node until a signal stops it. `flags` is keyed by setting name. Raises FormationError if it cannot start."""
    settings = load_settings(flags, config=config)
    if print_config:
        DataWriter().write(settings_to_toml(settings).encode(errors="surrogateescape"))
        return
    # From Python 3.12, each log record asks asyncio for its task, which would load that deferred package.
    vars(logging)["logAsyncioTasks"] = False
    with deferred_imports(UNUSED_MODULES), _collecting_only_new_objects():
        from formation.node.observability.logs import set_up_logs
        from formation.node.settings import node_settings

        # The node removes systemd's variables from its environment, and a restart needs them again.
        environment = dict(os.environ)
        chosen = replace(node_settings(settings), dashboard_worker=WORKER_COMMAND, upgrade_command=_upgrade_command(config))
        set_up_logs(level=chosen.log_level, form=chosen.log_format)

        import trio

        from formation.node.features.cluster.state_repair import check_store, repair_after
        from formation.node.run import run_node
        from formation.node.wiring.adapters import import_libp2p

        import_libp2p()
        # It holds a listing of every imported package's directory.
        sys.path_importer_cache.clear()
        gc.freeze()
    identity = _identity(settings, config)
    if "NOTIFY_SOCKET" in environment:
        _prepare_service(identity, data_dir=chosen.data_dir, manifest=chosen.manifest)
    identity.check_key()
    _upgrade_config(config, chosen.data_dir)
    try:
        check_store(chosen, has_run=identity.has_run())
        # A deferred library may import further unused modules when it runs.
        with deferred_imports(UNUSED_MODULES):
            must_restart = trio.run(partial(run_node, chosen, on_ready=lambda _: identity.note_start()))
    except (HostError, BaseExceptionGroup) as error:
        reason = _reason(error) if isinstance(error, BaseExceptionGroup) else error
        if not (must_restart := repair_after(reason, chosen)):
            raise reason from reason.__cause__
    if must_restart:
        # The timer of the shutdown deadline would survive the exec.
        signal.setitimer(signal.ITIMER_REAL, 0)
        sys.stdout.flush()
        sys.stderr.flush()
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _upgrade_command(config: Path | None) -> tuple[str, ...]:
    options = ("--config", str(config.absolute())) if config else ()
    return (sys.executable, *MODULE_ARGUMENTS, "upgrade", "--local", "--yes", "--output", "json", *options)


def _prepare_service(identity: Identity, *, data_dir: Path, manifest: Path) -> None:
    """Wait for the disk, which a user's systemd cannot, and for the time, which systemd would do without a limit."""
    import structlog

    from formation.core.linux.host_clock import is_clock_set, wait_after_boot
    from formation.node.observability.pings import VM_GROUPS, allow_pings
    from formation.packaging.manager import follow_mounts

    log = structlog.get_logger(__name__)
    wait_after_boot(lambda: not identity.is_key_lost(), on_wait=partial(log.info, "node.waiting", until=f"{data_dir} appears"))
    wait_after_boot(is_clock_set, on_wait=partial(log.info, "node.waiting", until="the clock is synchronised"))
    identity.check_key()
    # Only root may, and only the sandboxes of its VMs have these groups.
    allow_pings(VM_GROUPS)
    try:
        follow_mounts(data_dir, manifest)
    except FormationError as error:
        log.warning("service.not_updated", reason=error.message)


def _upgrade_config(config: Path | None, data_dir: Path) -> None:
    import structlog

    from formation.cli.node.config_upgrade import needs_plain_lines, upgrade_config

    try:
        path = config or config_path(os.environ, is_root=os.geteuid() == 0)
        upgrade_config(path, keeps_plain_lines=needs_plain_lines(data_dir))
    except FormationError as error:
        structlog.get_logger(__name__).warning("config.not_upgraded", reason=error.message, hint=error.hint)


def _identity(settings: dict[str, Value], config: Path | None) -> Identity:
    from formation.cli.actions.identity import Identity

    return Identity(settings, config or config_path(os.environ, is_root=os.geteuid() == 0))


def check(flags: dict[str, Any], *, config: Path | None) -> int:
    """Load all that a start loads, and return the height of a copy of the state. Raises FormationError."""
    from formation.node.observability.logs import set_up_logs
    from formation.node.settings import node_settings

    settings = node_settings(load_settings(flags, config=config))
    set_up_logs(level="error", form="auto", is_for_good=False)

    from formation.node import run as _  # noqa: F401 - an error in any module of the node shows now
    from formation.node.state_check import check_state
    from formation.node.wiring.adapters import import_libp2p

    import_libp2p()
    return check_state(settings)


def repair_state(flags: dict[str, Any], *, config: Path | None, is_alone: bool, is_dry_run: bool) -> dict[str, Any]:
    """Repair a stopped node's store, and return the report. Raises FormationError."""
    from formation.node.features.cluster.state_repair import StateRepair
    from formation.node.settings import node_settings

    settings = load_settings(flags, config=config)
    identity = _identity(settings, config)
    identity.check_key()
    repair = StateRepair.of(node_settings(settings), has_run=identity.has_run())
    report = repair.run(now_ms=int(time.time() * 1000), is_alone=is_alone, is_dry_run=is_dry_run)
    return asdict(report) | {"action": report.action.value, "is_dry_run": is_dry_run}


@contextmanager
def _collecting_only_new_objects() -> Iterator[None]:
    """Imports create many objects and a little garbage. Visiting each once is cheap, and lets later imports reuse 1.5 MiB."""
    thresholds = gc.get_threshold()
    gc.set_threshold(_IMPORT_GC_THRESHOLD, _NEVER, _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def shut_down_guests(flags: dict[str, Any], *, config: Path | None, is_quiet: bool = False) -> None:
    """Shut down the guests of a stopped node, printing one line for each.

    Raises:
      ConflictError: the node is running.
      HostError: a guest may still be running.
    """
    import trio

    from formation.node.observability.logs import set_up_logs
    from formation.node.run import end_guests
    from formation.node.settings import node_settings

    set_up_logs(level="error", form="auto", is_for_good=False)
    settings = node_settings(load_settings(flags, config=config))
    # Do not create the directory in the place of a disk that is not mounted.
    ends = trio.run(end_guests, settings) if os.path.exists(settings.data_dir) else {}
    if not ends and not is_quiet:
        print(f"no guests are running in {settings.data_dir}")
    for vm_id, end in sorted(ends.items()):
        print(printable(f"{vm_id}: {end.message if isinstance(end, FormationError) else _ENDS[end]}"))
    if failed := [end for end in ends.values() if isinstance(end, FormationError)]:
        raise HostError(f"{len(failed)} of {len(ends)} guests may still be running", hint=failed[0].hint)


def examine(*, config: Path | None) -> list[ShownFinding]:
    """Run the doctor's host checks without a node. Raises UsageError if the settings are invalid."""
    from formation.node.observability.doctor import examine_host
    from formation.node.observability.logs import set_up_logs
    from formation.node.settings import node_settings

    set_up_logs(level="error", form="auto", is_for_good=False)

    import trio

    settings = load_settings({}, config=config)
    return [*_examine_state(settings, config), *trio.run(examine_host, node_settings(settings))]


def _examine_state(settings: dict[str, Value], config: Path | None) -> list[ShownFinding]:
    """Report a lost key or store, which keeps the node from starting. Other checks report what cannot be read."""
    from formation.node.features.cluster.state_repair import check_store
    from formation.node.settings import node_settings

    identity = _identity(settings, config)
    with suppress(FormationError):
        try:
            identity.check_key()
            check_store(node_settings(settings), has_run=identity.has_run())
        except HostError as error:
            if not isinstance(error.__cause__, OSError):
                return [{"name": "state", "mark": "fail", "text": error.message, "fix": error.hint}]
    return []


def _reason(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Unwrap a failed start to its single `FormationError`, if there is one."""
    errors, _ = group.split(FormationError)
    first: BaseException = errors or group
    while isinstance(first, BaseExceptionGroup) and len(first.exceptions) == 1:
        first = first.exceptions[0]
    return first
