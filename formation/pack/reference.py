"""Parses the base image reference after FROM.

    scratch                                   an empty image
    busybox                                   a shell and basic tools
    debian:bookworm  debian:trixie            Debian, built from its packages
    image:[ACCOUNT/]NAME[:TAG][@sha256:HEX]   an image in this cluster; a bare name means your own newest build first
    oci:HOST[:PORT]/PATH[:TAG][@sha256:HEX]   an image in a registry, such as oci:docker.io/library/alpine:3.20
    oci:./PATH[:TAG]                          an OCI layout (directory or tar) in the build context

References are normalised, so equal references have equal text. There is no default registry or kind.
"""

from __future__ import annotations

import difflib
import re
from dataclasses import dataclass
from typing import Literal

from formation.core.errors import UsageError

DEBIAN_SUITES = ("bookworm", "trixie")
# From the OCI distribution specification 1.1, "Pulling manifests".
TAG_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}"
REFERENCE_LENGTH_MAX = 512

BaseKind = Literal["scratch", "busybox", "debian", "image", "registry", "layout"]

_TAG = re.compile(TAG_PATTERN)
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_IMAGE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_ACCOUNT = re.compile(rf"{_IMAGE.pattern}|did:key:z[1-9A-HJ-NP-Za-km-z]{{1,64}}")
_HOST = re.compile(r"(?:[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)*|\[[0-9a-f:]+\])(?::[0-9]{1,5})?")
_REPOSITORY = re.compile(r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*)*")
_EXAMPLES = "busybox, debian:bookworm, image:NAME or oci:docker.io/library/alpine:3.20"
# Common Docker tags of Debian, and the suite that the hint suggests for each.
_DEBIAN_HABITS = {"12": "bookworm", "13": "trixie", "stable": "trixie", "latest": "trixie", "": "trixie"}


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseReference:
    """A parsed base image reference."""

    kind: BaseKind
    name: str = ""
    """The Debian suite, image (`web`, `ada/web`), registry repository (`library/alpine`), or path of the layout."""
    host: str = ""
    """The registry's host, with an optional port."""
    tag: str = ""
    digest: str = ""
    """`sha256:` and 64 hex digits; empty: the name or tag is resolved at build time."""

    def __str__(self) -> str:
        """Format the reference as written after FROM."""
        tail = (f":{self.tag}" if self.tag else "") + (f"@{self.digest}" if self.digest else "")
        match self.kind:
            case "scratch" | "busybox":
                return self.kind
            case "debian" | "image":
                return f"{self.kind}:{self.name}{tail}"
            case "registry":
                return f"oci:{self.host}/{self.name}{tail}"
        return f"oci:./{self.name}{tail}"


def parse_base(text: str) -> BaseReference:
    """Parse a base reference, or raise UsageError with a suggestion."""
    kind, colon, rest = text.partition(":")
    if len(text) > REFERENCE_LENGTH_MAX:
        raise UsageError(f"expected a base of at most {REFERENCE_LENGTH_MAX} characters", hint=f"write {_EXAMPLES}")
    if text in ("scratch", "busybox"):
        return BaseReference(kind="scratch" if text == "scratch" else "busybox")
    if kind == "debian":
        return _debian(rest, text)
    if kind == "image" and colon:
        return _image(rest)
    if kind == "oci" and colon:
        return _layout(rest) if rest.startswith("./") else _registry(rest)
    raise UsageError(f"expected a base, found {text[:80]!r}", hint=_meant(text))


def _debian(suite: str, text: str) -> BaseReference:
    if suite in DEBIAN_SUITES:
        return BaseReference(kind="debian", name=suite)
    known = " or ".join(f"debian:{name}" for name in DEBIAN_SUITES)
    close = [_DEBIAN_HABITS[suite]] if suite in _DEBIAN_HABITS else difflib.get_close_matches(suite[:40], DEBIAN_SUITES, n=1)
    raise UsageError(f"expected {known}, found {text[:80]!r}", hint=f"write debian:{close[0]}" if close else f"write {known}")


def _image(rest: str) -> BaseReference:
    name, tag, digest = _tail(rest)
    account, slash, bare_name = name.rpartition("/")
    if not _IMAGE.fullmatch(bare_name) or (slash and not _ACCOUNT.fullmatch(account)):
        raise UsageError(
            f"expected an image's name after image:, found {name[:80]!r}",
            hint="formation image list shows the available images",
        )
    return BaseReference(kind="image", name=name, tag=tag, digest=digest)


def _registry(rest: str) -> BaseReference:
    host, slash, path = rest.partition("/")
    # As in Docker, the first component is a host if it has a dot or a port, or is localhost.
    if not slash or not ("." in host or ":" in host or host == "localhost"):
        raise UsageError(
            f"expected a registry's host after oci:, found {host[:80]!r}",
            hint=f"write oci:docker.io/{'' if slash else 'library/'}{rest[:80]}",
        )
    name, tag, digest = _tail(path)
    if not _HOST.fullmatch(host) or not _REPOSITORY.fullmatch(name):
        raise UsageError(
            f"expected HOST/PATH:TAG after oci:, found {rest[:80]!r}", hint="write oci:docker.io/library/alpine:3.20"
        )
    return BaseReference(kind="registry", host=host.lower(), name=name, tag=tag or ("" if digest else "latest"), digest=digest)


def _layout(rest: str) -> BaseReference:
    path, tag, digest = _tail(rest)
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not parts or ".." in parts or any(not part.isprintable() for part in parts):
        raise UsageError(
            f"expected a path inside the build context after oci:, found {path[:80]!r}", hint="write oci:./base.tar"
        )
    return BaseReference(kind="layout", name="/".join(parts), tag=tag, digest=digest)


def _tail(text: str) -> tuple[str, str, str]:
    """Split a reference into (name, tag, digest)."""
    text, at, digest = text.partition("@")
    if at and not _DIGEST.fullmatch(digest):
        raise UsageError(
            f"expected sha256: and 64 hex digits after @, found {digest[:80]!r}", hint="omit the digest to use the newest image"
        )
    name, colon, tag = text.rpartition(":")
    if not colon or "/" in tag:
        return text, "", digest
    if not _TAG.fullmatch(tag):
        raise UsageError(f"expected a tag after {name[:80]}:, found {tag[:80]!r}", hint="use letters, digits and ._-")
    return name, tag, digest


def _meant(text: str) -> str:
    """Suggest a valid reference for an invalid one."""
    name = text.partition(":")[0]
    known = ("scratch", "busybox", *(f"debian:{suite}" for suite in DEBIAN_SUITES))
    close = difflib.get_close_matches(text[:40], known, n=1, cutoff=0.75)
    if close:
        return f"did you mean {close[0]}?"
    if _IMAGE.fullmatch(name) and ("/" not in text and "." not in name):
        return f"write image:{text[:80]} for an image in this cluster, or oci:docker.io/library/{text[:80]} for Docker Hub"
    if re.fullmatch(r"[A-Za-z0-9._:/@-]+", text) and "/" in text:
        return f"write oci:{'' if '.' in text.partition('/')[0] else 'docker.io/'}{text[:80]}"
    return f"write {_EXAMPLES}"
