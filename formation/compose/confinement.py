"""Checks that a project uses nothing of its machine beyond its `Confinement`, as one that comes from a browser must.

The loader and the mapping check a path before they look at it, so that no error reveals what exists.
These functions check the rest.
"""

from __future__ import annotations

from formation.compose.definition import AppDefinition, Confinement
from formation.compose.load.model import CONFINED_HINT, Project, Report
from formation.core.share import folder_share_name


def check_project(project: Project) -> None:
    """Raise `ComposeError` for what the mapping must not read."""
    report = Report(confinement=project.confinement)
    for section in ("secrets", "configs"):
        for resource in project.section(section).values():
            if file := resource.get("file"):
                report.check_path(project.directory / file.value, file.location)
    for name, service in project.section("services").items():
        # A builder runs the file's commands on the host.
        if build := service.get("build"):
            raise report.fatal(build.location, f"the image of {name} would be built on the host", CONFINED_HINT)


def check_definition(app: AppDefinition, confinement: Confinement) -> None:
    """Raise `ComposeError` for the mounts and devices of the host. Mounts of its clock and its Docker socket are allowed."""
    report = Report(confinement=confinement)
    folders = {folder_share_name(each.source) for service in app.services for each in service.folders}
    for service in filter(None, (*app.services, app.app_vm)):
        sources = [*service.bind_sources.values(), *service.outside_files]
        sources += (each.source for each in service.copied)
        sources += (each.source for each in service.folders)
        for source in sources:
            report.check_path(source, service.location)
        if {share.name for share in service.fields.get("shares", ())} - folders:
            raise report.fatal(service.location, f"{service.name} would mount a share of its node", CONFINED_HINT)
        if service.fields.get("gpus"):
            raise report.fatal(service.location, f"{service.name} would get a GPU of its node", CONFINED_HINT)
