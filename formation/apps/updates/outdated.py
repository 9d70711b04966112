"""Asks the registries whether the tags of an app's images have moved since they were pulled."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from formation.api.images import LIST_IMAGES, FoundImage
from formation.apps.updates.new_image import has_same_content
from formation.client.images.login import login_body
from formation.client.images.names import DockerReference, docker_reference
from formation.client.images.operations import describe_image
from formation.client.images.platforms import architecture_in
from formation.client.images.session import ImageSession, ignore_line
from formation.client.node import Client
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease, release_in_use
from formation.core.errors import FormationError, UsageError

Status = Literal["current", "moved", "unknown"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TagStatus:
    """Whether the tag of a service's image still means the image that it runs."""

    app: str
    service: str
    image: str
    """The image reference as the Compose file writes it."""
    status: Status
    reason: str = ""
    """Why the status is unknown."""


def tagged_services(
    api: Client, release: AppRelease, *, includes_lost: bool = False
) -> Iterator[tuple[ServiceRelease, DockerReference]]:
    """Yield each service whose image was pulled by tag, with that tag. An app that is down has none.

    Args:
      includes_lost: also those whose image no node has, which may have been built.
    """
    names = {image["digest"]: image["name"] for image in api.fetch(LIST_IMAGES)}
    for service in release.services if release.outcome is not Outcome.REMOVED else ():
        try:
            reference = docker_reference(service.spec.image_name)
        except UsageError:
            continue
        # A pull gives the image a name that no build has.
        name = names.get(service.base_image or service.spec.image)
        if not reference.digest and (name == reference.image_name or (includes_lost and name is None)):
            yield service, reference


def tag_statuses(images: ImageSession, app: AppRecord) -> tuple[TagStatus, ...]:
    """Return a row for each of an app's `tagged_services`."""
    rows, answers = [], dict[tuple[str, str], tuple[Status, str]]()
    for service, reference in tagged_services(images.api, release_in_use(app.releases), includes_lost=True):
        key = f"oci:{reference}", service.base_image or service.spec.image
        status, reason = answers[key] = answers.get(key) or _ask(images, *key)
        rows.append(TagStatus(app=app.name, service=service.name, image=service.spec.image_name, status=status, reason=reason))
    return tuple(rows)


def keep_if_unchanged(images: ImageSession, tag: str, *, running: FoundImage | None, pulled: FoundImage) -> FoundImage:
    """Return the running image if a pull differs from it only because its node has been upgraded, and otherwise the pull.

    Another digest would restart the service for nothing: a VM gets the node's newer kernel and runtime at its next start.
    """
    if running is None or "initramfs" not in running or running["digest"] == pulled["digest"]:
        return pulled
    if len({(each.get("name"), each.get("built_by"), architecture_in(each)) for each in (running, pulled)}) > 1:
        return pulled
    new = describe_image(images, pulled["digest"])
    if running["initramfs"] == new.get("initramfs"):
        return pulled
    # A newer release may convert the same image into other layers, so the registry's answer comes first.
    status, _ = _ask(images, f"oci:{docker_reference(tag)}", running["digest"])
    is_same = has_same_content(running, new) if status == "unknown" else status == "current"
    return running if is_same else pulled


def _ask(images: ImageSession, reference: str, digest: str) -> tuple[Status, str]:
    try:
        for line in images.stream("compare", {"reference": reference, "image": digest}, login_body(reference, ignore_line)):
            if "result" in line:
                return "moved" if line["result"]["has_moved"] else "current", ""
    except FormationError as exc:
        return "unknown", f"{exc.message}; {exc.hint}".removesuffix("; ")
    return "unknown", "the node gave no result"
