"""Writes the Compose files that were lost with a machine back to their directories."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.project.contents import KeptProject, path_of
from formation.apps.project.storage import present_project, saved_project
from formation.apps.project.writing import Layout
from formation.apps.recovery.outcome import Shortfall
from formation.apps.recovery.saved_home import SavedHome
from formation.client.intents import Account
from formation.core.app import AppRecord, Outcome, is_clone, release_in_use
from formation.core.errors import FormationError, HostError


class LostProjects:
    """The projects of the cluster's apps that this machine lacks. Making it changes nothing."""

    def __init__(self, account: Account, saved: SavedHome | None, *, skipped: Collection[str]) -> None:
        self.warnings: list[str] = []
        self._projects: list[KeptProject] = []
        apps = (each for each in list_apps(account.api, account.account_id) if each.name not in skipped and not is_clone(each))
        # Of a file that several apps share, the latest release has the latest version.
        for app in sorted(apps, key=lambda each: -release_in_use(each.releases).created_ms):
            if app.releases[-1].outcome is Outcome.REMOVED:
                continue
            session = AppSession(account.api, lambda: account.signer, app.name)
            try:
                project = self._later_project(account, app, saved) or present_project(session, app)
            except FormationError as exc:
                self.warnings.append(f"the Compose files of {app.name} cannot be read: {exc.message}")
                continue
            if project is not None and any(each.is_compose for each in Layout(project, None).missing()):
                self._projects.append(project)

    def _later_project(self, account: Account, app: AppRecord, saved: SavedHome | None) -> KeptProject | None:
        """A machine that was off has missed releases, which the lost machine's backup has."""
        if saved is None or (found := saved.own_backup(app.name)) is None:
            return None
        if found.backup.release.created_ms <= release_in_use(app.releases).created_ms:
            return None
        try:
            return saved_project(found.backup, [saved.key, account.signer.key])
        except FormationError as exc:
            self.warnings.append(f"only older Compose files of {app.name} can be read, and not its backup's: {exc.message}")
            return None

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        return (f"  {project.name}: {describe_places(project)}" for project in self._projects)

    def apply(self, report: Reporter) -> Iterator[Shortfall]:
        """Write them, and yield the failures."""
        for project in self._projects:
            try:
                write_files(project, report.about(project.name))
            except HostError as exc:
                yield Shortfall(f"cannot write the Compose files of {project.name}: {exc.message}", _elsewhere(project))


def describe_places(project: KeptProject) -> str:
    """Say where `write_files` writes."""
    directory = path_of(project.directory)
    outside = {str(each.path.parent) for each in project.files if not each.path.is_relative_to(directory)}
    return f"its Compose files go to {', '.join([str(directory), *sorted(outside)])}"


def write_files(project: KeptProject, report: Reporter) -> None:
    """Raises `HostError`. A file that is there already is the owner's, or another app's later version, and stays."""
    layout, elsewhere = Layout(project, None), _elsewhere(project)
    try:
        written = layout.write_missing()
    except HostError as exc:
        raise HostError(exc.message, hint=f"write its files elsewhere: {elsewhere}; then formation recover --forget") from exc
    for path in layout.conflicts():
        report("warning", "", f"{path} differs from the version that it was deployed with; to get that: {elsewhere}")
    report("note", "", f"its files are in {written.directory}; to change it, run there: {written.command}")
    for path in (each for each in written.omitted if not each.exists()):
        report("warning", "", f"up also reads {path}, which was too large to keep, or unreadable")


def _elsewhere(project: KeptProject) -> str:
    return f"formation app files {project.name} DIRECTORY"
