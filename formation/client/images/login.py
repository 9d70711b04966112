"""Finds the user's login for a registry, for the one request that pulls from it."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from formation.client.images.names import docker_reference
from formation.client.images.session import OnLine, ProgressLine
from formation.core.crypto.registry_login import ANONYMOUS, CREDENTIALS_VARIABLE, RegistryLogin, read_credentials
from formation.core.errors import UsageError


def login_body(reference: str, on_line: OnLine) -> tuple[bytes, ...]:
    """Return the body of a request that may pull `oci:HOST/PATH`; empty without a login, or for any other reference.

    An unusable file is only a warning, because a public image needs no login.
    """
    if not reference.startswith("oci:") or reference.startswith("oci:./"):
        return ()

    def warn(text: str) -> None:
        on_line(ProgressLine("warning", text))

    try:
        image = docker_reference(reference.removeprefix("oci:"))
    except UsageError:
        return ()  # The node gives the error.
    for path in filter(os.path.exists, _login_files()):
        try:
            if (found := read_credentials(path, image.host, image.repository, report=warn)) != ANONYMOUS:
                return (msgspec.json.encode(RegistryLogin(image.host, found)),)
        except UsageError as exc:
            warn(exc.message)
    return ()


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
