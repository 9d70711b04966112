"""Takes each service's image from Docker, so that a move is no upgrade and needs no registry."""

from __future__ import annotations

import os
import tarfile
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.api.images import FoundImage
from formation.apps.deploy.sources import LocalImage
from formation.apps.from_docker.engine import Docker
from formation.apps.from_docker.objects import Image, Inventory
from formation.apps.from_docker.survey import has_other_image
from formation.client.images.names import docker_reference, unique_name
from formation.client.images.operations import import_layout
from formation.client.images.session import ImageSession, OnLine, ProgressLine
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.core.errors import HostError
from formation.core.files.safe_tar import Unpacker


def find_images(docker: Docker, inventory: Inventory, app: AppDefinition) -> dict[str, LocalImage]:
    """Return, by service, the image of its container, or else the one with which Docker would create that."""
    found = {service.name: _find(docker, inventory, app, service) for service in app.services}
    return {name: image for name, image in found.items() if image is not None}


def _find(docker: Docker, inventory: Inventory, app: AppDefinition, service: ServiceDefinition) -> LocalImage | None:
    image = tagged = docker.image(service.image or f"{inventory.project}-{service.name.lower()}")
    own = [each for each in inventory.containers if each.service == service.name and not has_other_image(service, each)]
    if container := max(own, key=lambda each: each.state.running, default=None):
        image = docker.image(container.image_id)
        if image is None:
            hint = f"give it the present one first: docker compose up -d {service.name}"
            raise HostError(f"Docker no longer has the image of the container {container.name}", hint=hint)
    if image is None:
        return None
    is_built = not service.image or any(each.build for each in app.services if each.image == service.image)
    is_pulled = not is_built and any(each.repo_digests for each in (image, tagged) if each)
    # Updates follow only an image with the name of a pull. A local one must not be replaced by a registry's of that name.
    name = docker_reference(service.image).image_name if is_pulled else unique_name(app.name, service.name)
    volumes = tuple((image.config and image.config.volumes) or ())
    return LocalImage(key=f"{image.id} {name}", volumes=volumes, copy=partial(_copy, docker, image, name))


def _copy(docker: Docker, image: Image, name: str, session: ImageSession, on_line: OnLine) -> FoundImage:
    # /tmp is often in memory, and an image may have gigabytes.
    parent = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108
    on_line(ProgressLine("save", "reading it from Docker"))
    try:
        with TemporaryDirectory(prefix="formation-", dir=parent) as work:
            _save(docker, image, layout := Path(work, "image").absolute())
            known_as = [each.rpartition("@")[2] for each in image.repo_digests or ()]
            return import_layout(session, layout, name=name, known_as=known_as, on_line=on_line)
    except (OSError, tarfile.TarError) as exc:
        raise HostError(f"cannot save the image in {parent}: {exc}", hint="free some space there, or set TMPDIR") from exc


def _save(docker: Docker, image: Image, layout: Path) -> None:
    layout.mkdir()
    unpacker = Unpacker(layout, what="the image from Docker")
    with docker.stream("save", image.id) as output, tarfile.open(fileobj=output, mode="r|") as members:
        for member in members:
            unpacker.write(members, member)
    # Every version lists the image in manifest.json, but some leave one without a tag out of the index.
    (layout / "index.json").unlink(missing_ok=True)
