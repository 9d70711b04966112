"""A runner's requests to registries. Its node makes them, with the logins that the owner has stored for the app."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from formation.api.image_jobs import TagComparison
from formation.api.images import FoundImage
from formation.apps.engine.turn import Turn
from formation.client.images.names import docker_reference
from formation.client.images.session import ImageSession
from formation.core.errors import UnavailableError


class RegistryBusyError(UnavailableError):
    """A registry is unreachable, or has asked for a pause."""

    retry_after_s = 0.0


def images_of_turn(turn: Turn) -> ImageSession:
    """Return the session for a turn's image operations."""
    return ImageSession(turn.session.api, lambda: turn.session.signer)


def compare_tag(turn: Turn, tag: str, *, image: str, architecture: str) -> TagComparison:
    """Ask what a tag means now, and whether that is an image of the cluster."""
    return cast("TagComparison", _run(turn, "compare", _query(turn, tag, architecture) | {"image": image}, "result"))


def pull_exactly(turn: Turn, tag: str, *, digest: str, architecture: str) -> FoundImage:
    """Import what a tag meant when it had a digest. The image is the one that the owner's own pull would have made."""
    query = _query(turn, tag, architecture) | {"digest": digest, "name": docker_reference(tag).image_name}
    return cast("FoundImage", _run(turn, "import", query, "image"))


def rebase_image(turn: Turn, image: str, *, base: str) -> FoundImage:
    """Add an image's copied files to another base."""
    return cast("FoundImage", _run(turn, "rebase", {"image": image, "base": base}, "image"))


def _query(turn: Turn, tag: str, architecture: str) -> dict[str, str]:
    return {"reference": f"oci:{docker_reference(tag)}", "platform": f"linux/{architecture}", "app": turn.session.name}


def _run(turn: Turn, verb: str, query: Mapping[str, str], result_key: str) -> object:
    line: dict[str, Any] = {}
    try:
        for line in images_of_turn(turn).stream(verb, query):
            turn.beat()
            if "text" in line:
                turn.report("waiting", "", f"the new images ({line['text']})")
    except UnavailableError as exc:
        if "retry_after_s" not in line:
            raise
        busy = RegistryBusyError(exc.message, hint=exc.hint)
        busy.retry_after_s = line["retry_after_s"]
        raise busy from exc
    if result_key not in line:
        raise UnavailableError(f"the node ended the image {verb} without a result", hint="see formation node logs")
    return line[result_key]
