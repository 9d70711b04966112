"""Writes events in this node's own name. `submit` writes those of accounts."""

from __future__ import annotations

from typing import cast

import trio

from formation.api.images import FoundImage
from formation.core.errors import ConflictError, DeniedError, QuorumError
from formation.core.event import Event, ImageBuilt, ImageHeld
from formation.core.spec.architectures import architecture_field
from formation.node.queries.images import ImageQueries, declared_by
from formation.node.queries.local import LocalNode
from formation.node.submit import IntentSubmitter
from formation.pack.manifest import ImageManifest
from formation.state.change_feed import Level

# Shorter than the client's timeout. A stored write still takes effect after it.
FINAL_TIMEOUT_S = 20.0


async def write_final(local: LocalNode, event: Event, object_id: str) -> None:
    """Write an event as this node, and wait until it is final.

    Raises:
      QuorumError: the event is stored, but is not final yet.
      FormationError: the event is void, or this node may not write it.
    """
    with trio.move_on_after(FINAL_TIMEOUT_S):
        await local.state.append_event(event, object_id, level=Level.FINAL)
        return
    raise QuorumError(
        f"the write is stored on this node, but did not become final within {FINAL_TIMEOUT_S:.0f} s",
        hint="the write takes effect when a quorum is online: formation state status",
    )


def check_voter(local: LocalNode) -> None:
    """Raise `DeniedError` unless this node votes."""
    if not local.state.status().is_voter:
        raise DeniedError("this node is not a voter", hint="run the command on a voter; formation voter list shows them")


async def announce_image(local: LocalNode, submitter: IntentSubmitter, digest: str, manifest: ImageManifest) -> FoundImage:
    """Register a built or imported image in the cluster, and return its API representation."""
    config = manifest.config
    event = ImageBuilt(
        name=config.name,
        size_bytes=manifest.size_bytes,
        built_by=local.node_id,
        resources=config.resources,
        expose=tuple((port, transport) for port, transport in config.expose),
        health=config.health,
        architecture=architecture_field(manifest.architecture.name),
    )
    await local.state.append_event(event, digest)
    await submitter.write_event(ImageHeld(), digest)
    record = local.state.view.image(digest)
    assert record is not None
    # Builds are reproducible, so another node may have registered this digest first. The first record wins.
    metadata = (record.name, record.size_bytes, record.resources, record.expose, record.health, record.architecture)
    if metadata != (event.name, event.size_bytes, event.resources, event.expose, event.health, event.architecture):
        raise ConflictError(
            f"another node registered image {event.name} {digest[:19]} with different metadata",
            hint="change the description in the Formfile to get a new digest, then build again",
        )
    return cast("FoundImage", {**ImageQueries(local).image(record), **declared_by(manifest)})
