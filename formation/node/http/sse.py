"""Encodes state changes as server-sent events (WHATWG HTML, section 9.2).

`id` is a cursor in this node's change feed (`FEED_ID-POSITION`), which a client passes as `since` to resume. It is also sent
when the stream opens and with each keep-alive, so resuming with a narrow filter does not rescan old events. A client that falls
behind gets a `gap` event, and never slows the node down.
"""

from __future__ import annotations

import json
from typing import Any

from formation.api.events import EventGap, ShownEvent
from formation.core.clock import hlc_ms
from formation.core.event import EVENT_BY_VERB, Event, NodeAdvertised, event_fields
from formation.core.model.trial_period import running_version
from formation.state.service import Change, Cursor, Gap

KEEP_ALIVE_S = 10.0


# Disconnect a client that reads nothing for this long. It can resume from its cursor.
STALL_TIMEOUT_S = 60.0
# Concurrent subscribers. Each can hold one batch of changes and a socket buffer in memory.
FOLLOWER_COUNT_MAX = 64


def change_json(change: Change, feed_id: str) -> ShownEvent:
    """Return a change's API representation."""
    return {
        "position": change.position,
        "cursor": str(Cursor(feed_id, change.position)),
        "level": change.level.value,
        "verb": change.verb,
        "topic": change.topic.value,
        "record": change.record.value,
        "object_id": change.object_id,
        "node_id": change.node_id,
        "account": change.account,
        "at_ms": hlc_ms(change.hlc),
        "trace_id": change.trace_id,
        "op": f"{change.lane.hex()}-{change.seq}-{change.index}" if change.lane else "",
        "void": change.void,
        "fields": _shown_fields(change.event) if change.event is not None else {},
    }


def _shown_fields(event: Event) -> dict[str, Any]:
    fields: dict[str, Any] = json_fields(event_fields(event))
    return fields | {"version": running_version(event.version)} if isinstance(event, NodeAdvertised) else fields


def json_fields(value: Any) -> Any:
    """Convert event fields to JSON values, with bytes in hex."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {name: json_fields(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [json_fields(item) for item in value]
    return value


def sse_change(change: Change, feed_id: str) -> bytes:
    """Encode a change as a server-sent event."""
    data = json.dumps(change_json(change, feed_id), separators=(",", ":"))
    # A void operation's verb is untrusted and may contain newlines, so it appears only in the JSON data.
    name = change.verb if change.verb in EVENT_BY_VERB else "void"
    return f"id: {Cursor(feed_id, change.position)}\nevent: {name}\ndata: {data}\n\n".encode()


def gap_json(gap: Gap, feed_id: str) -> EventGap:
    """Return the API representation of the changes that a subscriber missed."""
    return {
        "missed": gap.missed_count,
        "first_position": gap.first_position,
        "position": gap.position,
        "cursor": str(Cursor(feed_id, gap.position)),
    }


def sse_gap(gap: Gap, feed_id: str) -> bytes:
    """Encode a gap as a server-sent event."""
    data = json.dumps(gap_json(gap, feed_id), separators=(",", ":"))
    return f"id: {Cursor(feed_id, gap.position)}\nevent: gap\ndata: {data}\n\n".encode()


def sse_cursor(cursor: Cursor, *, comment: str = "keep-alive") -> bytes:
    """Encode a keep-alive comment with the current cursor."""
    return f": {comment}\nid: {cursor}\n\n".encode()
