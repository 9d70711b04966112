"""Loads a Compose project, in the order of Compose's own loader."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from formation.compose.definition import Confinement, Finding, Location
from formation.compose.load.assembly import Assembler
from formation.compose.load.discovery import Sources, default_env_files, find_sources, normalise_name, split_list
from formation.compose.load.interpolation import interpolate
from formation.compose.load.model import SECTIONS, Node, Project, Report
from formation.compose.load.pre_start import with_hook_jobs
from formation.compose.load.resolution import (
    add_defaults,
    check_service,
    read_files,
    select_services,
    update,
)

# The mapping compares these with each other. The limits are for all services together, also the inactive ones.
DEFINED_SERVICE_COUNT_MAX = 512
ITEM_COUNTS_MAX = {"volumes": 1024, "tmpfs": 1024, "networks": 1024, "links": 256, "secrets": 2048, "configs": 2048}

_NAME_HINT = "give a name of lower-case letters, digits, - and _ with -p"


def load_project(
    files: Sequence[Path] = (),
    *,
    directory: Path,
    project_directory: Path | None = None,
    name: str = "",
    env_files: Sequence[Path] = (),
    profiles: Sequence[str] = (),
    services: Sequence[str] = (),
    environ: Mapping[str, str],
    confinement: Confinement | None = None,
    interpolates: bool = True,
    reads_env_files: bool = True,
    checks_services: bool = True,
    adds_hook_jobs: bool = True,
) -> Project:
    """Find, read and merge a project's files.

    Args:
      files: as given with `-f`; `-` is standard input. Empty: they are searched for.
      directory: the caller's working directory.
      project_directory: the base of relative paths in the files; by default the first file's directory.
      services: only these and their dependencies are active. Empty: all that the profiles enable.
      confinement: the only files that may be read.
      interpolates, reads_env_files, checks_services, adds_hook_jobs: a project that lacks such a step can only be printed.

    Raises:
      ComposeError: with every error that could be found.
    """
    report = Report(confinement=confinement)
    sources = find_sources(
        files, directory=directory, project_directory=project_directory, env_files=env_files, environ=environ, report=report
    )
    report.raise_errors()
    assembler = Assembler(report, environ.get("HOME") or os.path.expanduser("~"), interpolates=interpolates)
    chosen = _chosen_name(name, sources, assembler)
    name = chosen or _default_name(sources, report)
    variables = {**sources.variables, "COMPOSE_PROJECT_NAME": name}
    model = report.spend_on(assembler.load(sources.files, sources.directory, variables))
    report.raise_errors()
    model = _with_sections(model, report)
    if adds_hook_jobs:
        model = update(model, ("services",), lambda services: with_hook_jobs(services, report))
    _check_counts(model.entries["services"], report)
    model = update(model, ("services", "*"), add_defaults)
    section = model.entries["services"]
    # Without profiles, the one with the empty name is active, as in `profiles: [${PROFILE:-}]`.
    profiles = profiles or split_list(variables.get("COMPOSE_PROFILES", "")) or [""]
    selected = select_services(section, profiles, services, report)
    active = {key: read_files(each, variables, report) for key, each in selected.items()} if reads_env_files else selected
    for key, service in active.items() if checks_services else ():
        check_service(key, service, model, report)
    report.raise_errors(model)
    entries = model.entries | {"services": section.with_value(active)}
    if any(service.get("networks", "default") for service in active.values()):
        entries["networks"] = entries["networks"].derive({"default": {}, **entries["networks"].entries})
    named_paths = assembler.named_paths.union(*(_named_paths(service, model) for service in selected.values() if interpolates))
    # It may be a link.
    named_paths.update(() if env_files else default_env_files(sources.directory, environ))
    inactive = {key: service for key, service in section.entries.items() if key not in active}
    inactive_paths = {path for service in inactive.values() if interpolates for path in _named_paths(service, model)}
    return Project(
        name=name,
        has_default_name=not chosen,
        directory=sources.directory,
        files=sources.files,
        model=model.with_value(entries),
        inactive_services=inactive,
        environment=variables,
        named_paths=tuple(sorted(named_paths)),
        warnings=_distinct(report.warnings),
        confinement=confinement,
        read_files=report.read_files,
        yaml_files=frozenset(report.yaml_files),
        inactive_paths=tuple(sorted(inactive_paths)),
    )


def project_name(
    files: Sequence[Path] = (),
    *,
    directory: Path,
    project_directory: Path | None = None,
    name: str = "",
    env_files: Sequence[Path] = (),
    environ: Mapping[str, str],
) -> tuple[str, Path | None]:
    """Return the name that `load_project` would give, and the project's directory if the name comes from that.

    The files need only be valid YAML, and a given name needs none.
    """
    report = Report()
    if name := name or environ.get("COMPOSE_PROJECT_NAME", ""):
        return _checked_name(name, Location(directory, 0), report), None
    sources = find_sources(
        files, directory=directory, project_directory=project_directory, env_files=env_files, environ=environ, report=report
    )
    # A broken line of `.env` may hide the name, and another app would then be taken for this one.
    report.raise_errors()
    chosen = _chosen_name("", sources, Assembler(report, ""))
    return (chosen, None) if chosen else (_default_name(sources, report), sources.directory)


def _named_paths(service: Node, model: Node) -> Iterator[Path]:
    texts = [item.get("path") for key in ("env_file", "label_file") for item in service.value_at(key, default=())]
    for keys in (("secrets",), ("configs",), ("build", "secrets")):
        texts += (model.value_at(keys[-1], use.get("source"), "file") for use in service.value_at(*keys, default=()))
    if context := service.value_at("build", "context"):
        texts += (context, os.path.join(context, service.value_at("build", "dockerfile", default="")))
        texts += service.value_at("build", "additional_contexts", default={}).values()
    # The others are URLs.
    return (Path(text) for text in texts if text and os.path.isabs(text))


def _checked_name(name: str, location: Location, report: Report) -> str:
    if normalise_name(name) != name:
        raise report.fatal(location, f"{name[:80]!r} is not a valid project name", _NAME_HINT)
    return name


def _chosen_name(given: str, sources: Sources, assembler: Assembler) -> str:
    location = Location(sources.files[0], 0)
    if given := given or sources.variables.get("COMPOSE_PROJECT_NAME", ""):
        return _checked_name(given, location, assembler.report)
    names = [document.get("name") for path in sources.files for document in assembler.documents(path)]
    given_names = (assembler.report.spend_on(each) for each in names if each and each.tag != "!reset")
    written = [interpolate(each, sources.variables, assembler.report) for each in given_names]
    assembler.report.raise_errors()
    texts = [each.value if isinstance(each.value, str) else each.written for each in written if each.value]
    return normalise_name(texts[-1] if texts else "")


def _default_name(sources: Sources, report: Report) -> str:
    if name := normalise_name(sources.directory.name):
        return name
    raise report.fatal(Location(sources.files[0], 0), "the directory's name gives no project name", _NAME_HINT)


def _with_sections(model: Node, report: Report) -> Node:
    entries = {key: each for key, each in model.entries.items() if key not in ("name", "version")}
    if version := model.get("version"):
        report.warn(version.location, "version is obsolete, and has no effect")
    if not model.value_at("services"):
        is_old = any({"image", "build"} & each.entries.keys() for key, each in entries.items() if not key.startswith("x-"))
        hint = "this is the format of Compose 1: indent the services below a line 'services:'" if is_old else ""
        raise report.fatal(model.entries.get("services", model).location, "the file defines no services", hint)
    return model.derive({section: {} for section in SECTIONS} | entries)


def _check_counts(services: Node, report: Report) -> None:
    if len(services.entries) > DEFINED_SERVICE_COUNT_MAX:
        message = f"the project defines more than {DEFINED_SERVICE_COUNT_MAX} services"
        raise report.fatal(services.location, message, "split the app")
    for key, count_max in ITEM_COUNTS_MAX.items():
        if sum(len(items.value) for each in services.entries.values() if (items := each.get(key))) > count_max:
            raise report.fatal(services.location, f"the services have more than {count_max} items of {key}", "split the app")


def _distinct(warnings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Keep one warning for each unset variable, and one of each other warning for each line."""
    distinct: dict[object, Finding] = {}
    for each in warnings:
        distinct.setdefault(each.message if each.message.startswith("the variable ") else each, each)
    return tuple(distinct.values())
