"""Loads an app from its Compose files."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from formation.compose.confinement import check_definition, without_host_inputs
from formation.compose.definition import AppDefinition, Confinement, Finding
from formation.compose.history import History
from formation.compose.load.discovery import find_sources
from formation.compose.load.inputs import inputs_of
from formation.compose.load.model import ComposeError, Project, Report
from formation.compose.load.project import load_project, project_name
from formation.compose.mapping.key_check import Findings, check_keys
from formation.compose.mapping.project import map_project

_HOST_HINT = "to avoid that, run it on the host: formation up --on-host"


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
    is_confined: bool = False,
    confinement: Confinement | None = None,
    may_use_host: bool = False,
    is_on_host: bool = False,
) -> AppDefinition:
    """Read Compose files and map them to VMs. The arguments are those of `load_project`.

    Args:
      is_confined: the confinement is to `directory`.
      may_use_host: if the app can run only on the host's kernel, map it for that, with `vm_errors`.
      is_on_host: map it only for the host's kernel.

    Raises:
      ComposeError: the files are invalid, or the app cannot be deployed.
    """
    confinement = Confinement(root=directory) if is_confined else confinement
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
            confinement=confinement,
        )
    except ComposeError as exc:
        if exc.model is None:
            raise
        # A misspelt key is often the cause of the loader's error.
        findings = Findings()
        check_keys(exc.model, {}, findings)
        raise ComposeError(_by_line([*exc.findings, *findings.errors]), warnings=exc.warnings) from None
    if confinement is not None:
        _check_inputs(project)
    env_files = [directory / path for path in env_files]
    is_named_by_file = not (name or project.has_default_name or _is_named_by_caller(project, env_files))
    selected_files, usual_name = _selected_files(project, env_files), _name_in(project.directory)
    inputs = inputs_of(project, env_files=env_files, profiles=profiles, environ=environ, is_usual=not selected_files)

    def mapped(history: History) -> AppDefinition:
        app = map_project(project, history)
        if confinement is not None:
            check_definition(app, confinement)
        return replace(
            app,
            has_default_name=project.has_default_name,
            has_name_from_file=is_named_by_file,
            selected_files=selected_files,
            named_paths=project.named_paths,
            usual_name=usual_name.replace("_", "-"),
            is_selection=bool(services),
            docker_volumes=_docker_volumes(project),
            with_history=mapped,
            inputs=inputs,
        )

    if is_on_host:
        return mapped(History(is_on_host=True))
    try:
        app = mapped(History())
    except ComposeError as exc:
        if not may_use_host:
            raise
        return _mapped_for_host_instead(mapped, exc)
    return _with_vm_limitations(app)


def _check_inputs(project: Project) -> None:
    """Raise `ComposeError` if a confined project reads or builds on the host. It then has the project's other errors too."""
    rest, errors = without_host_inputs(project)
    if errors:
        try:
            map_project(rest, History())
        except ComposeError as exc:
            errors += exc.findings
        raise ComposeError(_by_line(errors))


def _by_line(errors: Sequence[Finding]) -> list[Finding]:
    return sorted(errors, key=lambda error: (error.location.path, error.location.line))


def mapped_for(app: AppDefinition, *, is_on_host: bool) -> AppDefinition:
    """Return an app that has just been loaded, for the host's kernel or for a VM. Raises `ComposeError`."""
    if app.with_history is None or app.is_on_host == is_on_host:
        return app
    return app.with_history(History(is_on_host=is_on_host))


def _mapped_for_host_instead(mapped: Callable[[History], AppDefinition], in_vm: ComposeError) -> AppDefinition:
    """Map an app that fails in a VM for the host. If that fails too, raise the host's errors unless it cures nothing."""
    try:
        return replace(mapped(History(is_on_host=True)), vm_errors=in_vm.findings)
    except ComposeError as on_host:
        cured = {*in_vm.findings, *_limitations(in_vm.warnings)} - {*on_host.findings, *on_host.warnings}
        raise (on_host if cured else in_vm) from None


def _with_vm_limitations(app: AppDefinition) -> AppDefinition:
    """Note the limitations that an app would not have on the host, and say so in their hints."""
    if not (limitations := _limitations(app.warnings)):
        return app
    try:
        remaining = _limitations(mapped_for(app, is_on_host=True).warnings)
    except ComposeError:
        return app
    # The host may have another limitation in place of one.
    replaced = {each.location for each in {*remaining} - {*limitations}}
    cured = tuple(each for each in limitations if each not in remaining and each.location not in replaced)
    hinted = {each: replace(each, hint="; or ".join(filter(None, (_HOST_HINT, each.hint)))) for each in cured}
    return replace(app, vm_limitations=cured, warnings=tuple(hinted.get(each, each) for each in app.warnings))


def _limitations(warnings: Sequence[Finding]) -> list[Finding]:
    return [each for each in warnings if each.is_limitation]


def _docker_volumes(project: Project) -> dict[str, str]:
    return {
        key: node.value_at("name") or (key if node.value_at("external") else f"{project.name}_{key}")
        for key, node in project.section("volumes").items()
    }


def _is_named_by_caller(project: Project, env_files: Sequence[Path]) -> bool:
    """Whether the name comes from the caller's variables, or may come from a pipe."""
    has_pipe = not all(path.is_file() for path in (*project.files, *env_files))
    return has_pipe or project.name != _name_in(project.directory, project.files, env_files)


def _name_in(directory: Path, files: Sequence[Path] = (), env_files: Sequence[Path] = ()) -> str:
    """Return the name that files give without the caller's variables; empty if they give none."""
    try:
        return project_name(files, directory=directory, project_directory=directory, env_files=env_files, environ={})[0]
    except ComposeError:
        return ""


def _selected_files(project: Project, env_files: Sequence[Path]) -> tuple[str, ...]:
    with suppress(ComposeError):
        usual = find_sources((), directory=project.directory, project_directory=None, env_files=(), environ={}, report=Report())
        if tuple(usual.files) == project.files and not env_files:
            return ()
    return tuple(os.path.relpath(path, project.directory) for path in (*project.files, *env_files))
