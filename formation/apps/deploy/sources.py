"""Decides where each service's image comes from, and pulls or builds those that no release has pinned.

A service has one image for the architecture that suits it best. If it has no data, it also gets those of the other
architectures that its nodes run, but only when its image is pulled or built anyway, so that all come from one source.
"""

from __future__ import annotations

import dataclasses
import hmac
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, Protocol, cast

from msgspec import UNSET
from msgspec.structs import replace

from formation import __version__
from formation.api.images import GET_IMAGE, FoundImage
from formation.apps.deploy.copied import PreparedCopies, add_layer, has_modules, prepare_copied
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.architectures import needs_of_app_vm, needs_of_service
from formation.apps.planning.observed import Observed, has_failed
from formation.apps.planning.obstacles import OWN_INIT, find_obstacles
from formation.apps.planning.release import UNKNOWN_IMAGE, Resolved, is_grouped, release_service
from formation.client.images.background import BackgroundPulls
from formation.client.images.dockerfile import build_image
from formation.client.images.names import unique_name
from formation.client.images.operations import describe_image, other_architectures, pull_image
from formation.client.images.platforms import Choice, architecture_in, choose, is_mixed, outdated_text, variants_in
from formation.client.images.session import ImageSession, OnLine, ProgressLine
from formation.client.images.source import source_digest, source_salt
from formation.client.images.staged import StagedImages
from formation.client.vms.private import encode_private, private_digest
from formation.client.vms.restriction import resolve_only_on
from formation.compose.definition import AppDefinition, Build, ServiceDefinition
from formation.core.app import ServiceRelease, release_in_use
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError, UsageError, error_from_code
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.container import INITS
from formation.core.model.workload.private import private_process
from formation.core.spec.architectures import architecture_of, images_of
from formation.core.spec.kept_data import keeps_data

Pull = Literal["missing", "always", "never"]
# A VM has these once, whichever of its images runs.
_SHARED_KEYS = ("volumes", "expose", "health", "resources")
# Images that arrive closer together than this start together, because a further wave takes a few seconds too.
STRAGGLER_S = 5.0


