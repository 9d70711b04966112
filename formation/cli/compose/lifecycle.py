"""`formation compose start|stop|restart|kill|pause|unpause`: change which services run, but not their definitions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.up import Prefer
from formation.cli.compose.edits import deliver_edits
from formation.cli.compose.group import verb
from formation.cli.compose.hooks import check_stop_hooks, hooked_services
from formation.cli.compose.project import Project, Services
from formation.cli.compose.states import has_ended, is_auxiliary
from formation.cli.framework.command import Yes
from formation.client.vms.condition import service_of
from formation.client.vms.containers import is_app_vm
from formation.core.errors import FormationError, UsageError
from formation.core.linux.signals import SIGNAL_NUMBERS

StopTimeout = Annotated[
    int | None, typer.Option("--timeout", "-t", metavar="SECONDS", help="Kill a service sooner than its stop_grace_period.")
]
Wait = Annotated[bool, typer.Option("--wait", help="Fail if a service does not become healthy.")]
WaitTimeout = Annotated[
    int, typer.Option("--wait-timeout", metavar="SECONDS", help="Time for each service to become healthy. Default: 5m.")
]


def stop_timeout_of(timeout: int | None) -> int | None:
    """Check `--timeout`. For Docker, a negative one means no limit."""
    if timeout is not None and timeout < 0:
        raise UsageError("a service cannot have unlimited time to stop", hint="give it a long stop_grace_period")
    return timeout


@verb("stop", examples=("formation compose stop", "formation compose stop -t 2 web"), has_dry_run=True)
def stop_services(project: Project, services: Services = None, timeout: StopTimeout = None) -> None:
    """Stop services.

    Each stops before those that it depends on, and stays stopped after a reboot. One-offs keep running.
    """
    if names := _chosen(project, services, "stop"):
        hooked = hooked_services(project, names)
        is_whole = not services and all(map(has_ended, project.one_offs()))
        stop_in_order(project, () if is_whole else names, stop_timeout_of(timeout))
        check_stop_hooks(project, hooked, outcome="it was stopped")


def stop_in_order(project: Project, services: Sequence[str], timeout_s: int | None, *, limits_hooks: bool = False) -> None:
    """Stop some services, or the whole app."""
    from formation.apps.deploy.services.lifecycle import stopping_within
    from formation.apps.engine.progress import Reporter

    with (
        live_progress(project.messages, project.name) as on_progress,
        stopping_within(project.session, services, timeout_s, Reporter(on_progress), limits_hooks=limits_hooks),
    ):
        project.apps.stop(project.name, services, on_progress=on_progress)


@verb("start", examples=("formation compose start", "formation compose start --wait web"), has_dry_run=True)
def start_services(
    project: Project,
    services: Services = None,
    wait: Wait = False,
    wait_timeout: WaitTimeout = 0,
    prefer: Prefer = None,
    yes: Yes = False,
) -> None:
    """Start stopped services.

    Also starts their dependencies. Edits of mounted files arrive; other changes of the Compose file need up.
    """
    from formation.apps.planning.lifecycle import dependencies_of
    from formation.compose.graph import reachable

    _chosen(project, services, "start")
    if project.is_dry_run:
        return
    # As in Docker, a job that a named service depends on runs again.
    names = sorted(reachable(services, dependencies_of(project.session.observe()))) if services else []
    ended, timeout_s = {service_of(vm) for vm in project.vms(names) if has_ended(vm)}, wait_timeout or None
    deliver_edits(project, ended, prefer=prefer, yes=yes, timeout_s=timeout_s)
    with live_progress(project.messages, project.name) as on_progress:
        project.apps.start(project.name, names, must_run=wait, timeout_s=timeout_s, on_progress=on_progress)


@verb("restart", examples=("formation compose restart", "formation compose restart web"), has_dry_run=True)
def restart_services(
    project: Project,
    services: Services = None,
    timeout: StopTimeout = None,
    wait_timeout: WaitTimeout = 0,
    no_deps: Annotated[bool, typer.Option("--no-deps", help="Leave the dependents that have restart: true alone.")] = False,
    prefer: Prefer = None,
    yes: Yes = False,
) -> None:
    """Restart services.

    Edits of mounted files arrive; other changes of the Compose file need up.
    """
    from formation.apps.deploy.services.lifecycle import stopping_within
    from formation.apps.engine.progress import Reporter

    names = _chosen(project, services if no_deps or not services else _with_dependents(project, services), "restart")
    if not names:
        return
    timeout_s, hooked = wait_timeout or None, hooked_services(project, names)
    with (
        live_progress(project.messages, project.name) as on_progress,
        stopping_within(project.session, names, stop_timeout_of(timeout), Reporter(on_progress)),
    ):
        restarted = deliver_edits(project, names, prefer=prefer, yes=yes, timeout_s=timeout_s)
        if not services:
            # Restarting a whole app is how its owner applies a kernel update.
            names += [service_of(vm) for vm in project.vms() if is_app_vm(vm) and vm.get("next_kernel")]
        if names := [name for name in names if name not in restarted]:
            project.apps.restart(project.name, names, must_run=False, timeout_s=timeout_s, on_progress=on_progress)
    check_stop_hooks(project, hooked, outcome="it was restarted")


@verb("kill", examples=("formation compose kill", "formation compose kill -s HUP proxy"), has_dry_run=True)
def kill_services(
    project: Project,
    services: Services = None,
    signal: Annotated[str, typer.Option("--signal", "-s", metavar="SIGNAL", help="The signal to send.")] = "KILL",
    remove_orphans: Annotated[bool, typer.Option("--remove-orphans", help="Without SERVICE, also kill one-offs.")] = False,
) -> None:
    """Kill services, or send them a signal."""
    from formation.apps.deploy.services.lifecycle import signal_services
    from formation.apps.engine.progress import Reporter

    known = {key: name for name, number in reversed(SIGNAL_NUMBERS.items()) for key in (str(number), name)}
    if (name := known.get(signal.upper().removeprefix("SIG"))) is None:
        raise UsageError(f"unknown signal {signal[:40]!r}", hint="give a name such as HUP, or a number")
    names = _chosen(project, services, "stop" if name == "KILL" else "signal")
    if names and name == "KILL":
        is_whole = not services and (remove_orphans or all(map(has_ended, project.one_offs())))
        stop_in_order(project, () if is_whole else names, 0, limits_hooks=True)
    elif names:
        with live_progress(project.messages, project.name) as on_progress:
            signal_services(project.session, names, name, Reporter(on_progress))


@verb("pause", examples=("formation compose pause web",))
def pause_services(project: Project, services: Services = None) -> int:
    """Pause services, keeping their memory."""
    from formation.cli.vms.lifecycle import pause_vm

    chosen = [vm for vm in project.vms(services) if services or not is_auxiliary(vm)]
    vms = [vm for vm in chosen if vm["phase"] == "running"]
    if not vms and (paused := [service_of(vm) for vm in chosen if vm["phase"] == "paused"]):
        project.cli.out.warn(f"service {paused[0]} is already paused")
    return pause_vm(project.messages, [vm["vm_id"] for vm in vms]) if vms else 0


@verb("unpause", examples=("formation compose unpause web",))
def resume_services(project: Project, services: Services = None) -> int:
    """Resume paused services."""
    from formation.cli.vms.lifecycle import resume_vm

    ids = [vm["vm_id"] for vm in project.vms(services) if vm["phase"] == "paused"]
    return resume_vm(project.messages, ids) if ids else 0


def _chosen(project: Project, services: Sequence[str] | None, action: str) -> list[str]:
    """Return the services that exist and are to be changed. A dry run only prints them."""
    names = list(dict.fromkeys(service_of(vm) for vm in project.vms(services) if services or not is_auxiliary(vm)))
    if project.is_dry_run:
        project.cli.out.remark(f"This would {action} {', '.join(names) or 'nothing'}.")
        return []
    return names


def _with_dependents(project: Project, services: Sequence[str]) -> list[str]:
    """Add the running services that ask to restart with these. Only the Compose file says so."""
    from formation.apps.planning.lifecycle import reversed_edges
    from formation.compose.graph import reachable

    try:
        nodes = project.with_all_profiles().model().section("services")
    except FormationError:
        return list(services)
    edges = {
        name: [other for other, how in node.value_at("depends_on", default={}).items() if how.get("restart")]
        for name, node in nodes.items()
    }
    running = {service_of(vm) for vm in project.vms() if not has_ended(vm)}
    return sorted({*services, *(reachable(services, reversed_edges(edges)) & running)})
