"""Decides where each service's image comes from, and pulls or builds those that no release has pinned."""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from msgspec.structs import replace

from formation.client.apps.copied import PreparedCopies, add_layer, prepare_copied
from formation.client.apps.planning.observed import Observed, has_failed
from formation.client.apps.planning.release import UNKNOWN_IMAGE, Resolved
from formation.client.apps.progress import Reporter
from formation.client.apps.session import Session
from formation.client.images.dockerfile import build_image
from formation.client.images.names import unique_name
from formation.client.images.operations import describe_image, pull_image
from formation.client.images.session import ImageSession
from formation.client.images.source import source_digest
from formation.client.images.staged import StagedImages
from formation.client.node import segment
from formation.client.vms.private import encode_private, private_digest
from formation.client.vms.restriction import resolve_only_on
from formation.core.app import ServiceRelease, release_in_use
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError, UsageError, error_from_code

if TYPE_CHECKING:
    from formation.compose.definition import AppDefinition, Build, ServiceDefinition

Pull = Literal["missing", "always", "never"]
Image = Mapping[str, Any]


@dataclass(slots=True, kw_only=True)
class Source:
    """One service's image, copied files and secrets."""

    service: ServiceDefinition
    build: Build | None
    digest: str
    """Identifies the image's inputs."""
    copies: PreparedCopies
    copies_digest: str
    secrets: bytes
    only_on: tuple[str, ...]
    base: Image | None = None
    """None: it is yet to be pulled or built."""
    layered: str = ""
    """The digest of the image with the layer of copied files, once it exists."""
    previous: Image | None = None
    """The service's last image, whose ports and volumes a plan assumes for one that is not known yet."""

    def __repr__(self) -> str:
        """Omit the secrets."""
        return f"Source({self.service.name!r})"

    @property
    def work(self) -> str:
        """`pull` or `build`; empty if the image exists."""
        return "" if self.base is not None else "pull" if self.build is None else "build"

    def resolved(self) -> Resolved:
        """Return what the release needs. An image that does not exist yet has a placeholder as its digest."""
        base = UNKNOWN_IMAGE if self.base is None else str(self.base["digest"])
        digest = self.layered or UNKNOWN_IMAGE if self.copies.needs_layer else base
        return Resolved(
            image={**(self.base or self.previous or {}), "digest": digest},
            source=self.digest,
            base_image=base if self.copies.needs_layer else "",
            copied=self.copies.layer_digest,
            copies_digest=self.copies_digest,
            copied_size_bytes=self.copies.layer_size_bytes,
            mounts=tuple(self.copies.mounts),
            secrets=private_digest(self.secrets),
            only_on=self.only_on,
        )


