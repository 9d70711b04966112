"""`formation node install|uninstall`: run the node as a systemd service.

Root's node gets a system service, and any other user's node a user service. Under sudo, if only the calling user has a node,
root does what that user may not do, and then repeats the command as that user.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.node.command import group
from formation.cli.service import plan
from formation.cli.service.closing_ports import has_arriving_data, warn_of_restart
from formation.cli.service.runner import ServiceRunner, stop_process, wait_until
from formation.core.errors import DeniedError, HostError, UsageError
from formation.packaging.location import MODULE_ARGUMENTS, isolated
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
from formation.packaging.units import GUESTS_UNIT, MARK, MOUNTS_FILES, NODE_UNIT, STOP_TIMEOUT_S, UNITS

if TYPE_CHECKING:
    from pwd import struct_passwd

_INSTALL_EXAMPLES = ("formation node install", "formation node install --dry-run     show the steps and the units")
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]
_START = f"start {NODE_UNIT}, and wait for the node"
# Drop-ins apply in the order of their names, and Ubuntu's is timeout.conf.
_USER_STOP_FILE = "user@{}.service.d/wait-for-formation.conf"

Steps = list[tuple[str, Callable[[], object]]]
"""Descriptions with their actions."""


@command(group, "install", examples=_INSTALL_EXAMPLES, output=False, common=False)
def install(
    cli: Cli, dry_run: DryRun = False, units_only: Annotated[bool, typer.Option("--units-only", hidden=True)] = False
) -> int:
    """Run the node as a systemd service.

    The service starts now and at every boot, and shuts guests down cleanly before the machine does. It keeps your settings,
    keys and data, and takes over from a running `formation node` without stopping VMs. The command returns when the node is
    ready. The node runs from a copy of Formation, which only `formation upgrade` and this command change.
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
    other_pid = plan.node_to_replace(cli, manager)
    files = plan.wanted_files(cli, manager, other_pid)
    if units_only:
        _perform(cli, _file_steps(manager, files), is_dry_run=dry_run)
        return 0
    if not plan.is_packaged(manager) and (command := _take_origin(cli, is_dry_run=dry_run)):
        return subprocess.call((*command, "node", "install", *plan.config_options(cli)), env=isolated(os.environ))
    steps = _install_steps(manager, files, other_pid)
    if any(description == _START for description, _ in steps):
        warn_of_restart(cli)
    _perform(cli, steps, is_dry_run=dry_run)
    if dry_run:
        for name in (*UNITS, MOUNTS_FILES[0]):
            if files[name]:
                cli.out.line(f"\n# {manager.directory / name}\n{files[name]}".rstrip())
        return 0
    cli.out.remark("The node is ready. It starts at boot, and its guests shut down with the machine.")
    if manager.uid and (stop_s := user_stop_s(manager.uid)) < USER_STOP_S_MIN:
        cli.out.warn(f"at shutdown, this system kills your guests after {stop_s:.0f} s. To fix that: {with_sudo('install')}")
    cli.out.hint(f"\nNext: formation status\n      {' '.join(ServiceRunner(manager).journal)}      (the node's log)")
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
    if not has_units and not plan.is_packaged(manager):
        cli.out.remark("formation node install has made no service for this user.")
        return 0
    files = dict.fromkeys(filter(manager.is_ours, plan.FILES))
    if has_arriving_data(cli):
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


def _take_origin(cli: Cli, *, is_dry_run: bool) -> tuple[str, ...] | None:
    """Install the code of the clone or of pip if it is new. Return the command of a new version that now runs the node."""
    from formation.cli.upgrade.machine import this_machine

    with this_machine(cli, is_sure=True) as machine:
        if (wheel := machine.new_origin_wheel()) is None:
            return None
        if is_dry_run:
            cli.out.line(f"would install {wheel.identity.label} in {machine.installation.versions}")
            return None
        has_switched = machine.upgrade(wheel, restarts_unchanged=False)
        current = machine.installation.copy()
        return current.command if has_switched and current and current.can_upgrade else None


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
        steps.append((f"stop the running node (pid {other_pid}); its VMs keep running", partial(stop_process, other_pid)))
    if lingering or writing or other_pid is not None or manager.show(NODE_UNIT, "ActiveState") != "active":
        steps.append((_START, partial(_start, manager)))
    return steps


def _file_steps(manager: Manager, files: Mapping[str, str | None]) -> Steps:
    steps: Steps = [
        (
            f"{'remove' if text is None else 'write'} {manager.directory / name}",
            partial(manager.write, name, text, mode=0o600 if name == plan.PRIVATE_FILE else 0o644),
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
        wait_until(
            lambda: Manager(0).show(f"user@{uid}.service", "ActiveState") == "active", what="your systemd has not started"
        )

    return [] if is_lingering(uid) else [("enable lingering, so that the user's services start at boot", enable)]


def _start(manager: Manager) -> None:
    runner, cause = ServiceRunner(manager), ""
    with suppress(HostError):
        manager.control("reset-failed", GUESTS_UNIT)
    runner.prepare_start()
    try:
        manager.control("restart", NODE_UNIT, timeout_s=JOB_TIMEOUT_S)
    except HostError as exc:
        cause = exc.message
    if cause or manager.show(NODE_UNIT, "ActiveState") != "active":
        raise HostError(
            f"the service is installed, but its node did not start: {runner.last_error() or cause or 'systemd skipped it'}",
            hint=f"see {' '.join(runner.journal)}, then run the command again",
        )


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
            (sys.executable, *MODULE_ARGUMENTS, "node", verb, *options),
            env=os.environ | own | {"XDG_RUNTIME_DIR": f"/run/user/{user.pw_uid}"},
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=os.getgrouplist(user.pw_name, user.pw_gid),
        )
    except OSError as exc:
        raise DeniedError(
            f"{user.pw_name} cannot run {sys.executable}: {exc.strerror}", hint="use that user's installation of Formation"
        ) from exc
