"""Finds the image that a user names, and says whose it is."""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from formation.api.images import FoundImage
from formation.cli.actions.lookup import find_account
from formation.cli.framework.context import Cli
from formation.core.errors import NotFoundError
from formation.core.model.images.origin import is_own, origin_text

Found = TypeVar("Found", bound=FoundImage)


def look_up_image(cli: Cli, reference: str) -> FoundImage:
    """Look up an image by digest, digest prefix or `[ACCOUNT/]NAME[:TAG]`. Raises unless exactly one matches."""
    from formation.cli.images.session import image_session
    from formation.client.images.lookup import get_image

    # The connected node resolves it, because another one may not know a new image or tag yet.
    here = cli.at("") if cli.on else cli
    owner, _, name = reference.rpartition("/")
    resolved = f"{find_account(here, owner)}/{name}" if owner else name
    try:
        return get_image(image_session(here), resolved)
    except NotFoundError as exc:
        hint = "see formation image list, or build one: formation image build DIRECTORY"
        raise NotFoundError(f"no image matches {reference!r}", hint=hint) from exc


def look_up_variant(cli: Cli, reference: str, platform: str | None) -> FoundImage:
    """Look up the image for a platform, or else the one that suits the connected or `--on` node."""
    from formation.cli.images.session import image_session
    from formation.client.images.lookup import image_to_inspect

    return image_to_inspect(image_session(cli, platform=platform), look_up_image(cli, reference), reference)


def find_image(cli: Cli, reference: str, platform: str | None = None) -> FoundImage:
    """Look up an image like `look_up_variant`, and show its builder if that is another account."""
    return report_builder(cli, look_up_variant(cli, reference, platform))


def report_builder(cli: Cli, image: Found) -> Found:
    """Show the builder and digest of another account's image on stderr, even with -q. Returns the image."""
    if image.get("newer"):
        cli.out.remark(f"Using your own {image['name']}. Another builder's is newer: {image['newer'][:19]}")
    elif not is_own(image):
        out = replace(cli, quiet=False).out
        if image.get("is_explicit"):
            out.remark(f"The {origin_text(image)}")
        else:
            out.warn(f"you have no image of this name; {origin_text(image)}")
    return image
