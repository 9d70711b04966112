"""Checks that a project uses nothing of its machine beyond its `Confinement`, as one that comes from a browser must.

The loader and the mapping check a path before they look at it, so that no error reveals what is there. Only of the source of a
mount do they find out whether it exists. These functions check the rest.
"""

from __future__ import annotations

from dataclasses import replace

from formation.compose.definition import AppDefinition, Confinement, Finding
from formation.compose.load.model import CONFINED_HINT, Node, Project, Report
from formation.compose.load.resolution import update
from formation.compose.mapping.host_paths import is_placeholder
from formation.core.share import folder_share_name


def without_host_inputs(project: Project) -> tuple[Project, list[Finding]]:
    """Replace what the mapping must not read, so that it can still find the other errors, and return an error for each."""
    report = Report(confinement=project.confinement)

    def without_file(resource: Node) -> Node:
        if (file := resource.get("file")) is None or report.allows_path(project.directory / file.value, file.location):
            return resource
        return resource.derive({"environment": "UNSET", "content": ""})

    def without_build(service: Node) -> Node:
        if (build := service.get("build")) is None:
            return service
        # A builder runs the file's commands on the host.
        report.error(build.location, "the image would be built on the host", CONFINED_HINT)
        return service.derive({"image": "scratch"} | {key: each for key, each in service.entries.items() if key != "build"})

    model = update(project.model, ("services", "*"), without_build)
    for section in ("secrets", "configs"):
        model = update(model, (section, "*"), without_file)
    return replace(project, model=model), report.errors


def check_definition(app: AppDefinition, confinement: Confinement) -> None:
    """Raise `ComposeError` for the mounts and devices of the host. Mounts of its clock and its Docker socket are allowed."""
    report = Report(confinement=confinement)
    folders = {folder_share_name(each.source) for service in app.services for each in service.folders}
    for service in filter(None, (*app.services, app.app_vm)):
        sources = [path for path in service.bind_sources.values() if not is_placeholder(path, confinement)]
        sources += service.outside_files
        sources += (each.source for each in service.copied)
        sources += (each.source for each in service.folders)
        for source in sources:
            report.allows_path(source, service.location)
        if {share.name for share in service.fields.get("shares", ())} - folders:
            report.error(service.location, f"{service.name} would mount a share of its node", CONFINED_HINT)
        if service.fields.get("gpus"):
            report.error(service.location, f"{service.name} would get a GPU of its node", CONFINED_HINT)
    report.raise_errors()
