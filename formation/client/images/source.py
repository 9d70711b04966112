"""Digests what an image is made from, without a network, so that an unchanged image is neither pulled nor built again.

The digest does not depend on where the project is, or on times and owners. As with Docker's cache, the values of build secrets
do not count. Nor does `.git`, which changes with every commit.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from formation.client.images.context import (
    find_docker_ignore_file,
    find_dockerfile,
    find_form_ignore_file,
    is_dockerfile,
    read_build_file,
    read_ignore_file,
    walk_context,
)
from formation.client.images.names import docker_reference
from formation.core.errors import UsageError
from formation.core.files.ignore import IgnoreRules
from formation.core.files.user_file import open_user_file

if TYPE_CHECKING:
    from formation.compose.definition import Build
    from formation.core.crypto.keys import KeyPair


def source_salt(key: KeyPair) -> bytes:
    """Return the secret with which an account salts its digests."""
    return hmac.digest(key.seed, b"formation image source 1", "sha256")


def source_digest(image: str, build: Build | None, *, salt: bytes = b"") -> str:
    """Return the digest of a build's inputs, or else of a reference to a registry.

    Args:
      salt: a secret of the account. The digest is public, and build arguments may be passwords.

    Raises:
      UsageError, NotFoundError: the reference is invalid, or the Dockerfile is missing.
    """
    digest = hmac.new(salt, digestmod="sha256")
    for part in _inputs(build) if build else [("image", str(docker_reference(image)))]:
        digest.update(json.dumps(part).encode() + b"\n")
    return f"sha256:{digest.hexdigest()}"


def _inputs(build: Build) -> Iterator[object]:
    yield "build", build.target, sorted(build.args.items()), sorted(build.secrets), build.network
    if isinstance(build.context, Path):
        dockerfile = None if build.dockerfile_inline else find_dockerfile(build.context, build.dockerfile)
        yield read_build_file(dockerfile) if dockerfile else build.dockerfile_inline
        is_formfile = dockerfile is not None and not is_dockerfile(dockerfile)
        ignore_file = (
            find_form_ignore_file(build.context) if is_formfile else find_docker_ignore_file(build.context, dockerfile)
        )
        yield from _files(build.context, ignore_file)
    else:
        yield build.context, build.dockerfile, build.dockerfile_inline
    for name, context in sorted(build.additional_contexts.items()):
        is_local = os.path.isabs(context) and os.path.isdir(context)
        yield "context", name, "" if is_local else context
        yield from _files(Path(context), find_docker_ignore_file(Path(context), None)) if is_local else ()


def _files(context: Path, ignore_file: Path | None) -> Iterator[object]:
    try:
        rules = read_ignore_file(ignore_file)
    except UsageError:
        # Docker accepts patterns that we reject. Without rules, the image is at worst built too often.
        rules = IgnoreRules()
    # A data directory of another user may be unreadable. The builder decides whether that matters.
    for path, status in walk_context(context, rules, on_unreadable=lambda _: None):
        yield path, stat.S_IFMT(status.st_mode), bool(status.st_mode & stat.S_IXUSR), _content(context / path, status)


def _content(path: Path, status: os.stat_result) -> str:
    try:
        if stat.S_ISLNK(status.st_mode):
            return os.readlink(path)
        if not stat.S_ISREG(status.st_mode):
            return ""
        with open_user_file(path, hint="") as file:
            return str(hashlib.file_digest(file, "sha256").hexdigest())  # type: ignore[call-overload] # a plain file
    except (OSError, UsageError):
        return "unreadable"
