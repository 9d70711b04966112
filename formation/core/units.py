"""Parses and formats sizes and durations such as `2GiB` and `90s`. Input must have a unit."""

from __future__ import annotations

import re
from collections.abc import Iterable

from formation.core.errors import UsageError

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# A float holds fifteen digits exactly, and no real size or duration needs more.
_SIZE = re.compile(r"^([0-9]{1,15}(?:\.[0-9]{1,15})?)\s*([KMGT])(?:i?B|i)?$", re.IGNORECASE | re.ASCII)
_SIZE_FACTOR = {"K": KIB, "M": MIB, "G": GIB, "T": 1024 * GIB}
_DURATION = re.compile(r"^([0-9]{1,15}(?:\.[0-9]{1,15})?)(ms|s|m|h|d)$")
_DURATION_FACTOR_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


def parse_size_bytes(text: str, *, what: str) -> int:
    """Parse a size such as `512MiB`, `512m` or `1.5GB`, or raise UsageError. As in Docker, every unit is binary."""
    match = _SIZE.match(text.strip())
    if match is None:
        hint = f"write {text.strip()}MiB or {text.strip()}GiB" if text.strip().isdigit() else "write 512MiB or 2GiB"
        raise UsageError(f"{what}: {text!r} is not a size with a unit", hint=hint)
    return int(float(match[1]) * _SIZE_FACTOR[match[2].upper()])


def parse_duration_s(text: str, *, what: str) -> float:
    """Parse a duration such as `90s`, `5m` or `250ms`, or raise UsageError."""
    match = _DURATION.match(text.strip())
    if match is None:
        raise UsageError(f"{what}: {text!r} is not a duration with a unit", hint="write 90s, 5m or 250ms")
    return float(match[1]) * _DURATION_FACTOR_S[match[2]]


def format_size(size_bytes: int) -> str:
    """Format a size in binary units, such as `1.5GiB`."""
    for factor, unit in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f}".removesuffix(".0") + unit
    return f"{size_bytes}B"


def format_endpoint(host: object, port: object) -> str:
    """Format a host and port as in a URL, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"


def format_names(names: Iterable[str], *, count_max: int) -> str:
    """List distinct names in order, such as `a, b and 3 more`."""
    unique = sorted(set(names))
    more = len(unique) - count_max
    return ", ".join(unique[:count_max]) + (f" and {more} more" if more > 0 else "")


def format_count(number: object, what: str) -> str:
    """Format a count with its noun, such as `1 voter` or `4 voters`."""
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


def format_duration(duration_s: float) -> str:
    """Format a duration, such as `850ms`, `4.2s`, `3m05s`, `2h10m` or `3d4h`."""
    if duration_s < 0.9995:
        return f"{duration_s * 1000:.0f}ms"
    if duration_s < 60:
        return f"{duration_s:.1f}s"
    minutes, seconds = divmod(int(duration_s), 60)
    if minutes < 60:
        return f"{minutes}m{seconds:02d}s"
    hours, minutes = divmod(minutes, 60)
    if hours < 48:
        return f"{hours}h{minutes:02d}m"
    return f"{hours // 24}d{hours % 24}h"
