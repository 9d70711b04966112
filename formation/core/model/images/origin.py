"""Tells a user whose image a reference led to. The input is an image as the API returns it."""

from __future__ import annotations

from typing import cast

from formation.api.images import ImageOrigin

# Any number of accounts can record the same image.
_NAMED_COUNT_MAX = 4


def is_own(image: ImageOrigin) -> bool:
    """Whether the account that looked the image up built it. Nodes of version 0.1.0 do not say, and then it counts as own."""
    return image.get("is_own", True)


def origin_of(image: ImageOrigin) -> ImageOrigin:
    """Return the fields that identify an image and its builders, for machine-readable output."""
    fields = dict(image)
    return cast("ImageOrigin", {key: fields[key] for key in ImageOrigin.__annotations__ if key in fields})


def builders_text(image: ImageOrigin) -> str:
    """Name the accounts that built an image; empty if none has recorded it."""
    builders = image.get("builders", ())
    names = [f"{each['handle']} ({each['account']})" if each["handle"] else each["account"] for each in builders]
    return ", ".join(names[:_NAMED_COUNT_MAX]) + (" and more" if len(names) > _NAMED_COUNT_MAX else "")


def origin_text(image: ImageOrigin) -> str:
    """Say who built an image, and give its digest."""
    builder = builders_text(image) or f"an unknown account on node {image['built_on']}"
    return f"image {image['name']} was built by {builder}; its digest is {image['digest']}"
