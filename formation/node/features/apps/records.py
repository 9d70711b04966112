"""The API routes that list apps and their releases."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from formation.api.apps import GET_APP, LIST_APPS, ShownApp
from formation.api.records import AppRecordJson
from formation.core.app import AppRecord, AppRelease, is_file_server, to_older_service, without_newer_fields, without_project
from formation.core.errors import ConflictError, NotFoundError
from formation.core.spec import VOLUME_COUNT_MAX
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.legacy.separate_view import separate_view, separated_release
from formation.node.queries.local import LocalNode
from formation.releases import Capability


class AppRecords:
    """Handlers for these routes."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local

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
            app = replace(app, releases=view.releases if view else tuple(_repeatable(app.name, each) for each in app.releases))
            app = replace(app, releases=tuple(map(without_newer_fields, app.releases)))
        if request.is_own_client and not Capability.PROJECT_FILES.is_in(request.client_version):
            app = replace(app, releases=tuple(map(without_project, app.releases)))
        record: AppRecordJson = msgspec.to_builtins(app)
        return {**record, "app_id": f"{app.owner}/{app.name}"}


def _repeatable(app: str, release: AppRelease) -> AppRelease:
    """An older client refuses to create a VM with many volumes. It can give each service a VM, unless that needs NFS."""
    if any(len(each.spec.volumes) > VOLUME_COUNT_MAX for each in release.services):
        separate = separated_release(app, release)
        if not any(is_file_server(each.spec) for each in separate.services):
            return separate
    return replace(release, services=tuple(map(to_older_service, release.services)))
