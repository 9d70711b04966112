"""The data of the event stream's messages. docs/reference/api.md describes the stream."""

from typing import Any, TypedDict


class ShownEvent(TypedDict):
    """A change of the state, at one consistency level."""

    position: int
    cursor: str
    level: str
    verb: str
    topic: str
    record: str
    object_id: str
    node_id: str
    account: str
    at_ms: int
    trace_id: str
    op: str
    void: str
    """Why the event has no effect; empty if it has one."""
    fields: dict[str, Any]
    """They depend on the verb; see docs/reference/events.md."""


class EventGap(TypedDict):
    """The events that a subscriber has missed."""

    missed: int
    first_position: int
    position: int
    cursor: str
