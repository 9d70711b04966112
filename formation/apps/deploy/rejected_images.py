"""Finds the services to which a plan would give an image that the app's updates have rejected.

A rejection has the registry's digest, so it holds under any tag and on any node. For an image of the cluster, the node that has
imported it knows that digest. For one that is yet to be pulled, the registry is asked. The pull may still bring another one,
such as the cached image while the registry is down, so a deployment looks again once it has its images.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from formation.apps.deploy.sources import Source
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed, has_failed
from formation.apps.planning.release import UNKNOWN_IMAGE
from formation.apps.updates.rejections import RejectedVersion, read_rejections
from formation.client.images.context import base_references
from formation.client.images.names import docker_reference
from formation.client.images.origins import registry_digests, tag_manifest
from formation.client.images.session import ImageSession
from formation.core.app import Outcome, ServiceRelease, is_auxiliary
from formation.core.errors import UsageError


@dataclass(frozen=True, slots=True, kw_only=True)
class RejectedImage:
    """A rejected version that a service would get."""

    service: str
    version: RejectedVersion
    is_avoidable: bool
    """The service's files name the same image as before, so it can keep the one that it runs."""

    @property
    def question(self) -> str:
        """What the user must confirm."""
        return f"{self.service} would get {self.description}"

    @property
    def description(self) -> str:
        """The image, why it was rejected, and how to try it."""
        trial = f"formation up --pull always --rehearse {self.service}"
        return f"a version of {self.version.image} that {self.version.reason} (to try it on a clone first: {trial})"


def find_rejected_images(
    session: AppSession, observed: Observed, services: Iterable[ServiceRelease], sources: Mapping[str, Source]
) -> tuple[RejectedImage, ...]:
    """Return the rejected versions that these services would newly get. `sources` override their images."""
    present = _present_services(observed)
    changed = [each for each in services if _may_change(each, sources.get(each.name), present.get(each.name))]
    if not (observed.releases and changed and (rejections := read_rejections(session, observed.releases))):
        return ()
    images, found = ImageSession(session.api, lambda: session.signer), []
    for service in changed:
        source, old = sources.get(service.name), present.get(service.name)
        digests = registry_digests(images, _bases(service, source))
        if source is not None:
            digests.update(_new_manifest(images, tag, source, old) for tag in _suspect_tags(source, old, rejections.values()))
        rejected = digests & rejections.keys()
        if rejected and old is not None:
            # A node's upgrade gives the same version another digest in the cluster.
            rejected -= registry_digests(images, old.bases.values())
        if rejected:
            is_avoidable = source is not None and source.local is None and old is not None and old.source == source.digest
            found.append(RejectedImage(service=service.name, version=rejections[min(rejected)], is_avoidable=is_avoidable))
    return tuple(found)


def _present_services(observed: Observed) -> dict[str, ServiceRelease]:
    """Return the services of the last release that has succeeded, also if the app is down."""
    succeeded = [each for each in observed.releases if not has_failed(each) and each.outcome is not Outcome.APPLYING]
    return {each.name: each for each in succeeded[-1].services} if succeeded else {}


def _may_change(service: ServiceRelease, source: Source | None, old: ServiceRelease | None) -> bool:
    if is_auxiliary(service.spec):
        return False
    return old is None or bool(source and source.work) or not _bases(service, source) <= set(old.bases.values())


def _bases(service: ServiceRelease, source: Source | None) -> set[str]:
    return {each["digest"] for each in source.bases} if source else set(service.bases.values())


def _suspect_tags(source: Source, old: ServiceRelease | None, versions: Iterable[RejectedVersion]) -> Iterator[str]:
    """Yield the tags from which a source's image will come, if their repository has a rejected version.

    A build counts only where it replaces that repository's image. Elsewhere, it is a tool that merely shares the base.
    """
    repositories = {_repository(each.image) for each in versions} - {""}
    if source.work == "pull" and _repository(source.service.image) in repositories:
        yield source.service.image
    if source.build and old and old.source != source.digest and (replaced := _repository(old.spec.image_name)) in repositories:
        yield from (each for each in base_references(source.build) if _repository(each) == replaced)


def _new_manifest(images: ImageSession, tag: str, source: Source, old: ServiceRelease | None) -> str:
    architecture = source.choice.architectures[0]
    running = old.bases.get(architecture, UNKNOWN_IMAGE) if old else UNKNOWN_IMAGE
    return tag_manifest(images, tag, architecture=architecture, unless=running)


def _repository(reference: str) -> str:
    with suppress(UsageError):
        parsed = docker_reference(reference)
        return f"{parsed.host}/{parsed.repository}"
    return ""
