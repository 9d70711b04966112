"""`formation down --to-docker`: move an app to Docker, with its images and its current data."""

from __future__ import annotations

import os
from functools import partial

from formation.apps.engine.progress import AppProgress
from formation.apps.engine.session import AppSession
from formation.apps.from_docker.engine import Docker
from formation.apps.to_docker.compose import Compose
from formation.apps.to_docker.handover import Handover
from formation.apps.to_docker.plan import HandoverPlan, plan_handover
from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.options import accept_definition, read_definition
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.termination import interrupted_by_termination
from formation.cli.images.for_docker import convert_image
from formation.cli.images.session import image_session
from formation.core.errors import UsageError
from formation.core.own_names import own_volumes


def move_to_docker(cli: Cli, options: ProjectOptions, *, yes: bool, timeout_s: float | None) -> int:
    """Show what a move involves, ask if anything would be left behind, and carry it out."""
    files, errors, _ = read_definition(options, ())
    # The warnings are about what Formation does differently.
    files = accept_definition(cli, files, errors, (), strict=False)
    session = AppSession(cli.client, cli.signer, files.name)
    with options.in_hints(), interrupted_by_termination():
        plan = plan_handover(session, image_session(cli), files, Compose(Docker(), tuple(options.words())))
        plan.check()
        for note in plan.findings.notes:
            cli.out.remark(f"Note: {note}.")
        if not _is_accepted(cli, plan, yes=yes):
            return 1
        with live_progress(cli, files.name) as on_progress:
            handover = Handover(session, plan, partial(convert_image, cli), on_progress, timeout_s)
            try:
                handover.run()
            finally:
                for name, label in handover.kept.items():
                    where = name if os.path.isabs(name) else f"its volume {name}"
                    on_progress(AppProgress("note", "", f"what Docker had in {label} is kept in {where}"))
    _print_result(cli, plan, handover.kept)
    return 0


def _is_accepted(cli: Cli, plan: HandoverPlan, *, yes: bool) -> bool:
    if not (questions := plan.findings.questions):
        return True
    if yes or cli.is_interactive():
        for question in questions:
            cli.out.warn(question)
    refusal = UsageError(f"{'; '.join(questions)}; nothing was changed", hint="confirm it with --yes")
    return yes or is_confirmed(cli, "Continue?", refusal=refusal)


def _print_result(cli: Cli, plan: HandoverPlan, kept: dict[str, str]) -> None:
    name, volumes = plan.app.name, plan.observed.own_volumes
    if not cli.out.is_for_people:
        vms = [vm.spec.name for vm in plan.observed.members()]
        docker = {"project": plan.config.name, "services": list(plan.services), "kept": kept}
        cli.out.record(
            {"name": name, "vms": vms, "deleted_volumes": [], "kept_volumes": volumes, "docker": docker}, (), name="name"
        )
        return
    was_done = plan.is_copied and plan.record is not None and plan.record.phase == "done"
    cli.out.line(f"{name} was moved to Docker already, so nothing has changed." if was_done else f"{name} has moved to Docker.")
    cli.out.hint(f"Check it: {plan.compose.command('ps')}")
    if volumes:
        cli.out.hint(f"Its data also stays here, in {own_volumes(volumes, plan.observed.origins)}: formation volume list")
