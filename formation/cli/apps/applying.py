"""What `up`, `down` and `app rollback` share: the client, the confirmation, live progress, and the result."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.dns import GET_INGRESS
from formation.cli.actions.live_progress import live_progress
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import print_key_warning
from formation.cli.framework.terminal_text import printable_lines
from formation.core.errors import ConflictError, UsageError
from formation.core.model.ingress import proof_name
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.apps.deploy.proposal import AppPlan
    from formation.client.apps.api import Apps, Deployment

IgnoreBackupFailure = Annotated[
    bool, typer.Option("--ignore-backup-failure", help="Go on even if the backup before an update fails.")
]
Timeout = Annotated[
    str | None,
    typer.Option(
        "--timeout",
        "--wait-timeout",
        metavar="DURATION",
        help="Time for each service to become healthy, and for each job. Default: 5m, and 1h.",
    ),
]


def apps_of(cli: Cli) -> Apps:
    """Return the client for apps."""
    from formation.cli.images.session import image_session
    from formation.client.apps.api import Apps

    return Apps(cli.client, cli.signer, image_session(cli))


def parse_timeout_s(text: str | None) -> float | None:
    """Parse --timeout. A plain number means seconds, as in Compose."""
    if text is None:
        return None
    return parse_duration_s(f"{text}s" if text.isdecimal() else text, what="--timeout")


def _print_plan(cli: Cli, plan: AppPlan, *, can_confirm: bool) -> None:
    """Print a plan as the command's result."""
    from formation.cli.actions.plan_output import plan_lines

    shown = plan.as_dict(can_confirm=can_confirm)
    if not cli.out.is_for_people:
        cli.out.record(shown, (), name="name")
        return
    for line in plan_lines(shown, color=cli.out.color_out, origins=plan.origins):
        cli.out.styled_line(line)


def preview_plan(cli: Cli, plan: AppPlan, *, yes: bool = False) -> int:
    """Print a plan without applying it, and raise if it could not be applied."""
    can_confirm = yes or (cli.is_interactive() and cli.out.is_for_people)
    _print_plan(cli, plan, can_confirm=can_confirm)
    for warning in plan.access.warnings if plan.access else ():
        cli.out.warn(warning)
    plan.check(can_confirm=can_confirm)
    return 0


def rehearse_plan(cli: Cli, plan: AppPlan, *, yes: bool, timeout_s: float | None) -> int:
    """Print a plan, and try it on a sealed clone without applying it."""
    preview_plan(cli, plan.for_rehearsal())
    if not (yes or _may_read_outside(cli, plan)):
        return 1
    with live_progress(cli, plan.name, changes_app=False) as on_progress:
        apps_of(cli).rehearse(plan, timeout_s=timeout_s, on_progress=on_progress)
    cli.out.hint(f"{plan.name} was not changed. Apply it: {plan.command}")
    return 0


def apply_plan(
    cli: Cli, plan: AppPlan, *, yes: bool, ignore_backup_failure: bool, timeout_s: float | None, rehearse: bool = False
) -> int:
    """Show a plan, ask if it would lose something, apply it, and print the app's URLs."""
    can_confirm = yes or cli.is_interactive()
    if cli.is_interactive() and not yes:
        plan = _offer_in_place(cli, _offer_host(cli, plan))
    if rehearse:
        plan = plan.for_rehearsal()
    if not can_confirm:
        plan = plan.unconfirmed()
    is_shown = plan.has_changes or plan.questions or plan.plan.problems
    if cli.out.is_for_people and is_shown:
        _print_plan(cli, plan, can_confirm=can_confirm)
    plan.check(can_confirm=can_confirm)
    if not (yes or _may_read_outside(cli, plan)):
        return 1
    if plan.avoidable_images and not yes:
        plan = _choose_images(plan)
    if plan.asks_only_for_optional_access and not (yes or plan.cautions):
        if not typer.confirm(f"Allow this? Otherwise {plan.name} is deployed without it.", err=True):
            plan = plan.unconfirmed()
    elif plan.questions and not yes:
        hint = "confirm it with --yes"
        if plan.may_be_other_project:
            hint += ", or name this app with -p NAME"
        refusal = UsageError(f"{'; '.join(plan.questions)}; nothing was changed", hint=hint)
        if not is_confirmed(cli, "Continue?", refusal=refusal):
            return 1
    elif plan.cautions and not yes and not is_confirmed(cli, f"Deploy {plan.name} as a separate app?", refusal=None):
        return 1
    with live_progress(cli, plan.name) as on_progress:
        # A new image can raise a further question, which only --yes answers.
        done = apps_of(cli).apply(
            replace(plan, questions=()),
            yes=yes,
            rehearse=rehearse,
            ignore_backup_failure=ignore_backup_failure,
            timeout_s=timeout_s,
            on_progress=on_progress,
        )
    if not cli.out.is_for_people:
        cli.out.record(asdict(done) | {"plan": plan.as_dict(can_confirm=can_confirm)}, (), name="name")
        return 0
    for note in () if is_shown else plan.plan.notes:
        cli.out.warn(note)
    outcome = f"is {'defined' if plan.target.stopped else 'up'}: release {done.release}"
    cli.out.line(f"{done.name} {outcome if done.has_changed else 'is up to date: nothing has changed'}.")
    print_urls(cli, done)
    _hint_at_records(cli, [route["name"] for route in plan.as_dict()["routes"] if route["to"]])
    if done.has_changed:
        cli.out.hint(f"Logs: formation app logs -f {done.name}")
        # An image may declare a volume that the plan could not know of.
        if any(service.spec.volumes for service in apps_of(cli).history(done.name)[-1].services):
            print_key_warning(cli)
    return 0