class Sources:
    """The sources of an app's services. Creating this object changes nothing.

    With `keeps_images`, a deployed service has the image that it runs, whatever its files say or has been pulled since.
    """

    def __init__(
        self,
        session: Session,
        images: ImageSession,
        app: AppDefinition,
        observed: Observed,
        *,
        build: bool,
        pull: Pull | None,
        keeps_images: bool = False,
    ) -> None:
        deployed = release_in_use(observed.releases).services if keeps_images and observed.releases else ()
        self._kept = {service.name: service for service in deployed}
        self._session, self._images, self._app, self._observed = session, images, app, observed
        self._described: dict[str, Image | None] = {}
        self._staged = StagedImages(session.api, session.signer, app.name).by_source
        self.by_service = {service.name: self._find(service, build=build, pull=pull) for service in app.services}

    def fetch(self, reporter: Reporter) -> None:
        """Pull and build what is missing, and add the layers of copied files."""
        made: dict[str, Image] = {}
        for name, source in self.by_service.items():
            try:
                if source.base is None:
                    source.base = made[source.digest] = made.get(source.digest) or self.make(source, reporter)
                if source.copies.needs_layer and not self._find_layer(source):
                    done = "copied its files into its image" if source.copies.layer_parts else "added NFS to its image"
                    with reporter.task(name, done, awaited=f"the files of {name}") as on_line:
                        layered = add_layer(self._images, source.base, source.copies, on_line=on_line)
                    source.layered = str(layered["digest"])
            except FormationError as exc:
                raise error_from_code(exc.code, f"service {name}: {exc.message}", exc.hint) from exc

    def make(self, source: Source, reporter: Reporter) -> Image:
        """Pull or build an image."""
        service = source.service
        if source.build is None:
            with reporter.task(service.name, f"pulled {service.image}", awaited=f"the pull of {service.image}") as on_line:
                return pull_image(self._images, service.image, on_line=on_line)
        awaited = f"the image of {service.name}"
        with reporter.task(service.name, "built its image", awaited=awaited, shows_commands=True) as on_line:
            return build_image(self._images, source.build, name=unique_name(self._app.name, service.name), on_line=on_line)

    def _find(self, service: ServiceDefinition, *, build: bool, pull: Pull | None) -> Source:
        signer, policy = self._session.signer, pull or service.pull
        # A worker often names the image that another service builds.
        builds = (other.build for other in self._app.services if other.image and other.image == service.image)
        recipe = service.build or next(filter(None, builds), None)
        guest, used_bytes = service.fields.get("guest"), sum(len(file.content) for file in service.private.files)
        copies = prepare_copied(service.copied, used_bytes=used_bytes, needs_nfs=bool(guest and guest.shared))
        private = replace(service.private, files=(*service.private.files, *copies.private_files))
        salt = hmac.digest(signer.key.seed, b"formation image source 1", "sha256")
        try:
            source = Source(
                service=service,
                build=recipe,
                digest=source_digest("" if recipe else service.image, recipe, salt=salt),
                copies=copies,
                copies_digest=hmac.digest(salt, copies.digest.encode(), "sha256").hex()[:16],
                secrets=encode_private(private, signer, label=f"{self._app.name}/{service.name}"),
                only_on=resolve_only_on(self._session.api, service.fields.get("only_on", ())),
            )
        except (UsageError, NotFoundError, ConflictError) as exc:
            raise type(exc)(f"{service.location}: service {service.name}: {exc.message}", hint=exc.hint) from exc
        if (kept := self._kept.get(service.name)) is not None:
            source.digest, source.base = kept.source, self._describe(kept.base_image or kept.spec.image)
            self._find_layer(source)
            return source
        is_forced = (build or service.pull == "build") if recipe else policy == "always"
        if recipe is None and (built := self._built_by_inactive(service, source.digest)):
            source.digest, is_forced = built, False
        if not is_forced:
            source.base = (None if recipe else self.own_image(service.image)) or self._pinned(source)
        if source.base is None and recipe is None and policy == "never":
            raise NotFoundError(
                f"service {service.name}: the cluster does not have {service.image}, and its pull policy is never",
                hint="formation up --pull missing",
            )
        if source.base is None:
            last = next((each for each in self._earlier(service.name) if each.name == service.name), None)
            with suppress(UnavailableError):
                source.previous = self._describe(last.base_image or last.spec.image) if last else None
        self._find_layer(source)
        return source

    def _built_by_inactive(self, service: ServiceDefinition, pulled: str) -> str:
        """Return the source of the image if a service that is left out has built it. A registry's would be another one."""
        others = (each for each in self._earlier(service.name) if each.name in self._app.inactive_services)
        source = next((each.source for each in others if each.spec.image_name == service.image), pulled)
        return "" if source == pulled else source

    def _earlier(self, name: str) -> Iterator[ServiceRelease]:
        """Yield the services of earlier releases, newest first. Those of failed releases come last."""
        for release in sorted(self._observed.releases, key=lambda each: (has_failed(each), -each.number)):
            yield from sorted(release.services, key=lambda service: service.name != name)

    def _pinned(self, source: Source) -> Image | None:
        if source.digest in self._staged:
            return self._describe(self._staged[source.digest])
        earlier = (each for each in self._earlier(source.service.name) if each.source == source.digest)
        return next(filter(None, (self._describe(each.base_image or each.spec.image) for each in earlier)), None)

    def _find_layer(self, source: Source) -> bool:
        if source.base is not None and source.copies.needs_layer and not source.layered:
            key = (source.base["digest"], source.copies.layer_digest)
            digests = (each.spec.image for each in self._earlier(source.service.name) if (each.base_image, each.copied) == key)
            source.layered = next(filter(self._describe, digests), "")
        return bool(source.layered)

    def own_image(self, reference: str) -> Image | None:
        """Return the account's own image of this name or tag. As in Docker, it takes precedence over a registry's."""
        if "/" in reference or "@" in reference:
            return None
        with suppress(NotFoundError, UsageError, ConflictError):
            found = self._session.api.get(f"/v1/images/{segment(reference)}", {"account": self._session.owner})
            if found.get("is_own") and not found["digest"].removeprefix("sha256:").startswith(reference):
                return self._describe(found["digest"])
        return None

    def _describe(self, digest: str) -> Image | None:
        if digest not in self._described:
            try:
                self._described[digest] = describe_image(self._images, digest)
            except NotFoundError:
                self._described[digest] = None
            except UnavailableError as exc:
                # A new pull could bring another version, which nobody asked for.
                raise UnavailableError(
                    f"cannot read the pinned image {digest[:19]}: {exc.message}",
                    hint="start a node that stores it, or take new images: formation up --pull always --build",
                ) from exc
        return self._described[digest]
