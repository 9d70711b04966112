"""Maps the serial ports among a service's `devices` and bind mounts."""

from __future__ import annotations

import re
from pathlib import Path

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.host_paths import resolved
from formation.compose.mapping.lifecycle import has_replicas
from formation.compose.mapping.storage.mount import normalised
from formation.core.model.workload.host.access import PERMISSION_LENGTH_MAX
from formation.core.model.workload.host.attached import SERIAL_DEVICE_COUNT_MAX, SerialDevice

# The kernel's and udev's names, and those that people give their own links. The node checks what a path really is.
_SERIAL = re.compile(
    r"/dev/(tty[^\d/][^/]*|serial/[^/]+/[^/]+|(serial|rfcomm|pts/)\d+|[^/]*(zigbee|z-?wave|conbee|skyconnect|rfxtrx)[^/]*)",
    re.IGNORECASE,
)


def is_serial(source: str, target: str) -> bool:
    """Whether a device is a serial port, by its name on the host or in the container, or by where its link leads here."""
    return source.startswith("/dev/") and any(map(_SERIAL.fullmatch, (source, target, str(resolved(Path(source))))))


def is_serial_entry(node: Node) -> bool:
    """The same for an entry of `devices`."""
    return is_serial(*_paths(node))


def map_serial_entries(draft: Draft) -> None:
    """Give a service the serial ports in its `devices`."""
    for node in filter(is_serial_entry, draft.at("devices").elements):
        source, target = _paths(node)
        add_serial_device(draft, node, source=source, target=target)


def add_serial_device(draft: Draft, node: Node, *, source: str, target: str) -> None:
    """Give a service a port, and ask for the permission."""
    others = [each for each in draft.serial_devices if each.path != target]
    if source == "/dev/null":
        draft.warn(node, f"{target} is left out, because its source is /dev/null")
    elif not (re.fullmatch("/.+", target) and target.isprintable() and len(target) <= PERMISSION_LENGTH_MAX):
        draft.error(node, f"{target[:80]!r} is not a valid path for a device", "write it like /dev/ttyUSB0")
    elif has_replicas(draft):
        draft.error(node, f"only one of its replicas could use {source}", "remove its replicas")
    elif len(others) >= SERIAL_DEVICE_COUNT_MAX:
        draft.error(node, f"it has more than {SERIAL_DEVICE_COUNT_MAX} serial devices", "divide them among several services")
    else:
        draft.serial_devices = [*others, SerialDevice(source=source, path=target)]
        draft.needs_modules = True
        draft.request_access(node, source, "its serial device", is_required=True)


def _paths(node: Node) -> tuple[str, str]:
    source = node.value_at("source", default="")
    return normalised(source), normalised(node.value_at("target") or source)
