"""Finds the user's login for a registry."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from formation.client.images.names import DockerReference, docker_reference
from formation.client.images.session import OnLine, ProgressLine
from formation.core.crypto.registry_login import ANONYMOUS, CREDENTIALS_VARIABLE, Credentials, RegistryLogin, read_credentials
from formation.core.errors import UsageError


def login_body(reference: str, on_line: OnLine) -> tuple[bytes, ...]:
    """Return the body of a request that may pull `oci:HOST/PATH`; empty without a login, or for any other reference.

    An unusable file is only a warning, because a public image needs no login.
    """
    if not reference.startswith("oci:") or reference.startswith("oci:./"):
        return ()
    try:
        image = docker_reference(reference.removeprefix("oci:"))
    except UsageError:
        return ()  # The node gives the error.
    found = find_login(image, lambda text: on_line(ProgressLine("warning", text)))
    return () if found == ANONYMOUS else (msgspec.json.encode(RegistryLogin(image.host, found)),)


def find_login(image: DockerReference, warn: Callable[[str], None]) -> Credentials:
    """Return the user's credentials for an image's repository, which may be anonymous."""
    for path in filter(os.path.exists, _login_files()):
        try:
            if (found := read_credentials(path, image.host, image.repository, report=warn)) != ANONYMOUS:
                return found
        except UsageError as exc:
            warn(exc.message)
    return ANONYMOUS


def _login_files() -> list[Path]:
    """Return the file that the user has named, or else Docker's and then podman's."""
    if named := os.environ.get(CREDENTIALS_VARIABLE):
        return [Path(named)]
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return [
        Path(os.environ.get("DOCKER_CONFIG") or os.path.expanduser("~/.docker"), "config.json"),
        Path(f"{runtime}/containers" if runtime else f"/run/containers/{os.getuid()}", "auth.json"),
        Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "containers/auth.json"),
    ]
