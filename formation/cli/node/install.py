"""`formation node install|uninstall`: run the node as a systemd service.

Root's node gets a system service, and any other user's node a user service. Under sudo, if only the calling user has a node,
root does what that user may not do, and then repeats the command as that user.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.node import service_plan
from formation.cli.node.closing_ports import warn_of_closing_ports
from formation.cli.node.command import group
from formation.core.errors import DeniedError, HostError, UsageError
from formation.packaging.manager import (
    JOB_TIMEOUT_S,
    USER_STOP_S_MIN,
    Manager,
    has_systemd,
    is_lingering,
    run,
    user_stop_s,
    with_sudo,
)
from formation.packaging.units import MARK, MOUNTS_FILES, NODE_UNIT, STOP_TIMEOUT_S, UNITS

if TYPE_CHECKING:
    from pwd import struct_passwd

_INSTALL_EXAMPLES = ("formation node install", "formation node install --dry-run     show the steps and the units")
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]
# A node stops within 8 s, and a user's systemd starts within one.
_WAIT_S = 60.0
_POLL_S = 0.1
_LOG_LINE_COUNT = 15
_START = f"start {NODE_UNIT}, and wait for the node"
# Drop-ins apply in the order of their names, and Ubuntu's is timeout.conf.
_USER_STOP_FILE = "user@{}.service.d/wait-for-formation.conf"

Steps = list[tuple[str, Callable[[], object]]]
"""Descriptions with their actions."""


@command(group, "install", examples=_INSTALL_EXAMPLES, output=False, common=False)
def install(cli: Cli, dry_run: DryRun = False) -> int:
    """Run the node as a systemd service.

    The service starts now and at every boot, and shuts guests down cleanly before the machine does. It keeps your settings,
    keys and data, and takes over from a running `formation node` without stopping VMs. The command returns when the node is
    ready. Run it again after an upgrade.
    """
    from formation.cli.actions.identity import Identity

    _check_systemd(hint="start the node with formation node &, and have the container or the init system do that at boot")
    if user := _user_behind_root(cli):
        text = f"{MARK}, so that guests have time to shut down.\n[Service]\nTimeoutStopSec={STOP_TIMEOUT_S}\n"
        steps = _file_steps(Manager(0), {_USER_STOP_FILE.format(user.pw_uid): text})
        _perform(cli, steps + _linger_steps(user.pw_uid), is_dry_run=dry_run)
        return _repeat_as(user, cli, "install", is_dry_run=dry_run)
    if not os.path.exists(cli.path("node.manifest")):
        raise UsageError(
            f"there is no node to install: {cli.path('node.manifest')} does not exist",
            hint="run formation init or formation join TOKEN first, as the same user",
        )
    Identity(cli.settings, cli.config_file).check_key()
    manager = Manager(os.geteuid())
    other_pid = service_plan.node_to_replace(cli, manager)
    files = service_plan.wanted_files(cli, manager, other_pid)
    steps = _install_steps(manager, files, other_pid)
    if any(description == _START for description, _ in steps):
        warn_of_closing_ports(cli)
        if _has_arriving_data(cli):
            cli.out.warn("data is still being restored here, and the VMs that use it pause until the node has restarted")
    _perform(cli, steps, is_dry_run=dry_run)
    if dry_run:
        for name in (*UNITS, MOUNTS_FILES[0]):
            if files[name]:
                cli.out.line(f"\n# {manager.directory / name}\n{files[name]}".rstrip())
        return 0
    cli.out.remark("The node is ready. It starts at boot, and its guests shut down with the machine.")
    if manager.uid and (stop_s := user_stop_s(manager.uid)) < USER_STOP_S_MIN:
        cli.out.warn(f"at shutdown, this system kills your guests after {stop_s:.0f} s. To fix that: {with_sudo('install')}")
    cli.out.hint(f"\nNext: formation status\n      {' '.join(_journal(manager))}      (the node's log)")
    return 0


@command(group, "uninstall", examples=("formation node uninstall",), output=False, common=False)
def uninstall(cli: Cli, dry_run: DryRun = False) -> int:
    """Remove the node's systemd service.

    Stops the node, and shuts its guests down. Settings, keys, VMs and their data are kept, and the VMs start again with the
    node.
    """
    _check_systemd(hint="there is no service to remove")
    manager = Manager(os.geteuid())
    has_units = any(map(manager.is_ours, UNITS))
    if not has_units and (user := _user_behind_root(cli)):
        status = _repeat_as(user, cli, "uninstall", is_dry_run=dry_run)
        _perform(cli, [] if status else _file_steps(manager, {_USER_STOP_FILE.format(user.pw_uid): None}), is_dry_run=dry_run)
        return status
    if not has_units and not service_plan.is_packaged(manager):
        cli.out.remark("formation node install has made no service for this user.")
        return 0
    files = dict.fromkeys(filter(manager.is_ours, service_plan.FILES))
    if _has_arriving_data(cli):
        cli.out.warn(
            "data is still being restored here; the VMs that use it end as in a power cut, and it resumes with the node"
        )
    _perform(
        cli,
        [
            (f"disable {NODE_UNIT}", partial(manager.control, "disable", NODE_UNIT)),
            ("stop the node, and shut its guests down", partial(manager.control, "stop", *UNITS, timeout_s=JOB_TIMEOUT_S)),
            *_file_steps(manager, files),
        ],
        is_dry_run=dry_run,
    )
    if not dry_run:
        cli.out.remark("The node no longer starts at boot. Its settings, keys and data are kept.")
    return 0


def _has_arriving_data(cli: Cli) -> bool:
    from formation.backup.incomplete_disk import RECORDS_FOLDER

    return any(Path(cli.path("node.data_dir"), "vms", RECORDS_FOLDER).glob("*.json"))


def _check_systemd(*, hint: str) -> None:
    if has_systemd():
        return
    if "microsoft" in os.uname().release.lower():
        hint = f"in WSL 2, set systemd=true below [boot] in /etc/wsl.conf, and run wsl --shutdown; otherwise {hint}"
    raise HostError("this machine does not run systemd", hint=hint)


def _perform(cli: Cli, steps: Steps, *, is_dry_run: bool) -> None:
    for description, action in steps:
        cli.out.line(f"would {description}" if is_dry_run else description)
        if not is_dry_run:
            action()


def _install_steps(manager: Manager, files: Mapping[str, str | None], other_pid: int | None) -> Steps:
    lingering, writing = _linger_steps(manager.uid) if manager.uid else [], _file_steps(manager, files)
    # Without lingering, the user's systemd may not be running.
    steps = lingering + writing
    if lingering or writing or manager.show(NODE_UNIT, "UnitFileState") != "enabled":
        # Unlike enable, this replaces a link to the unit of an earlier installation.
        steps.append((f"enable {NODE_UNIT}", partial(manager.control, "reenable", NODE_UNIT)))
    if other_pid is not None:
        steps.append((f"stop the running node (pid {other_pid}); its VMs keep running", partial(_stop, other_pid)))
    if lingering or writing or other_pid is not None or manager.show(NODE_UNIT, "ActiveState") != "active":
        steps.append((_START, partial(_start, manager)))
    return steps


def _file_steps(manager: Manager, files: Mapping[str, str | None]) -> Steps:
    steps: Steps = [
        (
            f"{'remove' if text is None else 'write'} {manager.directory / name}",
            partial(manager.write, name, text, mode=0o600 if name == service_plan.PRIVATE_FILE else 0o644),
        )
        for name, text in files.items()
        if manager.read(name) != text
    ]
    return [*steps, ("reload systemd's units", partial(manager.control, "daemon-reload"))] if steps else []


def _linger_steps(uid: int) -> Steps:
    def enable() -> None:
        try:
            run("loginctl", "--no-ask-password", "enable-linger", str(uid))
        except HostError as exc:
            raise DeniedError(
                f"cannot make your services start at boot: {exc.message}",
                hint=f"run {with_sudo('install')}, or have root run loginctl enable-linger {uid}",
            ) from None
        _wait_until(
            lambda: Manager(0).show(f"user@{uid}.service", "ActiveState") == "active", what="your systemd has not started"
        )

    return [] if is_lingering(uid) else [("enable lingering, so that the user's services start at boot", enable)]


def _stop(pid: int) -> None:
    def has_exited() -> bool:
        with suppress(OSError):
            # A zombie has no command line.
            return not Path(f"/proc/{pid}/cmdline").read_bytes()
        return True

    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        # The shell may have suspended it.
        os.kill(pid, signal.SIGCONT)
    _wait_until(has_exited, what=f"the running node (pid {pid}) has not stopped")


def _wait_until(is_done: Callable[[], bool], *, what: str) -> None:
    deadline_s = time.monotonic() + _WAIT_S
    while not is_done():
        if time.monotonic() > deadline_s:
            raise HostError(f"{what} after {_WAIT_S:.0f} s", hint="see journalctl -n 50, then run the command again")
        time.sleep(_POLL_S)


def _start(manager: Manager) -> None:
    since, cause = f"--since=@{time.time():.0f}", ""
    with suppress(HostError):
        manager.control("reset-failed", *UNITS)
    try:
        manager.control("restart", NODE_UNIT, timeout_s=JOB_TIMEOUT_S)
    except HostError as exc:
        cause = exc.message
    if cause or manager.show(NODE_UNIT, "ActiveState") != "active":
        with suppress(HostError):
            options = ("--quiet", "--output=cat", f"--lines={_LOG_LINE_COUNT}", since)
            lines = run(*_journal(manager), *options, env=manager.environment).splitlines()
            cause = "; ".join(line for line in lines if line.startswith(("Error:", "Hint:"))) or cause
        raise HostError(
            f"the service is installed, but its node did not start: {cause or 'systemd skipped it'}",
            hint=f"see {' '.join(_journal(manager))}, then run the command again",
        )


def _journal(manager: Manager) -> tuple[str, ...]:
    return ("journalctl", *manager.options, "-u", "formation")


def _user_behind_root(cli: Cli) -> struct_passwd | None:
    """Return the caller of sudo, if the settings lead to no node of root's, and that user has one."""
    import pwd

    with suppress(OSError, KeyError, ValueError):
        user = pwd.getpwuid(int(os.environ["SUDO_UID"]))
        files = (cli.path("node.data_dir") / "node.key", cli.path("node.manifest"), cli.config)
        for path in (*filter(None, files), Path(user.pw_dir, ".config/formation/network.toml")):
            if path.exists():
                return user if os.geteuid() == 0 and path.stat().st_uid == user.pw_uid != 0 else None
    return None


def _repeat_as(user: struct_passwd, cli: Cli, verb: str, *, is_dry_run: bool) -> int:
    cli.out.remark(f"The node belongs to {user.pw_name}, so it has a user service.")
    # sudo has replaced the user's PATH.
    path = os.pathsep.join((f"{user.pw_dir}/.local/bin", *os.get_exec_path()))
    own = {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name, "PATH": path}
    options = (*(("--dry-run",) if is_dry_run else ()), *(("--config", str(cli.config)) if cli.config else ()))
    try:
        return subprocess.call(
            (sys.executable, "-P", "-m", "formation", "node", verb, *options),
            env=os.environ | own | {"XDG_RUNTIME_DIR": f"/run/user/{user.pw_uid}"},
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=os.getgrouplist(user.pw_name, user.pw_gid),
        )
    except OSError as exc:
        raise DeniedError(
            f"{user.pw_name} cannot run {sys.executable}: {exc.strerror}", hint="use that user's installation of Formation"
        ) from exc
