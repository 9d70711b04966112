"""What a project has that its file does not describe: services that have left it, and one-offs that have ended."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.compose.project import Project
from formation.cli.compose.states import has_ended

if TYPE_CHECKING:
    from formation.compose.load.model import Project as Model

RemoveOrphans = Annotated[
    bool, typer.Option("--remove-orphans", help="Remove the services that have left the file, and ended one-offs.")
]


def removes_orphans(model: Model, *, flag: bool) -> bool:
    """Whether the flag or the project's variables ask for that."""
    return flag or _is_set(model, "COMPOSE_REMOVE_ORPHANS")


def settle_orphans(project: Project, model: Model, services: Collection[str], *, removes: bool) -> None:
    """Delete the ended one-offs, or warn of them and of the orphaned services. Removing those is the caller's plan."""
    from formation.apps.deploy.one_offs import delete_one_offs

    ended = [vm for vm in project.one_offs() if has_ended(vm)]
    if removes and not project.is_dry_run:
        delete_one_offs(project.session, (vm["vm_id"] for vm in ended))
    if removes or _is_set(model, "COMPOSE_IGNORE_ORPHANS"):
        return
    for kind, names in (("services", sorted(services)), ("one-offs", [vm["spec"]["name"] for vm in ended])):
        if names:
            project.cli.out.warn(f"found orphan {kind} ({', '.join(names)}); remove them with --remove-orphans")


def _is_set(model: Model, variable: str) -> bool:
    return model.environment.get(variable, "").lower() in ("1", "t", "true", "y")