class WhilePulling(Protocol):
    """What goes on while `Sources.fetch` waits for a pull."""

    def beat(self) -> None:
        """Called often."""

    def advance(self, sources: Sources, lacking: Collection[str]) -> None:
        """Called while the pulls of these services lag behind. All other images are complete."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalImage:
    """An image on this machine that takes the place of a pull or build. The release pins it as it would their result."""

    key: str
    volumes: tuple[str, ...]
    copy: Callable[[ImageSession, OnLine], FoundImage]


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
    secrets_digest_without_labels: str
    only_on: tuple[str, ...]
    choice: Choice
    bases: list[FoundImage] = field(default_factory=list)
    """Its image for each architecture, the best one first; empty: it is yet to be pulled or built."""
    layered: dict[str, str] = field(default_factory=dict)
    """Maps a base image's digest to the digest of the image that adds the copied files, once that image exists."""
    is_own: bool = False
    """Its image is one that the account has built or tagged."""
    notes: list[str] = field(default_factory=list)
    previous: FoundImage | None = None
    """The service's last image, whose ports and volumes a plan assumes for one that is not known yet."""
    local: LocalImage | None = None

    def __repr__(self) -> str:
        """Omit the secrets."""
        return f"Source({self.service.name!r})"

    @property
    def base(self) -> FoundImage | None:
        """The best of `bases`."""
        return self.bases[0] if self.bases else None

    @property
    def wants_all(self) -> bool:
        """Whether to make its image for every architecture that suits, unless it has data."""
        platforms = self.service.platforms
        if is_grouped(self.service) or self.local:
            return False
        return platforms.builds_all if self.build else platforms.default not in self.choice.offered

    @property
    def widening(self) -> str:
        """How it could get images for further architectures; empty if its files exclude them."""
        if self.choice.needs.allowed or is_grouped(self.service):
            return ""
        if self.is_own:
            return "build its image for both platforms"
        return "list both platforms in build.platforms" if self.build else "formation up --pull always adds any other"

    @property
    def work(self) -> str:
        """`copy`, `pull` or `build`; empty if the image exists."""
        if self.base is not None:
            return ""
        if self.local:
            return "copy"
        return "pull" if self.build is None else "build"

    def resolved(self) -> Resolved:
        """Return what the release needs. An image that does not exist yet has a placeholder as its digest."""
        # Each architecture needs a placeholder of its own.
        unknown = {name: f"{UNKNOWN_IMAGE[:-1]}{index}" for index, name in enumerate(self._architectures())}
        bases = {architecture_in(each): each["digest"] for each in self.bases} or unknown
        layered = {name: self.layered.get(digest, unknown[name]) for name, digest in bases.items()}
        (architecture, digest), *others = (layered if self.copies.needs_layer else bases).items()
        own = {"digest": digest, "architecture": architecture, "other_images": dict(others)}
        return Resolved(
            image={**(self.base or self.previous or {}), **own},
            source=self.digest,
            base_images=bases if self.copies.needs_layer else {},
            copied=self.copies.layer_digest,
            copies_digest=self.copies_digest,
            copied_size_bytes=self.copies.layer_size_bytes,
            mounts=tuple(self.copies.mounts),
            secrets=private_digest(self.secrets),
            only_on=self.only_on,
        )

    def keeps_data(self) -> bool:
        """Whether it stays on one architecture: in an app VM, or with data, for which its image may declare a volume."""
        return is_grouped(self.service) or keeps_data(release_service(self.service, self.resolved()).spec)

    def _architectures(self) -> Iterable[str]:
        """Return the architectures of its images, or those that it is expected to get."""
        if self.bases:
            return map(architecture_in, self.bases)
        expected = [self.choice.architectures[0]]
        if self.wants_all:
            expected += self.choice.offered
        return dict.fromkeys(expected)


