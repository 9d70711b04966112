"""The event with which a node publishes its sharing policy."""

from __future__ import annotations

from formation.core.event.base import Effect, Event, RecordKind, Topic, Writer
from formation.core.model.sharing import Sharing

SHARING_WRITER = "sharing"
"""The key of these fields in a node's record. They are kept apart, because `node.advertised` may arrive later."""


class NodeSharingSet(Event, frozen=True, kw_only=True):
    """A node publishes which accounts may run VMs on it, their limits, and the VMs that its operator has evicted."""

    verb, topic, record = "node.sharing_set", Topic.NODE, RecordKind.NODE
    effect, writer, since = Effect.PUT, Writer.SELF, "0.2.0"

    sharing: Sharing
