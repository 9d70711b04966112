"""Finds the image that a reference means for a VM or a node, and changes tags."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import msgspec

from formation.api.accounts import GET_VALUE
from formation.api.images import GET_IMAGE, FoundImage
from formation.api.vms import ShownVm
from formation.api.volumes import LIST_VOLUMES
from formation.client.images.platforms import Needs, Variants, architecture_in, outdated_text, variants_in
from formation.client.images.session import ImageSession
from formation.client.intents import network_id_of, put_value
from formation.core.errors import NotFoundError
from formation.core.linux.architecture import AMD64
from formation.core.spec import VmSpec
from formation.core.spec.architectures import running_architecture
from formation.core.spec.kept_data import keeps_data

if TYPE_CHECKING:
    from formation.core.model.images.tag import TagName


class ImageToRun(FoundImage):
    """The variant that a VM runs, with the digests of the others that suit it, by architecture."""

    other_images: dict[str, str]


def get_image(session: ImageSession, reference: str) -> FoundImage:
    """Look up a digest, a digest prefix or `[ACCOUNT/]NAME[:TAG]`. Of several architectures, the node returns amd64."""
    parts = reference.split("/", 1)
    operation = replace(GET_IMAGE, path="/v1/images" + "/{part}" * len(parts))
    return session.api.fetch(operation, *parts, query=session.account_query())


def on_architecture(session: ImageSession, image: FoundImage, architecture: str) -> FoundImage:
    """Return another of the variants of an image that was looked up."""
    if architecture == architecture_in(image):
        return image
    of_reference = {key: value for key, value in image.items() if key in ("variants", "is_explicit", "newer")}
    return get_image(session, variants_in(image)[architecture]["digest"]) | cast("FoundImage", of_reference)


def image_to_inspect(session: ImageSession, image: FoundImage, reference: str) -> FoundImage:
    """Return the variant with the session's platform, or else the one that suits its node best."""
    variants, allowed = variants_in(image), session.needs.allowed
    if not allowed and len(variants) == 1:
        return image
    choice = session.needing(replace(session.needs, homes=[session.node_id] if session.node_id else ())).choice()
    if allowed and not variants.keys() & set(allowed):
        raise choice.lacking(f"image {reference}", [f"linux/{name}" for name in variants])
    suiting = [name for name in choice.architectures if name in variants] or list(variants)
    # A node that the user names gets the image that it can run.
    chosen = suiting[0] if session.node_id else min(suiting, key=lambda name: variants[name]["is_outdated"])
    return on_architecture(session, image, chosen)


def image_to_run(session: ImageSession, image: FoundImage, reference: str, *, warn: Callable[[str], None]) -> ImageToRun:
    """Return the variant for a VM with the session's needs.

    Raises:
      UsageError, ConflictError: the image lacks the architecture, or is outdated there.
    """
    if not session.needs.gpus and (gpus := image["resources"].get("gpus")):
        session = replace(session, needs=replace(session.needs, gpus=gpus))
    variants, what, choice = variants_in(image), f"image {reference}", session.choice()
    first, *others = choice.among(what, variants)
    if variants[first]["is_outdated"]:
        warn(outdated_text(what, first, variants))
    other_images = {name: variants[name]["digest"] for name in others if name in choice.offered}
    return {**on_architecture(session, image, first), "other_images": other_images}


def needs_of_new_vm(session: ImageSession, fields: Mapping[str, Any]) -> Needs:
    """Return the session's needs with those of a VM that has these fields of `VmSubmitted`."""
    wanted = {(session.find_signer().account_id, name) for name in fields.get("named_volumes") or ()}
    rows = session.api.fetch(LIST_VOLUMES) if wanted else ()
    volumes = [row for row in rows if row["is_named"] and (row["owner"], row["name"]) in wanted]
    return replace(
        session.needs,
        data=next((volume["architecture"] for volume in volumes if "architecture" in volume), ""),
        homes={volume["node_id"] for volume in volumes if volume["node_id"]},
        only_on=fields.get("only_on") or (),
        require=fields.get("require") or {},
        shares=fields.get("shares") or (),
        gpus=fields.get("gpus") or {},
    )


def needs_of_vm(session: ImageSession, vm: ShownVm) -> Needs:
    """Return the session's needs with those of an existing VM, which stays on its node."""
    spec, node_id = msgspec.convert(vm["spec"], VmSpec), placement["node_id"] if (placement := vm.get("placement")) else ""
    current = running_architecture(spec)
    fields = {"only_on": spec.only_on, "require": spec.require, "shares": spec.shares, "gpus": spec.gpus}
    return replace(needs_of_new_vm(session, fields), data=current if keeps_data(spec) else "", current=current, node_id=node_id)


def tag_image(session: ImageSession, name: TagName, image: FoundImage) -> Variants:
    """Point a tag at an image's variants with the session's platforms, or else at all that are not outdated.

    The tag keeps its other architectures. Returns the variants that were tagged.
    """
    allowed = session.needs.allowed
    tagged = {key: each for key, each in variants_in(image).items() if (key in allowed if allowed else not each["is_outdated"])}
    kept = {key: each for key, each in _variants_of_tag(session, name).items() if key not in tagged}
    _write_tag(session, name, tagged | kept)
    return tagged


def untag(session: ImageSession, name: TagName, architectures: Collection[str] = ()) -> None:
    """Remove a tag, or only some of its architectures. Raises NotFoundError if there is nothing to remove."""
    variants = _variants_of_tag(session, name)
    if not read_value(session, name.key) or (architectures and not variants.keys() & set(architectures)):
        platforms = "".join(f" for linux/{each}" for each in architectures)
        raise NotFoundError(f"your account has no tag {name}{platforms}", hint="formation image list shows tags")
    _write_tag(session, name, {key: each for key, each in variants.items() if architectures and key not in architectures})


def read_value(session: ImageSession, key: str) -> bytes:
    """Return one of the account's values; empty if it has none."""
    with suppress(NotFoundError):
        return b64decode(session.api.fetch(GET_VALUE, query=session.account_query() | {"key": key})["value_base64"] or "")
    return b""


def _variants_of_tag(session: ImageSession, name: TagName) -> Variants:
    with suppress(NotFoundError):
        return variants_in(get_image(session, str(name)))
    return {}


def _write_tag(session: ImageSession, name: TagName, variants: Variants) -> None:
    """The list comes first. Until the tag itself follows, its old digest counts as the newest, so nothing has changed."""
    from formation.core.model.images.builds import encode_builds

    signer, network_id = session.find_signer(), network_id_of(session.api)
    sources = {each["digest"]: each["source"] for each in variants.values()}
    first = [variants[AMD64.name]] if AMD64.name in variants else list(variants.values())
    has_list = len(sources) > 1 or any(sources.values())
    put_value(session.api, signer, network_id, name.list_key, encode_builds(sources) if has_list else None)
    put_value(session.api, signer, network_id, name.key, first[0]["digest"].encode() if first else None)
