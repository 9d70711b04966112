"""Pulls and builds an app's images ahead of a deployment. Nothing that runs is changed."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from formation.api.images import FoundImage
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.sources import Source, Sources
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.session import AppSession
from formation.apps.updates.outdated import keep_if_unchanged
from formation.client.images.background import BackgroundPulls
from formation.client.images.session import ImageSession
from formation.client.images.staged import StagedImages
from formation.compose.definition import AppDefinition
from formation.compose.mapping import file_server
from formation.core.errors import FormationError, error_from_code


@dataclass(frozen=True, slots=True)
class Upgrade:
    """Makes the images of all or some of an app's services. Its methods return the digests by service."""

    session: AppSession
    images: ImageSession
    app: AppDefinition
    services: Collection[str]
    report: Reporter

    def pull(self, *, only_missing: bool, ignore_buildable: bool, ignore_failures: bool) -> dict[str, str]:
        """Pull the images. One failure does not stop the others."""
        sources = self._sources(is_forced=not only_missing)
        groups: dict[str, list[Source]] = {}
        for group in self._distinct(sources):
            if self._is_pulled(sources, group[0], ignore_buildable=ignore_buildable):
                groups[group[0].service.name] = group
        pulled: dict[str, list[FoundImage]] = {}
        failures: list[FormationError] = []

        def pull(group: Sequence[Source], on_progress: OnProgress) -> dict[str, list[FoundImage]]:
            return {each.service.name: self._pull(sources, each, Reporter(on_progress)) for each in group}

        with BackgroundPulls({name: partial(pull, group) for name, group in groups.items()}, self.session.nodes()) as pulls:
            for name, (source, *_) in groups.items():
                try:
                    pulled |= pulls.result(name, self.report.forward, needs_all=False)
                except FormationError as exc:
                    if source.build is not None:
                        self.report("warning", name, f"its image must be built, because it cannot be pulled: {exc.message}")
                    elif ignore_failures:
                        self.report("warning", name, exc.message)
                    else:
                        failures.append(error_from_code(exc.code, f"service {name}: {exc.message}", exc.hint))
        digests = self._stage(sources, pulled)
        if failures:
            raise error_from_code(failures[0].code, "\n".join(each.message for each in failures), failures[0].hint)
        return digests

    def build(self, *, args: Mapping[str, str], no_cache: bool, pull: bool) -> dict[str, str]:
        """Build the images."""
        sources = self._sources(is_forced=True)
        built: dict[str, str] = {}
        for group in self._distinct(sources):
            if (build := group[0].build) is None:
                continue
            build = replace(build, args={**build.args, **args}, no_cache=build.no_cache or no_cache, pull=build.pull or pull)
            try:
                made = {each.service.name: sources.make(replace(each, build=build), self.report) for each in group}
                built |= self._stage(sources, made)
            except FormationError as exc:
                raise error_from_code(exc.code, f"service {group[0].service.name}: {exc.message}", exc.hint) from exc
        return built

    def _sources(self, *, is_forced: bool) -> Sources:
        """Leave out the file server, whose image comes with Formation, and the mounted files, which need not exist yet."""
        observed = self.session.observe(self.app)
        app = as_deployed(self.app, observed)
        services = tuple(replace(each, copied=()) for each in app.services if each.name != file_server.NAME or each.image)
        app = replace(app, services=services)
        return Sources(self.session, self.images, app, observed, build=is_forced, pull="always" if is_forced else "missing")

    def _distinct(self, sources: Sources) -> Iterator[list[Source]]:
        """Yield the services that have the same source together."""
        chosen = [source for name, source in sources.by_service.items() if not self.services or name in self.services]
        chosen = [source for source in chosen if "is_app_vm" not in source.service.fields]
        for digest in dict.fromkeys(source.digest for source in chosen):
            yield [source for source in chosen if source.digest == digest]

    def _is_pulled(self, sources: Sources, source: Source, *, ignore_buildable: bool) -> bool:
        service = source.service
        is_excluded = service.pull in ("never", "build") or (source.build is not None and ignore_buildable)
        if not service.image or is_excluded or source.base is not None:
            return False
        is_own = sources.own_image(service.image) is not None
        if is_own:
            self.report("note", service.name, f"{service.image} is your own image, so it is not pulled")
        return not is_own

    def _pull(self, sources: Sources, source: Source, report: Reporter) -> list[FoundImage]:
        pulled = sources.make(replace(source, build=None), report)
        return [keep_if_unchanged(self.images, source.service.image, running=source.previous, pulled=each) for each in pulled]

    def _stage(self, sources: Sources, made: Mapping[str, Sequence[FoundImage]]) -> dict[str, str]:
        by_source: dict[str, list[str]] = {}
        for name, images in made.items():
            digests = by_source.setdefault(sources.by_service[name].digest, [])
            digests += [image["digest"] for image in images if image["digest"] not in digests]
        if by_source:
            session = self.session
            app = get_app(session.api, session.owner, session.name)
            StagedImages(session.api, session.signer, session.name).add(by_source, after=app.releases[-1].number if app else 0)
        return {name: images[0]["digest"] for name, images in made.items()}
