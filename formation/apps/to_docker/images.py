"""Gives Docker the image that each service runs, so that a move is no upgrade and needs no registry."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count

from formation.apps.engine.progress import Reporter
from formation.apps.from_docker.engine import Docker
from formation.apps.from_docker.survey import Findings
from formation.apps.planning.steps import Problem
from formation.apps.to_docker.compose import ProjectConfig
from formation.client.images.names import docker_reference
from formation.client.images.operations import describe_image
from formation.client.images.origins import registry_digests
from formation.client.images.session import ImageSession, OnLine
from formation.core.app import ServiceRelease

# `pack` gives this label, with the image's digest, to each image that it converts.
_IMAGE_LABEL = "network.formation.image"
# Docker's limit is 128, and the rest is for a suffix.
_TAG_LENGTH_MAX = 100

Convert = Callable[[str, str, Callable[[bytes], object], OnLine], None]
"""Takes an image's digest and a tag, and writes the image as an archive for `docker load`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageCopy:
    """An image that Docker must have under a reference."""

    service: str
    reference: str
    digest: str
    docker_id: str
    """The same image in Docker; empty if it must be converted."""


def plan_images(
    docker: Docker, images: ImageSession, config: ProjectConfig, services: Sequence[ServiceRelease], findings: Findings
) -> list[ImageCopy]:
    """Return the references that do not lead to the image of their service yet."""
    architecture = docker.run("version", "--format={{.Server.Arch}}").decode(errors="replace").strip()
    copies: list[ImageCopy] = []
    first_layers: dict[str, tuple[str, list[str]]] = {}
    for service in services:
        reference = config.services[service.name].image or f"{config.name}-{service.name.lower()}"
        if (digest := service.bases.get(architecture)) is None:
            message = f"service {service.name} has no image for Docker's architecture, {architecture}"
            findings.problems.append(Problem(message, "run this on a machine of the app's architecture"))
            continue
        image = describe_image(images, digest)
        layers = [layer["digest"] for layer in image["layers"]]
        if image["config"]["base"] == "busybox":
            message = f"the image of {service.name} needs Formation's own base, so Docker cannot run it"
            findings.problems.append(Problem(message, "build it from a container image, and run formation up"))
        elif reference not in first_layers:
            first_layers[reference] = (service.name, layers)
            copies += _plan_image(docker, images, service.name, reference, digest, findings)
        elif first_layers[reference][1] != layers:
            message = f"{first_layers[reference][0]} and {service.name} run different versions of {reference}"
            findings.problems.append(Problem(message, "give both the same: formation up --pull always --build"))
    return copies


def _plan_image(
    docker: Docker, images: ImageSession, service: str, reference: str, digest: str, findings: Findings
) -> Iterator[ImageCopy]:
    parsed, present = docker_reference(reference), docker.image(reference)
    if present is not None and (parsed.digest or present.label(_IMAGE_LABEL) == digest):
        return
    originals = (docker.image(f"{parsed.host}/{parsed.repository}@{each}") for each in registry_digests(images, [digest]))
    original = next(filter(None, originals), None)
    if present is not None and original is not None and original.id == present.id:
        return
    if present is not None:
        findings.notes.append(f"Docker's {reference} becomes the image that {service} runs, and the present one is kept")
    yield ImageCopy(service=service, reference=reference, digest=digest, docker_id=original.id if original else "")


def copy_image(docker: Docker, copy: ImageCopy, convert: Convert, report: Reporter, undo: ExitStack) -> None:
    """Make a reference lead to its image. One that it has led to gets another tag. `undo` gets what reverts that."""
    parsed = docker_reference(copy.reference)
    with report.task(copy.service, "copied its image to Docker", awaited=f"the image of {copy.service}") as on_line:
        if parsed.digest:
            # Only a registry can give an image such a name.
            docker.run("pull", "--quiet", copy.reference)
            return
        scratch = f"formation-move:{copy.digest.removeprefix('sha256:')}"
        if not copy.docker_id:
            with docker.feed("load", "--quiet") as write:
                convert(copy.digest, scratch, write, on_line)
        if (former := docker.image(copy.reference)) is not None:
            stem = f"{copy.reference.removesuffix(f':{parsed.tag}')}:{parsed.tag[:_TAG_LENGTH_MAX]}"
            kept = next(tag for number in count(1) if docker.image(tag := f"{stem}.replaced.{number}") is None)
            docker.run("tag", former.id, kept)
            undo.callback(_restore_tag, docker, kept, copy.reference)
            report("note", "", f"Docker's earlier image {copy.reference} is kept as {kept}")
        docker.run("tag", copy.docker_id or scratch, copy.reference)
        docker.run("image", "rm", scratch, may_miss=True)


def _restore_tag(docker: Docker, kept: str, reference: str) -> None:
    docker.run("tag", kept, reference)
    docker.run("image", "rm", kept)
