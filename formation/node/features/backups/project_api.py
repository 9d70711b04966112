"""The API route that returns the encrypted files of a release's project."""

from __future__ import annotations

from base64 import b64encode

from formation.api.apps import GET_PROJECT, SealedProject
from formation.core.errors import NotFoundError
from formation.node.features.backups.targets.sources import Sources
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode


class ProjectApi:
    """The handler for this route."""

    def __init__(self, local: LocalNode, sources: Sources) -> None:
        self._local, self._sources = local, sources

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_PROJECT, self.get_project, query=("owner", "release")),)

    async def get_project(self, request: RouteRequest) -> SealedProject:
        """Get the files that a release of an app was made from. Only the app's owner can decrypt them.

        Raises:
          NotFoundError: there is no such release, or it has kept no files.
          UnavailableError: no reachable node has them.
        """
        owner, name = request.query.get("owner", ""), request.path["name"]
        app = self._local.state.view.app(owner, name)
        for release in app.releases if app else ():
            if str(release.number) == request.query.get("release") and release.project:
                return {"boxes": [b64encode(each).decode() for each in await self._sources.project(owner, release.project)]}
        raise NotFoundError(f"that release of {name[:64]!r} has kept no files", hint="give ?owner=ACCOUNT_ID&release=NUMBER")
