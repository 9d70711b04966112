"""Image tags such as `web:1.2` or `web:stable`.

A tag is an entry in its account's key-value store (`ValuePut`): `image/NAME:TAG` maps to a manifest digest, and the last write
wins. A bare name or the read-only tag `latest` means the newest build (`image_builds`). Another account's tags are used only
when that account is named, so they cannot shadow the user's own.

That entry has the amd64 image if the tag has one, because version 0.2.0 reads nothing else. `image-tags/NAME:TAG` lists the
images of all architectures with their sources, in the format of `builds`, beginning with the one that was tagged last.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from formation.core.errors import UsageError
from formation.core.ids import check_digest, check_label

KEY_PREFIX = "image/"
LIST_KEY_PREFIX = "image-tags/"
LATEST = "latest"
# With a 63-character name, the key stays within the limit of 128 characters.
TAG_LENGTH_MAX = 48

_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]*")


class TagName(NamedTuple):
    """A parsed `NAME:TAG`."""

    name: str
    tag: str

    def __str__(self) -> str:
        return f"{self.name}:{self.tag}"

    @property
    def key(self) -> str:
        """The tag's key in the account's key-value store."""
        return f"{KEY_PREFIX}{self}"

    @property
    def list_key(self) -> str:
        """The key of its list of images."""
        return f"{LIST_KEY_PREFIX}{self}"


class ImageTag(NamedTuple):
    """A tag and the digest that it points to on one architecture."""

    account: str
    """AccountId."""
    name: TagName
    digest: str
    source: str = ""


def is_tag(reference: str) -> bool:
    """Whether an image reference is a tag rather than a name or digest."""
    return ":" in reference and not reference.startswith("sha256:")


def parse_tag(text: str) -> TagName:
    """Parse `NAME:TAG`, or raise UsageError."""
    name, colon, tag = text.partition(":")
    check_label(name, what="image name")
    if not colon:
        raise UsageError(f"image reference {text!r} has no tag", hint=f"write {text}:1.2")
    if not _TAG.fullmatch(tag) or len(tag) > TAG_LENGTH_MAX:
        raise UsageError(
            f"{tag[:60]!r} is not a valid tag", hint=f"use up to {TAG_LENGTH_MAX} letters, digits and ._-, as in {name}:1.2"
        )
    return TagName(name, tag)


def read_tag(account: str, key: str, value: bytes | None) -> ImageTag | None:
    """Decode a key-value entry as a tag, or return None if it is not one."""
    if value is None or not key.startswith(KEY_PREFIX):
        return None
    try:
        name = parse_tag(key.removeprefix(KEY_PREFIX))
        return None if name.tag == LATEST else ImageTag(account, name, check_digest(value.decode("ascii")))
    except (UsageError, UnicodeDecodeError):
        # Accounts can store arbitrary values.
        return None


def short_name(reference: str) -> str:
    """Return an image reference without its registry, owner, tag and digest, such as `postgres`."""
    return reference.partition("@")[0].rpartition("/")[2].partition(":")[0]
