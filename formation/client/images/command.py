"""Translates a build into a builder's arguments and environment.

Every user of a machine can read a process's arguments. So the value of a build argument goes into the builder's environment,
and a secret into a private file. The exception is a name that would configure the builder itself, such as PATH or DOCKER_HOST:
a Compose file must not be able to do that.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from formation.client.images.builders import Builder
from formation.core.errors import UsageError
from formation.core.linux.architecture import AMD64

if TYPE_CHECKING:
    from formation.compose.definition import Build

_SECRET_ID = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_BUILDER_VARIABLE = re.compile(
    r"PATH|HOME|USER|TMPDIR|ENV|BASH_ENV|GCONV_PATH|GODEBUG|GOMAXPROCS|(?i:(HTTPS?|FTP|ALL|NO)_PROXY)|SSH_(AUTH_SOCK|ASKPASS.*)"
    r"|GIT_(SSH.*|CONFIG.*|EXEC_PATH|DIR|WORK_TREE|ASKPASS|PROXY_COMMAND|TEMPLATE_DIR|ALLOW_PROTOCOL|SSL_.*)"
    r"|(LD|DYLD|XDG|DOCKER|BUILDX|BUILDKIT|_?BUILDAH|PODMAN|_?CONTAINERS?|REGISTRIES|REGISTRY_AUTH|SSL_CERT)_.*"
    r"|STORAGE_(DRIVER|OPTS)"
)
_CREDENTIAL_NAME = re.compile("TOKEN|PASS|SECRET|_KEY$")
_SEARCH_LIST = re.compile(r"^[ \t]*unqualified-search-registries[ \t]*=[ \t]*\[[^\]]*\]", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class BuildFiles:
    """The files and names that one run of a builder uses."""

    dockerfile: str
    ignore_file: Path | None = None
    secrets: Mapping[str, Path] = field(default_factory=dict)
    tag: str
    """Docker's name for the result."""
    id_file: Path
    """Where podman and buildah write the result's id. Removing a tag would make them delete their cache."""


def check_build(build: Build) -> None:
    """Raise UsageError for a name or value that a builder would read as something else."""
    for name, value in build.args.items():
        if not name or "=" in name or "\0" in name + value:
            raise UsageError(f"invalid build argument {name[:80]!r}", hint="write NAME=VALUE, without NUL characters")
    for name in build.secrets:
        if not _SECRET_ID.fullmatch(name):
            raise UsageError(f"invalid id of a build secret: {name[:80]!r}", hint="use letters, digits and ._-")
    if str(build.context).startswith("-"):
        raise UsageError("the build context is neither a directory nor a URL", hint="give an absolute path")


def build_command(
    builder: Builder, build: Build, files: BuildFiles, environ: Mapping[str, str], platform: str = AMD64.platform
) -> tuple[list[str], dict[str, str]]:
    """Return the arguments and the environment that build an image."""
    env = dict(environ)
    if builder.is_docker:
        own = {
            "buildx": ["buildx", "build", "--load", "--progress=plain"],
            "buildkit": ["build", "--progress=plain"],
            "legacy": ["build", "--force-rm"],
        }[builder.kind]
        arguments = [*own, f"--tag={files.tag}"]
        if build.pull:
            arguments.append("--pull")
        env["DOCKER_BUILDKIT"] = "0" if builder.kind == "legacy" else "1"
    else:
        # The OCI format has no HEALTHCHECK.
        verb = "bud" if builder.kind == "buildah" else "build"
        arguments = [verb, "--format=docker", f"--iidfile={files.id_file}"]
        if build.pull:
            arguments.append("--pull-always")
        arguments += [f"--ignorefile={files.ignore_file}"] if files.ignore_file else []
        # Each step is cached, as with Docker.
        arguments += [] if "BUILDAH_LAYERS" in env else ["--layers", "--force-rm"]
    arguments += [f"--platform={platform}", f"--file={files.dockerfile}"]
    if build.no_cache:
        arguments.append("--no-cache")
    arguments += [f"--{flag}={value}" for flag, value in (("target", build.target), ("network", build.network)) if value]
    arguments += [f"--build-context={name}={context}" for name, context in build.additional_contexts.items()]
    arguments += [f"--secret=id={name},src={path}" for name, path in files.secrets.items()]
    for name, value in build.args.items():
        is_credential = _CREDENTIAL_NAME.search(name) or (name.upper().endswith("_PROXY") and "@" in value)
        is_public = _BUILDER_VARIABLE.fullmatch(name) and env.get(name) != value
        if is_public and not (is_credential and not name.startswith(("SSH_", "GIT_", "LD_", "DYLD_"))):
            arguments.append(f"--build-arg={name}={value}")
        else:
            arguments.append(f"--build-arg={name}")
            env[name] = value
    return [builder.path, *arguments, str(build.context)], env


def save_command(builder: Builder, image: str) -> list[str]:
    """Return the arguments that write an image to standard output, as an archive in Docker's format."""
    if builder.kind == "buildah":
        return [builder.path, "push", "--quiet", image, "docker-archive:/dev/stdout"]
    return [builder.path, "save", *([] if builder.is_docker else ["--quiet", "--format=docker-archive"]), image]


def with_docker_hub(registries_conf: str) -> str:
    """Return a registries.conf(5) in which `FROM nginx` means Docker Hub, unless its author searches only other registries.

    Debian's file searches no registry, and Fedora's makes the builder ask the user to choose among several.
    """
    wanted = 'unqualified-search-registries = ["docker.io"]'
    if (found := _SEARCH_LIST.search(registries_conf)) is None:
        is_first_format = re.search(r"^[ \t]*\[registries\.", registries_conf, re.MULTILINE)
        return registries_conf if is_first_format else f"{wanted}\n{registries_conf}"
    return _SEARCH_LIST.sub(wanted, registries_conf) if re.search(r"""["']docker\.io["']""", found[0]) else registries_conf
