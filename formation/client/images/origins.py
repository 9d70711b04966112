"""Relates the cluster's images to the digests that registries have for them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from formation.api.image_jobs import COMPARE_TAG, DESCRIBE_IMAGE
from formation.client.images.login import login_body
from formation.client.images.lookup import get_image
from formation.client.images.names import docker_reference
from formation.client.images.operations import HOLDER_COUNT_MAX
from formation.client.images.session import ImageSession, ignore_line
from formation.core.errors import FormationError, NotFoundError


def registry_digests(session: ImageSession, images: Iterable[str]) -> set[str]:
    """Return the digests from which images were imported, as far as a reachable node of version 0.5.0 or later knows them."""
    digests: set[str] = set()
    for image in images:
        with suppress(NotFoundError):
            digests.update(_ask_holders(session, image))
    return digests


def tag_manifest(session: ImageSession, tag: str, *, architecture: str, unless: str) -> str:
    """Return the digest of the manifest that a tag means now; empty if that is unknown, or if it means the image `unless`."""
    with suppress(FormationError):
        reference = f"oci:{docker_reference(tag)}"
        query = {"reference": reference, "image": unless, "platform": f"linux/{architecture}"}
        for line in session.lines(COMPARE_TAG, query, login_body(reference, ignore_line)):
            if "result" in line and line["result"]["has_moved"]:
                return line["result"].get("manifest", "")
    return ""


def _ask_holders(session: ImageSession, digest: str) -> list[str]:
    """Only a node that has imported an image knows its origin. Others may have it from a peer."""
    image, here = get_image(session, digest), session.working_node()
    holders = sorted({here, *image["holders"]}, key=lambda node: (node != here, node != image["built_by"]))
    for holder in holders[:HOLDER_COUNT_MAX]:
        with suppress(FormationError):
            node = session if holder == here else replace(session, node_id=holder)
            if digests := node.run(DESCRIBE_IMAGE, {"image": digest}).get("registry_digests"):
                return digests
    return []
