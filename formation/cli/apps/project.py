"""Finds the app that a command means: the one that it names, or that of the current directory."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from formation.cli.apps.suggestions import ProjectOptions
from formation.core.errors import UsageError
from formation.core.model.workload.clone import original_of


def find_app_name(name: str | None) -> str:
    """Return the app with this name, or else that of the current directory."""
    from formation.compose.names import app_label

    if name:
        return name if original_of(name) else app_label(name)
    try:
        return find_project(ProjectOptions())[0]
    except UsageError as exc:
        raise UsageError(exc.message, hint="name the app; formation app list shows yours") from exc


def find_project(options: ProjectOptions) -> tuple[str, Path | None]:
    """Return the app's name, and the project's directory if the name is only that directory's."""
    from formation.compose.load.project import project_name
    from formation.compose.names import app_label

    if original_of(options.name):
        return options.name, None
    found, directory = options.read(project_name)
    return app_label(found), directory


def named_volumes(app: str, options: ProjectOptions) -> list[str]:
    """Return the account's names for the volumes that the app's files declare; none if they cannot be read."""
    from formation.compose.load.project import load_project
    from formation.compose.names import app_label, volume_name

    try:
        project = replace(options, name="").read(load_project)
    except UsageError:
        return []
    return [volume_name(node.value_at("name") or f"{app_label(app)}_{key}") for key, node in project.section("volumes").items()]
