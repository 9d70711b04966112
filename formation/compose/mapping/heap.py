"""Warns of a Java heap that exceeds a service's memory.

Java fills its heap before it collects garbage in earnest. Such a service therefore starts, and is killed hours or days later.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from formation.compose.mapping.draft import Draft
from formation.compose.mapping.size import memory_limit_mib
from formation.core.model.workload.sizing import usual_ceiling_mib
from formation.core.units import GIB, KIB, MIB, format_size

_SIZE = r"([0-9]{1,12})([kKmMgG]?)\b"
_OPTION = re.compile(rf"(?<![\w-])-Xm[sx]{_SIZE}")
_UNITS = {"": 1, "k": KIB, "m": MIB, "g": GIB}
# The images of itzg make the options from these variables.
_MINECRAFT = re.compile(r"minecraft-server|mc-proxy|bungeecord")
_MINECRAFT_VARIABLES = ("MEMORY", "INIT_MEMORY", "MAX_MEMORY")
# For Java's classes, compiled code, threads and the tables of its collector.
_BESIDES_HEAP_BYTES = 512 * MIB


def check_heap(draft: Draft) -> None:
    """Warn if the heap does not fit in the limit, or in what the VM has at its boot. The size must have been mapped."""
    heap_bytes, key = max(_stated_heaps(draft), default=(0, ""))
    enough = f"{math.ceil((heap_bytes + _BESIDES_HEAP_BYTES) / GIB)}g"
    if limit_bytes := memory_limit_mib(draft) * MIB:
        if heap_bytes >= limit_bytes:
            message = f"its Java heap of {format_size(heap_bytes)} does not fit in its limit of {format_size(limit_bytes)}"
            draft.warn(draft.at(key), f"{message}, so it will be killed as the heap fills", f"raise the limit to {enough}")
        return
    usual_mib = usual_ceiling_mib(is_app_vm_with_shares=draft.grouping.is_container and bool(draft.folders))
    boot_bytes = max(usual_mib, draft.fields["memory_mib"]) * MIB
    if heap_bytes + _BESIDES_HEAP_BYTES > boot_bytes and not draft.is_on_host:
        message = (
            f"its Java heap of {format_size(heap_bytes)} may not fit in the {format_size(boot_bytes)} that its VM starts with"
        )
        draft.warn(draft.at(key), f"{message}, so it can be killed as the heap fills", f"add `mem_reservation: {enough}`")


def _stated_heaps(draft: Draft) -> Iterator[tuple[int, str]]:
    """Yield each size in bytes, and the key that has it."""
    variables = draft.private["env"]
    texts = [("environment", value) for value in variables.values()]
    texts += [(key, " ".join(node.plain())) for key in ("entrypoint", "command") if (node := draft.node.get(key))]
    if _MINECRAFT.fullmatch(draft.image_name):
        texts += [("environment", f"-Xmx{variables[name]}") for name in _MINECRAFT_VARIABLES if name in variables]
    for key, text in texts:
        yield from ((int(number) * _UNITS[unit.lower()], key) for number, unit in _OPTION.findall(text))
