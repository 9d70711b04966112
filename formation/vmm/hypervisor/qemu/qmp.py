"""Codec for the QEMU Machine Protocol (QMP). Does no I/O.

Each line is a JSON object: first a greeting, then responses (matched by `id`) and events in any order. A guest that escapes
controls these bytes, so lines are bounded and every field is validated. Source: QEMU, docs/interop/qmp-spec.rst.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from formation.core.errors import HostError

# Far above the largest response that we request: the block nodes of 30 disks during a capture take about 200 KB, and
# those of 248 layers as much again.
LINE_SIZE_MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Greeting:
    """QEMU's first message."""

    version: str


@dataclass(frozen=True, slots=True)
class Reply:
    """The response to a command; `error` is empty on success."""

    command_id: int
    value: Any
    error: str


@dataclass(frozen=True, slots=True)
class QmpEvent:
    """An event such as `SHUTDOWN`."""

    name: str
    data: Mapping[str, Any]


Message = Greeting | Reply | QmpEvent


class QmpCodec:
    """The protocol state of one connection."""

    __slots__ = ("_buffer", "_last_id")

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._last_id = 0

    def encode_command(self, name: str, arguments: Mapping[str, Any] | None = None) -> tuple[int, bytes]:
        """Return a command's id and its bytes."""
        self._last_id += 1
        command: dict[str, Any] = {"execute": name, "id": self._last_id}
        if arguments:
            command["arguments"] = dict(arguments)
        return self._last_id, msgspec.json.encode(command) + b"\r\n"

    def feed(self, data: bytes) -> list[Message]:
        """Return the messages that these bytes complete. After a `HostError` the connection is unusable."""
        self._buffer += data
        *lines, rest = self._buffer.split(b"\n")
        if len(rest) > LINE_SIZE_MAX_BYTES or any(len(line) > LINE_SIZE_MAX_BYTES for line in lines):
            raise HostError(f"the hypervisor sent a line of more than {LINE_SIZE_MAX_BYTES} bytes", hint="see the node's log")
        self._buffer = bytearray(rest)
        return [message for line in lines if line.strip() and (message := _parse(bytes(line))) is not None]


def _parse(line: bytes) -> Message | None:
    try:
        item = msgspec.json.decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise HostError(f"the hypervisor sent invalid QMP: {line[:80]!r}", hint="see the node's log") from exc
    match item:
        case {"QMP": {"version": {"qemu": {"major": int(major), "minor": int(minor), "micro": int(micro)}}}}:
            return Greeting(f"{major}.{minor}.{micro}")
        case {"event": str(name), **rest}:
            data = rest.get("data")
            return QmpEvent(name, data if isinstance(data, dict) else {})
        case {"return": value, "id": int(command_id)}:
            return Reply(command_id, value, "")
        case {"error": {"desc": str(text)}, "id": int(command_id)}:
            return Reply(command_id, None, text or "unknown error")
        case {"error": {"desc": str(text)}}:
            raise HostError(f"the hypervisor rejected a command: {text[:200]}", hint="see the node's log")
    # Ignore message types that later versions may add.
    return None
