"""Looks up the cluster's images by name, tag or digest.

A bare name is resolved in this order:

1. The caller's newest build of that name (`core.model.images.builds`).
2. Otherwise the newest image of that name, unless builds by different accounts compete. The match then says that it is not the
   caller's own, so that clients show its builder, and `vm update` refuses it.

An image that no account has recorded was built by version 0.1.0, without a key, or through the API alone. It counts as the
caller's own only if this node built it and lets no other account build.

A name or a tag has one image for each architecture (`core.spec.image_variants`). A request that names no platform gets the
amd64 one if there is one, as clients of version 0.2.0 expect. Newer clients choose among the `variants` of the response.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

import msgspec

from formation.api.images import FoundImage, ImageContents, ImageVariant, ShownImage
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.ids import AccountId, pick_by_name_or_prefix
from formation.core.linux.architecture import AMD64, Architecture
from formation.core.model.images.builds import BUILDS_KEY_PREFIX, ImageBuilds, read_builds
from formation.core.model.images.tag import LATEST, ImageTag, TagName, is_tag, parse_tag
from formation.core.spec import ImageRecord
from formation.core.spec.architectures import architecture_of
from formation.core.spec.image_variants import Variant, variants_of, variants_of_name
from formation.node.queries.local import LocalNode
from formation.pack.manifest import ImageManifest
from formation.pack.oci.platforms import platform_error
from formation.pack.reference import BaseReference
from formation.pack.service_options import options_of
from formation.state.view import View

# A shorter prefix of a digest may be a word, such as `cafe`, and anyone can build an image whose digest starts with it.
_DIGEST_PREFIX = re.compile(r"sha256:.*|[0-9a-f]{12,64}")
# Competing builds that one error lists.
_LISTED_COUNT_MAX = 4


class ImageMatch(NamedTuple):
    """The image that a reference names."""

    record: ImageRecord
    is_explicit: bool
    """Whether the reference chose this image or its account, rather than only a name."""
    newer: ImageRecord | None = None
    """A newer image of the same name that is not the caller's."""
    variants: Sequence[Variant] = ()
    """What the reference means on each architecture."""

    @property
    def variant(self) -> Variant:
        """The variant of `record`."""
        return next((each for each in self.variants if each.record == self.record), Variant(self.record))


