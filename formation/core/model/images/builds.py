"""Which accounts built an image.

An image's record names only a node, and any member can become that node by registering the same digest again. So a client that
has built or imported an image also signs an entry in its account's key-value store: `image-builds/NAME` lists the digests of
the account's builds of that name, newest first, one on each line. No other account can write or reorder that list.
Further lines, which version 0.2.0 ignores, have a digest and the source of that build (`spec.image_variants`).

An account can list any digest. That says that it vouches for the image, and changes nothing for other accounts' lists.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple, Protocol

from formation.core.ids import is_digest

BUILDS_KEY_PREFIX = "image-builds/"
# One value for each name keeps frequent builds from using up the account's quota of objects.
BUILD_COUNT_MAX = 32
SOURCE_LENGTH = 16


class ImageBuilds(NamedTuple):
    """One account's builds of one name."""

    account: str
    """AccountId."""
    name: str
    digests: tuple[str, ...]
    """Newest first."""
    sources: Mapping[str, str] = MappingProxyType({})
    """Maps the digest of each build to its source."""


class _Value(Protocol):
    @property
    def account(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes | None: ...


def read_builds(values: Iterable[_Value]) -> tuple[ImageBuilds, ...]:
    """Decode the entries below `BUILDS_KEY_PREFIX`. Accounts can store arbitrary values, so other lines are ignored."""
    lists = ((each, decode_builds(each.value or b"")) for each in values)
    return tuple(
        ImageBuilds(each.account, each.key.removeprefix(BUILDS_KEY_PREFIX), tuple(builds), builds) for each, builds in lists
    )


def with_build(value: bytes, digest: str, source: str = "") -> bytes:
    """Return the entry with this digest as its newest build."""
    return encode_builds({digest: source} | decode_builds(value) | ({digest: source} if source else {}))


def encode_builds(sources: Mapping[str, str]) -> bytes:
    """Return the entry for these sources by digest, of which the newest is first."""
    digests = list(sources)[:BUILD_COUNT_MAX]
    return "\n".join((*digests, *(f"{digest} {sources[digest]}" for digest in digests if sources[digest]))).encode()


def decode_builds(value: bytes) -> dict[str, str]:
    """Return the source of each of an entry's builds by its digest, newest first."""
    lines = value.decode("ascii", "replace").split("\n", 2 * BUILD_COUNT_MAX)[: 2 * BUILD_COUNT_MAX]
    sources = {digest: source[:SOURCE_LENGTH] for digest, _, source in (line.partition(" ") for line in lines) if source}
    return {digest: sources.get(digest, "") for digest in filter(is_digest, lines[:BUILD_COUNT_MAX])}


def source_of(*inputs: str) -> str:
    """Return the source of the images that are made from these inputs."""
    return hashlib.sha256("\0".join(inputs).encode(errors="surrogateescape")).hexdigest()[:SOURCE_LENGTH]
