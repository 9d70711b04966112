"""Merges the settings of services whose data is in one VM."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

# The value that protects the data best counts. Failover `off` is 0.
STRICTEST = {
    **dict.fromkeys(("copies", "keep_hourly", "keep_daily", "keep_deleted", "when_cut_off"), max),
    **dict.fromkeys(("copy_every", "failover"), min),
}
PLACEMENT_KEYS = ("only_on", "require")
COPY_FIELDS = {
    "copies": "count",
    "copy_every": "every_s",
    "keep_hourly": "hourly",
    "keep_daily": "daily",
    "keep_deleted": "keep_deleted_s",
}


def merged(name: str, values: Sequence[Any]) -> Any:
    """Return the value of a key of `x-formation` that satisfies all of these; None if no node could."""
    if name == "only_on":
        lists = [nodes for nodes in values if nodes]
        if not lists:
            return ()
        return tuple(node for node in lists[0] if all(node in others for others in lists)) or None
    if name == "require":
        labels = {key: label for each in values for key, label in each.items()}
        return labels if all(each.items() <= labels.items() for each in values) else None
    return STRICTEST[name](values)
