"""`formation app updates`: shows and sets an app's unattended updates."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import apps_of
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import UnavailableError, UsageError
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.apps.updates.status import UpdateStatus, WatchedService
    from formation.core.model.workload.update_policy import UpdatePolicy

_STATES = {
    "off": "off",
    "waiting": "on",
    "running": "on, and running now",
    "paused": "paused while the app is down",
    "revoked": "stopped, because the account's key has changed; --refresh resumes them",
}
_STAGES = {
    "": "",
    "prepare": "an update is ready, and waits for the window or for a job",
    "watch": "the update is live, and is watched for a few minutes",
}
_STATUSES = {
    "current": "is current",
    "unknown": "could not be checked",
    "unchecked": "has not been checked since its release",
    "excluded": "is excluded",
    "fixed": "gets no updates, because it is not a registry's tag",
}


@command(
    group,
    "updates",
    examples=(
        "formation app updates shop                  the policy and the last result",
        "formation app updates shop --mode apply     update it at night",
        "formation app updates shop --window 'sun 02:00-06:00' --wait-days 3",
        "formation app updates shop --now",
    ),
)
def manage_updates(
    cli: Cli,
    app: Annotated[str | None, typer.Argument(metavar="[APP]", help="Default: the app of this directory.")] = None,
    mode: Annotated[
        Literal["apply", "notify", "off"] | None, typer.Option("--mode", help="What to do about new images.")
    ] = None,
    window: Annotated[
        str | None, typer.Option("--window", metavar="TIMES", help="When an update may begin, or always. Default: 03:00-05:00.")
    ] = None,
    time_zone: Annotated[
        str | None, typer.Option("--time-zone", metavar="ZONE", help="The window's zone. Default: this machine's.")
    ] = None,
    wait_days: Annotated[int | None, typer.Option("--wait-days", metavar="DAYS", help="Let a new image age first.")] = None,
    every: Annotated[
        str | None, typer.Option("--every", metavar="DURATION", help="How often to ask the registries. Default: 6h.")
    ] = None,
    start_timeout: Annotated[
        str | None,
        typer.Option("--start-timeout", metavar="DURATION", help="Limit a start, even if it makes progress."),
    ] = None,
    check: Annotated[
        str | None,
        typer.Option("--check", metavar="COMMAND", help="A shell command that must succeed. Every node can read it."),
    ] = None,
    check_service: Annotated[
        str | None, typer.Option("--check-service", metavar="SERVICE", help="Where the check runs.")
    ] = None,
    exclude: Annotated[
        list[str] | None, typer.Option("--exclude", metavar="SERVICE", help="Keep its image. Repeatable.")
    ] = None,
    unrehearsed: Annotated[
        bool | None, typer.Option("--unrehearsed/--no-unrehearsed", help="Also apply what cannot be rehearsed.")
    ] = None,
    kernel: Annotated[bool | None, typer.Option("--kernel/--no-kernel", help="Also update the VMs' kernel.")] = None,
    refresh: Annotated[bool, typer.Option("--refresh", help="Ask the registries now.")] = False,
    now: Annotated[bool, typer.Option("--now", help="Rehearse and apply any update now.")] = False,
) -> int:
    """Show or set unattended updates.

    Your nodes rehearse each new image of the app's tags on a clone, apply it, and undo it with its data if it fails. Settings
    that you leave out stay as they are, and '' clears --check or --exclude.
    """
    from formation.core.model.workload.update_policy import shell_check

    settings = {
        "window": window,
        "time_zone": time_zone,
        "wait_days": wait_days,
        "every_s": None if every is None else int(parse_duration_s(every, what="--every")),
        "start_timeout_s": None if start_timeout is None else int(parse_duration_s(start_timeout, what="--start-timeout")),
        "check": None if check is None else shell_check(check),
        "check_service": "" if check == "" else check_service,
        "excluded": tuple(dict.fromkeys(filter(None, exclude))) if exclude else None,
        "allows_unrehearsed": unrehearsed,
        "updates_kernel": kernel,
    }
    settings = {key: value for key, value in settings.items() if value is not None}
    if mode == "off" and (settings or refresh or now):
        raise UsageError("--mode off takes no other option", hint="to update only on request, use --mode notify")
    apps, name = apps_of(cli), find_app_name(app)
    before = status = apps.updates(name)
    with live_progress(cli, name) as on_progress:
        if mode or settings:
            status = apps.set_updates(name, _policy(before, mode, settings), on_progress=on_progress)
        if now or (refresh and status is before):
            status = apps.run_updates(name, only_check=not now, on_progress=on_progress)
    _print(cli, status)
    if before.is_from_file and status.policy != before.policy:
        cli.out.warn("the next formation up goes back to x-formation.updates, unless you change or remove that too")
    if now and status.last and status.last.is_failure and status.last != before.last:
        return 1
    return UnavailableError.exit_status if (now or refresh) and any(each.failure for each in status.services) else 0


def _policy(status: UpdateStatus, mode: str | None, settings: dict[str, Any]) -> UpdatePolicy | None:
    from msgspec.structs import replace

    from formation.core.model.workload.update_policy import UpdatePolicy

    if mode is None and status.policy is None:
        raise UsageError(f"the unattended updates of {status.app} are off", hint="add --mode apply or --mode notify")
    policy = status.policy or UpdatePolicy()
    return None if mode == "off" else replace(policy, mode=mode or policy.mode, **settings)


def _print(cli: Cli, status: UpdateStatus) -> None:
    import msgspec

    def column(title: str, text: str) -> Column[dict[str, Any]]:
        return Column(title, lambda _: text)

    last = status.last
    columns = (
        column("App", status.app),
        column("Updates", _STATES[status.state]),
        column("Policy", str(status.policy or "") + ("; from x-formation" if status.is_from_file else "")),
        column("Next check", _time_text(status.due_ms) if status.state == "waiting" and status.due_ms else ""),
        column("Images", "\n".join(map(_service_text, status.services))),
        column("In progress", _STAGES.get(status.stage, f"an update, in the stage {status.stage}")),
        column("Last result", f"{_time_text(last.at_ms)}: {last.text}\n{last.hint}".strip() if last else ""),
    )
    cli.out.record(msgspec.to_builtins(status), columns, name="app")
    if status.policy is None:
        cli.out.hint(f"Turn them on: formation app updates {status.app} --mode apply")


def _service_text(watched: WatchedService) -> str:
    text = _STATUSES.get(watched.status) or f"has a new image, first seen {_time_text(watched.seen_ms)}"
    return f"{watched.service}: {watched.image} {text}" + (f": {watched.failure}" if watched.failure else "")


def _time_text(at_ms: int) -> str:
    return time.strftime("%F %R", time.localtime(at_ms // 1000))
