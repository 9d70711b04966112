"""The names within a clone, which is a copy of an app under another name.

Consensus recognises a clone's volumes and networks by these names, so the results must never change between releases.
"""

from __future__ import annotations

import base64
import hashlib

LIFETIME_S_DEFAULT = 24 * 3600.0
# No Compose project becomes an app with two hyphens in a row.
_REHEARSAL_SUFFIX, _DRILL_SUFFIX = "--rehearsal", "--drill"
# With their hyphens, these fill the 20 characters of a volume's name.
_READABLE_LENGTH, _CLONE_DIGEST_LENGTH, _PART_DIGEST_LENGTH = 4, 7, 6
# A DNS label has 63 characters, and a replica adds its number.
_VM_NAME_LENGTH_MAX = 58


def rehearsal_name(app: str) -> str:
    """Return the name of the clone on which an app's changes are tried."""
    return app + _REHEARSAL_SUFFIX


def drill_name(app: str) -> str:
    """Return the name of the clone into which a drill restores an app."""
    return app + _DRILL_SUFFIX


def original_of(name: str) -> str:
    """Return the app for whose rehearsals or drills this name is reserved; empty for any other name."""
    return next((name.removesuffix(each) for each in (_REHEARSAL_SUFFIX, _DRILL_SUFFIX) if name.endswith(each)), "")


def clone_prefix(clone: str) -> str:
    """Return the start of the names of all of a clone's volumes and networks."""
    return f"{clone[:_READABLE_LENGTH].rstrip('-')}-{_digest(clone, _CLONE_DIGEST_LENGTH)}--"


def clone_volume_name(clone: str, volume: str) -> str:
    """Return the name of a clone's copy of a volume."""
    return clone_prefix(clone) + _digest(volume, _PART_DIGEST_LENGTH)


def clone_network_name(clone: str, network: str) -> str:
    """Return the name of the network that takes the place of one of the original's."""
    return clone_prefix(clone) + _digest(network, _PART_DIGEST_LENGTH)


def clone_vm_name(clone: str, vm: str, *, original: str) -> str:
    """Return the name of a clone's copy of a VM, or of a service with replicas. It starts with `CLONE-`."""
    name = f"{clone}-{vm.removeprefix(f'{original}-')}"
    return name if len(name) <= _VM_NAME_LENGTH_MAX else f"{clone}-{_digest(vm, _PART_DIGEST_LENGTH)}"


def _digest(text: str, length: int) -> str:
    return base64.b32encode(hashlib.sha256(text.encode()).digest()).decode().lower()[:length]
