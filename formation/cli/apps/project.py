"""Finds the app that a command means: the one that it names, or that of the current directory."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from formation.cli.framework.context import Cli
from formation.core.errors import UsageError


def find_app_name(_: Cli, name: str | None) -> str:
    """Return the app with this name, or else that of the current directory."""
    from formation.compose.names import app_label

    if name:
        return app_label(name)
    try:
        return find_project("", None, None, None)[0]
    except UsageError as exc:
        raise UsageError(exc.message, hint="name the app; formation app list shows yours") from exc


def find_project(
    name: str, files: Sequence[Path] | None, project_directory: Path | None, env_files: Sequence[Path] | None
) -> tuple[str, Path | None]:
    """Return the app's name, and the project's directory if the name is only that directory's."""
    from formation.compose.load.project import project_name
    from formation.compose.names import app_label

    found, directory = project_name(
        files or (),
        directory=Path.cwd(),
        project_directory=project_directory,
        name=name,
        env_files=env_files or (),
        environ=os.environ,
    )
    return app_label(found), directory


def named_volumes(
    app: str, files: Sequence[Path] | None, project_directory: Path | None, env_files: Sequence[Path] | None
) -> list[str]:
    """Return the account's names for the volumes that the app's files declare; none if they cannot be read."""
    from formation.compose.load.project import load_project
    from formation.compose.names import app_label, volume_name

    try:
        project = load_project(
            files or (),
            directory=Path.cwd(),
            project_directory=project_directory,
            env_files=env_files or (),
            environ=os.environ,
        )
    except UsageError:
        return []
    return [volume_name(node.value_at("name") or f"{app_label(app)}_{key}") for key, node in project.section("volumes").items()]
