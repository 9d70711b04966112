"""The API routes that list apps and their releases."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from formation.api.apps import GET_APP, LIST_APPS, ShownApp
from formation.api.records import AppRecordJson
from formation.core.app import AppRecord, without_newer_fields, without_project
from formation.core.errors import ConflictError, NotFoundError
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.legacy.sealed_folders import with_known_paths
from formation.node.legacy.separate_view import repeatable_release, separate_view
from formation.node.queries.local import LocalNode
from formation.releases import Capability
from formation.vmm.devices.folders.offers import FolderOffers


class AppRecords:
    """Handlers for these routes."""

    def __init__(self, local: LocalNode, host_folders: FolderOffers | None) -> None:
        self._local = local
        self._host_folders = host_folders

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_APPS, self.get_apps, query=("owner",), listed_by="app_id"),
            json_route(GET_APP, self.get_app, query=("owner",)),
        )

    async def get_apps(self, request: RouteRequest) -> list[ShownApp]:
        """List the apps of one account or of all, with their releases."""
        return [self._shown(app, request) for app in self._of_owner(request)]

    async def get_app(self, request: RouteRequest) -> ShownApp:
        """Get an app with its releases.

        Raises:
          NotFoundError: there is no such app.
          ConflictError: `owner` is missing, and several accounts have an app of that name.
        """
        name = request.path["name"]
        found = [app for app in self._of_owner(request) if app.name == name]
        if not found:
            raise NotFoundError(f"there is no app named {name[:64]!r}", hint="formation app list")
        if len(found) > 1:
            raise ConflictError(f"{len(found)} accounts have an app named {name!r}", hint="add ?owner=ACCOUNT_ID")
        return self._shown(found[0], request)

    def _of_owner(self, request: RouteRequest) -> list[AppRecord]:
        return [app for app in self._local.state.view.apps() if request.query.get("owner", "") in ("", app.owner)]

    def _shown(self, app: AppRecord, request: RouteRequest) -> ShownApp:
        if request.needs_older_form:
            view = separate_view(self._local, app)
            releases = view.releases if view else tuple(repeatable_release(app.name, each) for each in app.releases)
            app = replace(app, releases=tuple(map(without_newer_fields, releases)))
            # The same callers can list the offers.
            if self._host_folders and (request.is_local or request.account_id == app.owner):
                app = with_known_paths(app, (each.path for each in self._host_folders.offers if each.account == app.owner))
        if request.is_own_client and not Capability.PROJECT_FILES.is_in(request.client_version):
            app = replace(app, releases=tuple(map(without_project, app.releases)))
        record: AppRecordJson = msgspec.to_builtins(app)
        return {**record, "app_id": f"{app.owner}/{app.name}"}