def _offer_host(cli: Cli, plan: AppPlan) -> AppPlan:
    """Ask whether a new app runs on the host. The answer also confirms the permissions that it needs there."""
    if plan.on_host is None or plan.observed.releases or not (reason := plan.on_host.find_reason()):
        return plan
    try:
        other = plan.on_host.plan()
        other.check(can_confirm=True)
    except (ConflictError, UsageError):
        return plan
    asked = other.access.questions if other.access else ()
    question = f"Note that {reason}.\nRun {plan.name} on the host instead? O{'; '.join(asked)[1:]}."
    if asked and typer.confirm(printable_lines(question), err=True):
        return replace(other.without_questions(asked), command=plan.command)
    return plan


def _offer_in_place(cli: Cli, plan: AppPlan) -> AppPlan:
    """Ask whether data directories stay on their own file system, unless they cannot be host folders."""
    if plan.in_place is None:
        return plan
    try:
        other = plan.in_place.plan()
        other.check(can_confirm=True)
    except (ConflictError, UsageError) as exc:
        cli.out.remark(f"{plan.in_place.reason}, but cannot be used in place ({exc.message.splitlines()[0]}).")
        return plan
    question = f"{plan.in_place.reason}. Use the files in place, on this machine only? Otherwise they go into a volume."
    if other.folders and other.folders.pending and typer.confirm(printable_lines(question), err=True):
        return replace(other, command=plan.command)
    return plan


def _choose_images(plan: AppPlan) -> AppPlan:
    """Ask separately about rejected images, so that declining them does not hold up the other changes."""
    services = ", ".join(each.service for each in plan.avoidable_images)
    if typer.confirm(f"Give {services} the rejected image? Otherwise only the other changes are deployed.", err=True):
        return plan.without_questions([each.question for each in plan.avoidable_images])
    return plan.with_present_images()


def _may_read_outside(cli: Cli, plan: AppPlan) -> bool:
    question = f"Give {plan.name} the content of {', '.join(map(str, plan.outside_paths))}, from outside its project?"
    return not plan.outside_paths or is_confirmed(cli, question, refusal=None)


def print_urls(cli: Cli, done: Deployment) -> None:
    """Print where an app's services are reached."""
    width = max((len(each.service) for each in done.urls), default=0)
    for each in done.urls:
        cli.out.line(f"  {each.service:<{width}}  {each.url}" + (f"  ({each.remark})" if each.remark else ""))


def _hint_at_records(cli: Cli, keys: list[str]) -> None:
    """Name the DNS records that new hostnames need, unless they are in a domain of this node."""
    if not (hostnames := [key for key in keys if not (key.isdigit() or key.endswith(".internal"))]):
        return
    in_domains = {each["name"] for each in cli.client.fetch(GET_INGRESS)["published"] if each.get("domain")}
    for hostname in (each for each in hostnames if each not in in_domains):
        proof = f"{proof_name(hostname)} TXT {cli.signer().account_id}"
        cli.out.hint(f"{hostname} needs a DNS record that points to an ingress node, and this one: {proof}")
