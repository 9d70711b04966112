"""Loads an app from its Compose files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from formation.compose.definition import AppDefinition
from formation.compose.history import History
from formation.compose.load.model import ComposeError
from formation.compose.load.project import load_project, project_name
from formation.compose.mapping.key_check import Findings, check_keys
from formation.compose.mapping.project import map_project


def load_app(
    files: Sequence[Path] = (),
    *,
    directory: Path,
    project_directory: Path | None = None,
    name: str = "",
    env_files: Sequence[Path] = (),
    profiles: Sequence[str] = (),
    services: Sequence[str] = (),
    environ: Mapping[str, str],
) -> AppDefinition:
    """Read Compose files and map them to VMs. The arguments are those of `load_project`.

    Raises:
      ComposeError: the files are invalid, or the app cannot be deployed.
    """
    try:
        project = load_project(
            files,
            directory=directory,
            project_directory=project_directory,
            name=name,
            env_files=env_files,
            profiles=profiles,
            services=services,
            environ=environ,
        )
    except ComposeError as exc:
        if exc.model is None:
            raise
        # A misspelt key is often the cause of the loader's error.
        findings = Findings()
        check_keys(exc.model, {}, findings)
        errors = sorted((*exc.findings, *findings.errors), key=lambda error: (error.location.path, error.location.line))
        raise ComposeError(errors, warnings=exc.warnings) from None
    is_named_by_file = not (name or project.has_default_name) and project.name == _own_name(project.directory)

    def mapped(history: History) -> AppDefinition:
        return replace(
            map_project(project, history),
            has_default_name=project.has_default_name,
            has_name_from_file=is_named_by_file,
            is_selection=bool(services),
            with_history=mapped,
        )

    return mapped(History())


def _own_name(directory: Path) -> str:
    """Return the name that a directory's project has without flags and without the caller's variables; empty: none."""
    try:
        return project_name(directory=directory, environ={})[0]
    except ComposeError:
        return ""