class ImageQueries:
    """Image queries for the API."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local

    @property
    def _view(self) -> View:
        # Installing a snapshot replaces the view.
        return self._local.state.view

    def images(self) -> list[ShownImage]:
        """List the images that are stored on some node or are tagged."""
        tags: defaultdict[str, list[ImageTag]] = defaultdict(list)
        for tag in self._view.image_tags():
            tags[tag.digest].append(tag)
        builders = _builders_of(self._builds())
        return [
            self._shown(record, tags[record.digest], builders[record.name, record.digest])
            for record in self._view.images()
            if record.holders or tags[record.digest]
        ]

    def image(self, record: ImageRecord) -> ShownImage:
        """Return an image's API representation."""
        tags = [tag for tag in self._view.image_tags() if tag.digest == record.digest]
        return self._shown(record, tags, _builders_of(self._builds())[record.name, record.digest])

    def shown_match(self, match: ImageMatch, *, account: str) -> FoundImage:
        """Return an image's API representation, with its relation to the account that looked it up."""
        shown = cast("FoundImage", self.image(match.record))
        builders = [builder["account"] for builder in shown["builders"]]
        is_own = account in builders if builders else self._is_private_build(match.record, account)
        newer = "" if match.newer is None else match.newer.digest
        variants: dict[str, ImageVariant] = {
            architecture_of(each.record): {"digest": each.record.digest, "source": each.source, "is_outdated": each.is_outdated}
            for each in match.variants or (match.variant,)
        }
        return shown | {"is_own": is_own, "is_explicit": match.is_explicit, "newer": newer, "variants": variants}

    def _is_private_build(self, record: ImageRecord, account: str) -> bool:
        settings = self._local.settings
        return record.built_by == self._local.node_id and {*settings.users, *settings.operators} <= {account}

    def _shown(self, record: ImageRecord, tags: Sequence[ImageTag], builders: Sequence[str]) -> ShownImage:
        labels = {account.account_id: account.label for account in self._view.accounts()} if tags else {}
        shown: ShownImage = msgspec.to_builtins(record)
        shown["architecture"] = architecture_of(record)
        shown["nodes"] = [self._local.node_name(holder) for holder in record.holders]
        shown["built_on"] = self._local.node_name(record.built_by)
        shown["builders"] = [{"account": account, "handle": self._local.handle_of(account)} for account in builders]
        shown["tags"] = [
            {"name": str(tag.name), "account": tag.account, "account_label": labels.get(tag.account, "")} for tag in tags
        ]
        return shown

    def _builds(self) -> tuple[ImageBuilds, ...]:
        return read_builds(self._view.values_below(BUILDS_KEY_PREFIX))

    def find(self, reference: str, *, account: str = "", architecture: Architecture | None = None) -> ImageRecord:
        """Return the image of `match`."""
        return self.match(reference, account=account, architecture=architecture).record

    def match(self, reference: str, *, account: str = "", architecture: Architecture | None = None) -> ImageMatch:
        """Resolve an image reference.

        Args:
          reference: a digest or digest prefix, or `[ACCOUNT/]NAME[:TAG]`.
          account: the caller, whose builds and tags apply if the reference names no account.

        Raises:
          UsageError: the tag is invalid or has no account, or the image lacks the architecture.
          NotFoundError, ConflictError: no image matches, or several do.
        """
        match = self._match(reference, account)
        records = {architecture_of(each.record): each.record for each in match.variants or (match.variant,)}
        if architecture is not None and architecture.name not in records:
            raise platform_error(f"image {reference[:80]}", (architecture,), [f"linux/{name}" for name in records])
        return match._replace(record=records.get((architecture or AMD64).name, match.record))

    def _match(self, reference: str, account: str) -> ImageMatch:
        owner, _, name = reference.rpartition("/")
        tag = parse_tag(name) if is_tag(name) else TagName(name, LATEST)
        if tag.tag != LATEST:
            return _match_of(self._tagged(tag, self._account(owner) if owner else account), is_explicit=True)
        if owner:
            return _match_of(self._built_by(tag.name, self._account(owner)), is_explicit=True)
        if name.startswith("sha256:"):
            # A member can register any text as a name, so a name must not shadow a digest.
            return ImageMatch(self._by_digest(name), is_explicit=True)
        return self._by_name(tag.name, account)

    def _by_name(self, name: str, account: str) -> ImageMatch:
        builds = [each for each in self._builds() if each.name == name]
        named = [image for image in self._view.images() if image.name == name]
        mine = next((each for each in builds if each.account == account), None)
        if mine is not None and (own := variants_of_name(mine, self._view.image)):
            newest = max(named, key=_age_order)
            return _match_of(own, is_explicit=False)._replace(newer=None if newest.digest in mine.digests else newest)
        is_digest_prefix = _DIGEST_PREFIX.fullmatch(name) is not None
        if not named:
            return ImageMatch(self._by_digest(name), is_explicit=is_digest_prefix)
        with suppress(NotFoundError):
            by_digest = self._by_digest(name)
            if is_digest_prefix:
                return ImageMatch(by_digest, is_explicit=True)
            if by_digest.name != name:
                raise ConflictError(
                    f"{name!r} is ambiguous: it is an image's name, and the start of another image's digest",
                    hint=f"write ACCOUNT/{name} for the name, or sha256:{name} for the digest",
                )
        chosen = self._foreign(name, named, builds, account)
        of_builder = (variants_of_name(each, self._view.image) for each in builds if self._newest(each) == chosen)
        listed = {digest for each in builds for digest in each.digests}
        unrecorded = [each for each in named if each.digest not in listed and each.holders and each.built_by == chosen.built_by]
        others = variants_of([chosen, *sorted(unrecorded, key=_age_order, reverse=True)], {})
        return _match_of(next(of_builder, others), is_explicit=False)

    def _foreign(self, name: str, named: Sequence[ImageRecord], builds: Sequence[ImageBuilds], account: str) -> ImageRecord:
        """Choose among images that the caller has not recorded. Raises ConflictError if they may be of different accounts."""
        recorded = {each.account: image for each in builds if (image := self._newest(each)) is not None}
        listed = {digest for each in builds for digest in each.digests}
        unrecorded = [image for image in named if image.digest not in listed]
        chosen = max((*recorded.values(), *unrecorded), key=_age_order, default=max(named, key=_age_order))
        is_contested = len({image.digest for image in recorded.values() if image.holders}) > 1
        # Without a record, another node is the only sign of another account.
        rivals = [
            image
            for image in (*recorded.values(), *unrecorded)
            if account and image.holders and image.built_by != chosen.built_by
            if listed & {image.digest, chosen.digest} or image.built_by == self._local.node_id
        ]
        if not is_contested and not rivals:
            return chosen
        choices = [f"{self._local.handle_of(builder) or builder}/{name}" for builder in recorded]
        choices += [
            f"{image.digest[:19]} (built on {self._local.node_name(image.built_by)})"
            for image in sorted(unrecorded, key=_age_order, reverse=True)
        ]
        raise ConflictError(
            f"{name!r} is ambiguous: you have no image of that name, and several builders have",
            hint=f"build your own, or name one: {', '.join(choices[:_LISTED_COUNT_MAX])}",
        )

    def _newest(self, builds: ImageBuilds) -> ImageRecord | None:
        """Return an account's newest build, preferring one that some node still stores."""
        return next((each.record for each in variants_of_name(builds, self._view.image)), None)

    def _built_by(self, name: str, account: str) -> Sequence[Variant]:
        for builds in self._builds():
            if (builds.account, builds.name) == (account, name) and (variants := variants_of_name(builds, self._view.image)):
                return variants
        raise NotFoundError(
            f"account {self._local.handle_of(account) or account} has built no image named {name[:80]!r}",
            hint="formation image list shows who built each image",
        )

    def _by_digest(self, prefix: str) -> ImageRecord:
        by_digest = {image.digest: image for image in self._view.images()}
        return by_digest[pick_by_name_or_prefix(prefix, candidates=((digest, "") for digest in by_digest), what="image")]

    def _account(self, wanted: str) -> str:
        """Resolve a handle, or an id or label as `LocalNode.find_account` does. Anyone can register any label."""
        lease = self._view.lease("handle", wanted)
        if lease is None:
            return self._local.find_account(wanted)
        labelled = {each.account_id for each in self._view.accounts() if each.label == wanted}
        if labelled and lease.owner not in labelled:
            raise ConflictError(f"{wanted!r} is one account's handle and another's label", hint="give the account's id")
        return lease.owner

    def _tagged(self, name: TagName, account: AccountId | str) -> Sequence[Variant]:
        if not account:
            raise UsageError(f"cannot resolve tag {name} without an account", hint=f"specify the account: ACCOUNT/{name}")
        found = {tag.digest: tag.source for tag in self._view.image_tags() if (tag.account, tag.name) == (account, name)}
        if not found:
            raise NotFoundError(f"no image is tagged {name}", hint=f"create the tag with formation image tag IMAGE {name}")
        if not (variants := variants_of(filter(None, map(self._view.image, found)), found)):
            raise NotFoundError(
                f"tag {name} points to image {min(found)[:19]}, which no longer exists", hint="build and tag the image again"
            )
        return variants

    def match_base(
        self, reference: BaseReference, *, account: str = "", architecture: Architecture | None = None
    ) -> ImageMatch:
        """Resolve `FROM image:…`. Raises the errors of `match`."""
        wanted = reference.digest or (f"{reference.name}:{reference.tag}" if reference.tag else reference.name)
        return self.match(wanted, account=account, architecture=architecture)


def _match_of(variants: Sequence[Variant], *, is_explicit: bool) -> ImageMatch:
    return ImageMatch(variants[0].record, is_explicit, variants=variants)


def _builders_of(builds: Iterable[ImageBuilds]) -> defaultdict[tuple[str, str], list[str]]:
    """Map (name, digest) to the accounts that have recorded that build."""
    builders: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for each in builds:
        for digest in set(each.digests):
            builders[each.name, digest].append(each.account)
    return builders


def _age_order(image: ImageRecord) -> tuple[bool, int, str]:
    """Sort older images first, after those that no node stores."""
    return bool(image.holders), image.built_ms, image.digest


def declared_by(manifest: ImageManifest) -> ImageContents:
    """Return what an image declares beyond its record in the replicated state."""
    options = options_of(manifest.config)
    # Any member can write a record, so the manifest's architecture is the one that counts.
    return {"volumes": list(options.volumes), "stop_signal": options.stop_signal, "architecture": manifest.architecture.name}