class Sources:
    """The sources of an app's services. Creating this object changes nothing.

    With `keeps_images`, a deployed service has the image that it runs, whatever its files say or has been pulled since.
    `kept` names single services to which that applies.
    What the `earlier` sources of the same command have pulled or built is not made again.
    """

    def __init__(
        self,
        session: AppSession,
        images: ImageSession,
        app: AppDefinition,
        observed: Observed,
        *,
        build: bool,
        pull: Pull | None,
        keeps_images: bool = False,
        kept: Collection[str] = (),
        earlier: Sources | None = None,
        local_images: Mapping[str, LocalImage] | None = None,
    ) -> None:
        deployed = release_in_use(observed.releases).services if observed.releases else ()
        self._kept = {service.name: service for service in deployed if keeps_images or service.name in kept}
        self._session, self._images, self._app, self._observed = session, images, app, observed
        self._described: dict[str, FoundImage | None] = {}
        self._made: dict[tuple[str, str], FoundImage] = dict(earlier._made) if earlier else {}
        self._local_images = local_images or {}
        self._nodes = session.nodes()
        self._here = images.working_node() if is_mixed(self._nodes) else ""
        self._staged = StagedImages(session.api, session.signer, app.name).waiting(observed.releases)
        self.by_service: dict[str, Source] = {}
        if app.app_vm is not None and (observed.app_vm or any(each.container for each in app.services)):
            self.by_service[app.app_vm.name] = self._find_app_vm(app.app_vm, build=build)
        self.by_service |= {service.name: self._find(service, build=build, pull=pull) for service in app.services}

    def obstacles(self) -> dict[str, str]:
        """Return why services that were to be containers cannot, as far as their images are known."""
        grouped = {name: each for name, each in self.by_service.items() if is_grouped(each.service)}
        found = {}
        for name, source in grouped.items():
            image = source.base or source.previous
            process = private_process(source.service.fields.get("process"), source.service.private)
            if source.service.container and self.has_own_init(image["digest"] if image else "", process):
                found[name] = OWN_INIT
        specs = {name: release_service(each.service, each.resolved()).spec for name, each in grouped.items()}
        return found or find_obstacles(self._app, specs, self._observed)

    def has_own_init(self, digest: str, process: ProcessSpec | None) -> bool:
        """Whether a service may start an init system. `digest` is empty if its image is not known yet."""
        process = process or ProcessSpec()
        image = self._describe(digest) if digest else None
        own = image["config"]["entrypoint"] if image and "config" in image and process.entrypoint is None else []
        command = process.entrypoint or process.args or ()
        return not INITS.isdisjoint([*command[:1], *own[:1]])

    def has_modules(self, digest: str) -> bool:
        """Whether a stored image has the kernel's optional modules."""
        image = self._describe(digest)
        return image is not None and has_modules(image)

    def fetch(self, reporter: Reporter, waves: WhilePulling | None = None) -> None:
        """Pull and build what is missing, and add the layers of copied files. The pulls run beside all the rest."""

        def pull(source: Source, on_progress: OnProgress) -> list[FoundImage]:
            with _naming(source):
                return self.make(source, Reporter(on_progress))

        # Further services with the same image find it made.
        first: dict[str, Source] = {}
        for source in self.by_service.values():
            if source.work == "pull":
                first.setdefault(source.digest, source)
        pulls = BackgroundPulls({each.service.name: partial(pull, each) for each in first.values()}, self._nodes)
        lacking = dict(self.by_service)

        def complete(name: str) -> None:
            source = lacking[name]
            if name in pulls:
                source.bases = pulls.result(name, reporter.forward, needs_all=True, meanwhile=partial(overtake, name))
            with _naming(source):
                source.bases = source.bases or self.make(source, reporter)
                source.bases = source.bases[:1] if source.keeps_data() else source.bases
                self._add_layers(source, reporter)
            del lacking[name]

        def overtake(awaited: str) -> None:
            if waves is None:
                return
            waves.beat()
            if pulls.quiet_s < STRAGGLER_S:
                return
            for name, source in list(lacking.items()):
                if name != awaited and (source.work != "pull" or pulls.is_done(first[source.digest].service.name)):
                    complete(name)
            # A build may have outlasted the pulls.
            if pulls.quiet_s >= STRAGGLER_S and not pulls.is_done(awaited):
                waves.advance(self, frozenset(lacking))

        with pulls:
            while lacking:
                complete(next(iter(lacking)))

    def make(self, source: Source, reporter: Reporter) -> list[FoundImage]:
        """Pull or build a service's images, and return the best one first. Services with the same source share them."""
        session = self._images.needing(source.choice.needs)
        first = self._make(source, session, reporter)
        if not source.wants_all or len(source.choice.offered) < 2 or dataclasses.replace(source, bases=[first]).keeps_data():
            return [first]

        def note(line: ProgressLine) -> None:
            reporter("note", source.service.name, line.text)

        return _alike([first, *other_architectures(session, first, lambda each: self._make(source, each, reporter), note)])

    def _make(self, source: Source, session: ImageSession, reporter: Reporter) -> FoundImage:
        service = source.service
        architecture = session.choice().architectures[0]
        key = source.local.key if source.local else source.digest
        if (image := self._made.get((key, architecture))) is not None:
            return image
        which = f" for {architecture}" if session.needs != source.choice.needs else ""
        if source.local is not None:
            with reporter.task(service.name, "copied its image from Docker", awaited=f"the image of {service.name}") as on_line:
                image = source.local.copy(session, on_line)
        elif source.build is None:
            done = f"pulled {service.image}{which}"
            with reporter.task(service.name, done, awaited=f"the pull of {service.image}") as on_line:
                image = pull_image(session, service.image, on_line=on_line)
        else:
            awaited = f"the image of {service.name}"
            with reporter.task(service.name, f"built its image{which}", awaited=awaited, shows_commands=True) as on_line:
                image = build_image(session, source.build, name=unique_name(self._app.name, service.name), on_line=on_line)
        self._made[key, architecture_in(image)] = image
        return image

    def _add_layers(self, source: Source, reporter: Reporter) -> None:
        self._find_layers(source)
        if not source.copies.needs_layer:
            return
        name = source.service.name
        done = "copied its files into its image" if source.copies.layer_parts else "added kernel modules to its image"
        without_layer = [each for each in source.bases if each["digest"] not in source.layered]
        for base in without_layer:
            architecture = architecture_in(base)
            is_other = base is not source.base
            try:
                done_text = f"{done} for {architecture}" if is_other else done
                with reporter.task(name, done_text, awaited=f"the files of {name}") as on_line:
                    layered = add_layer(self._images.only(architecture), base, source.copies, on_line=on_line)
                source.layered[base["digest"]] = layered["digest"]
            except UnavailableError as exc:
                if not is_other:
                    raise
                source.bases.remove(base)
                reporter("warning", name, f"it loses its image for linux/{architecture}: {exc.message}")

    def _find_app_vm(self, service: ServiceDefinition, *, build: bool) -> Source:
        """Another image would restart all services, so even `build` replaces only one that is unreachable or lacks modules."""
        if self._observed.app_vm is None:
            return self._find(service, build=build, pull=None)
        try:
            return self._with_present_image(service)
        except UnavailableError:
            if not build:
                raise
            return self._find(service, build=True, pull=None)

    def _with_present_image(self, service: ServiceDefinition) -> Source:
        source = self._find(service, build=False, pull=None)
        vm = self._observed.app_vm
        if vm is not None and architecture_of(vm.spec) == source.choice.architectures[0]:
            same = (each.source for each in self._earlier(service.name) if each.spec.image == vm.spec.image)
            bases = self._describe_all(images_of(vm.spec), images_of(vm.spec))
            if bases and (has_modules(bases[0]) or not service.needs_modules):
                source.digest, source.bases = next(same, source.digest), bases
        return source

    def _choose(self, service: ServiceDefinition, only_on: tuple[str, ...]) -> Choice:
        """A container takes the architecture of its app VM if it can. Otherwise it turns out to need its own VM."""
        app_vm = self._app.app_vm
        if service is app_vm:
            return choose(self._nodes, self._here, needs_of_app_vm(self._app, only_on, self._observed))
        needs = needs_of_service(service, only_on, self._observed)
        if service.container and app_vm is not None:
            outer = self.by_service[app_vm.name]
            architecture = outer.resolved().image["architecture"]
            needs = dataclasses.replace(needs, current=architecture, node_id=outer.choice.needs.node_id)
            if architecture not in outer.choice.live and not (needs.allowed or needs.data):
                needs = dataclasses.replace(needs, allowed=(architecture,), origin="its app VM")
        return choose(self._nodes, self._here, needs)

    def _find(self, service: ServiceDefinition, *, build: bool, pull: Pull | None) -> Source:
        """Return a service's source, with those of its images that exist already."""
        source = self._new_source(service)
        if (kept := self._kept.get(service.name)) is not None:
            source.digest = kept.source
            source.bases = self._describe_all(kept.bases, kept.bases)
        elif (local := self._local_images.get(service.name)) is not None:
            source.local = local
            source.previous = cast("FoundImage", {"digest": "", "volumes": list(local.volumes)})
            source.bases = [image for (key, _), image in self._made.items() if key == local.key][:1]
        else:
            self._find_bases(source, build=build, policy=pull or service.pull)
        self._find_layers(source)
        return source

    def _new_source(self, service: ServiceDefinition) -> Source:
        """Return a service's source without images: its copied files, its secrets, and the architectures that suit it."""
        signer = self._session.signer
        recipe = self._build_of(service)
        guest = service.fields.get("guest")
        needs_modules = service.needs_modules and not is_grouped(service)
        obstacle = self._why_no_modules(service) if needs_modules else ""
        copies = prepare_copied(
            service.copied,
            used_bytes=sum(len(file.content) for file in service.private.files),
            needs_nfs=bool(guest and guest.shared and not service.container),
            needs_modules=needs_modules and not obstacle,
        )
        private = replace(service.private, files=(*service.private.files, *copies.private_files))
        unlabelled = replace(private, labels=UNSET, exposed_ports=UNSET)
        salt = source_salt(signer.key)
        label = f"{self._app.name}/{service.name}"
        # The content of an app VM's image comes with Formation.
        version = __version__.encode() if "is_app_vm" in service.fields else b""
        try:
            only_on = resolve_only_on(self._session.api, service.fields.get("only_on", ()))
            source = Source(
                service=service,
                build=recipe,
                digest=source_digest("" if recipe else service.image, recipe, salt=salt + version),
                copies=copies,
                copies_digest=hmac.digest(salt, copies.digest.encode(), "sha256").hex()[:16],
                secrets=encode_private(private, signer, label=label),
                secrets_digest_without_labels=private_digest(encode_private(unlabelled, signer, label=label)),
                only_on=only_on,
                choice=self._choose(service, only_on),
                notes=[obstacle] if obstacle else [],
            )
            if service.name not in self._kept:
                source.choice.check("it")
        except (UsageError, NotFoundError, ConflictError) as exc:
            raise type(exc)(f"{service.location}: service {service.name}: {exc.message}", hint=exc.hint) from exc
        return source

    def _build_of(self, service: ServiceDefinition) -> Build | None:
        """Return how a service's image is built. A worker often names the image that another service builds."""
        if service.build or not service.image:
            return service.build
        for other in self._app.services:
            if other.build and other.image == service.image:
                return other.build
        return None

    def _find_bases(self, source: Source, *, build: bool, policy: str) -> None:
        """Give a source the account's own or its pinned images, unless it must be pulled or built again."""
        service = source.service
        if source.build:
            is_forced = build or service.pull == "build"
        elif built := self._built_by_inactive(service, source.digest):
            source.digest = built
            is_forced = False
        else:
            is_forced = policy == "always"
        if not is_forced:
            own = [] if source.build else self._own_variants(source)
            source.bases = own or self._pinned(source)
        if source.base is not None:
            return
        if source.build is None and policy == "never":
            raise NotFoundError(
                f"service {service.name}: the cluster does not have {service.image}, and its pull policy is never",
                hint="formation up --pull missing",
            )
        last = next((each for each in self._earlier(service.name) if each.name == service.name), None)
        with suppress(UnavailableError):
            source.previous = self._describe(last.base_image or last.spec.image) if last else None

    def _why_no_modules(self, service: ServiceDefinition) -> str:
        """The modules are a part of the image, which a VM with snapshots cannot change."""
        for vm in self._observed.members(service.name):
            spec = vm.spec
            if spec.snapshots and not spec.runs_in and not self.has_modules(spec.image):
                return (
                    f"{service.name} gets no TUN, WireGuard, netfilter or FUSE while it has snapshots; "
                    f"to add them, remove those and run up again: formation vm snapshot list {spec.name}"
                )
        return ""

    def _built_by_inactive(self, service: ServiceDefinition, pulled: str) -> str:
        """Return the source of the image if a service that is left out has built it. A registry's would be another one."""
        others = (each for each in self._earlier(service.name) if each.name in self._app.inactive_services)
        source = next((each.source for each in others if each.spec.image_name == service.image), pulled)
        return "" if source == pulled else source

    def _earlier(self, name: str) -> Iterator[ServiceRelease]:
        """Yield the services of earlier releases, newest first. Those of failed releases come last."""
        for release in sorted(self._observed.releases, key=lambda each: (has_failed(each), -each.number)):
            yield from sorted(release.services, key=lambda service: service.name != name)

    def _pinned(self, source: Source) -> list[FoundImage]:
        """Return the newest images of this source that suit. They do not if only nodes of another architecture are up."""
        choice = source.choice
        staged = {}
        for digest in self._staged.get(source.digest, ()):
            if image := self._describe(digest):
                staged[architecture_in(image)] = image["digest"]
        released = [each.bases for each in self._earlier(source.service.name) if each.source == source.digest]
        for digests in (staged, *released):
            names = [name for name in choice.architectures if name in digests]
            if source.service.container and not self._observed.members(source.service.name):
                names = [name for name in names if name == choice.architectures[0]]
            is_usable = names and (names[0] in choice.live or choice.architectures[0] not in choice.live)
            bases = self._describe_all(names, digests) if is_usable else []
            if bases:
                return bases
        return []

    def _describe_all(self, architectures: Iterable[str], digests: Mapping[str, str]) -> list[FoundImage]:
        """Return those images that are still stored. A further one stays pinned while the nodes that have it are down."""
        found: list[FoundImage] = []
        for name in architectures:
            try:
                if image := self._describe(digests[name]):
                    found.append(image)
            except UnavailableError:
                if not found:
                    raise
                found.append({**found[0], "digest": digests[name], "architecture": name})
        return _alike(found)

    def _find_layers(self, source: Source) -> None:
        """Give a source the stored images in which earlier releases have added the same files to its bases."""
        if not source.copies.needs_layer:
            return
        for base in source.bases:
            if base["digest"] in source.layered:
                continue
            for digest in self._earlier_layers(source, base):
                if self._is_stored(digest, must_be_readable=base is source.base):
                    source.layered[base["digest"]] = digest
                    break

    def _earlier_layers(self, source: Source, base: FoundImage) -> Iterator[str]:
        """Yield the digests of the released images that consist of this base and the source's copied files."""
        architecture = architecture_in(base)
        for service in self._earlier(source.service.name):
            if service.bases.get(architecture) == base["digest"] and service.copied == source.copies.layer_digest:
                yield images_of(service.spec)[architecture]

    def _is_stored(self, digest: str, *, must_be_readable: bool) -> bool:
        try:
            return self._describe(digest) is not None
        except UnavailableError:
            # Unlike a new pull, the same files on the same base cannot bring another version.
            return not must_be_readable

    def _own_variants(self, source: Source) -> list[FoundImage]:
        service, choice = source.service, source.choice
        if (found := self.own_image(service.image)) is None:
            return []
        variants = variants_in(found)
        digests = {name: each["digest"] for name, each in variants.items()}
        what = f"service {service.name}: image {service.image}"
        try:
            names = choice.among(what, variants)
        except ConflictError:
            # What runs already may go on running.
            newest = next(self._earlier(service.name), None)
            running = set(newest.bases.values()) if newest else set()
            names = tuple(name for name in choice.architectures if digests.get(name) in running)
            if not names:
                raise
        source.is_own = True
        source.notes += [outdated_text(what, name, variants) for name in names if variants[name]["is_outdated"]]
        return self._describe_all(names, digests)

    def own_image(self, reference: str) -> FoundImage | None:
        """Return the account's own image of this name or tag. As in Docker, it takes precedence over a registry's."""
        if "/" in reference or "@" in reference:
            return None
        with suppress(NotFoundError, UsageError, ConflictError):
            found = self._session.api.fetch(GET_IMAGE, reference, query={"account": self._session.owner})
            if found.get("is_own") and not found["digest"].removeprefix("sha256:").startswith(reference):
                is_stored = found["holders"] or len(variants_in(found)) > 1
                return found if is_stored else None
        return None

    def _describe(self, digest: str) -> FoundImage | None:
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


@contextmanager
def _naming(source: Source) -> Iterator[None]:
    try:
        yield
    except FormationError as exc:
        raise error_from_code(exc.code, f"service {source.service.name}: {exc.message}", exc.hint) from exc


def _alike(images: list[FoundImage]) -> list[FoundImage]:
    """Leave out the images that declare other things than the first."""
    return [each for each in images if _shared_settings(each) == _shared_settings(images[0])]


def _shared_settings(image: FoundImage) -> list[object]:
    return [image.get(key) for key in _SHARED_KEYS]
