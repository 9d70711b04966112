"""Stores whether this node accepts new VMs."""

from __future__ import annotations

from pathlib import Path

import trio

from formation.core.files.formats import damaged, read_bytes
from formation.core.spec import Cordon
from formation.vmm.hypervisor.process.vm_directory import write_durably

_CORDON_FILE = "cordon"


class LocalCordon:
    """The state is in force before it is published. Raises `UnreadableFileError` if its file is damaged."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / _CORDON_FILE
        self._state = _read_cordon(self._path)

    def current(self) -> Cordon:
        """Return the state."""
        return self._state

    async def set(self, cordon: Cordon) -> None:
        """Set the state durably. On `HostError` nothing has changed."""
        await trio.to_thread.run_sync(write_durably, self._path, cordon.encode())
        self._state = cordon


def _read_cordon(path: Path) -> Cordon:
    data = read_bytes(path)
    try:
        return Cordon.OPEN if data is None else Cordon(data.decode())
    except ValueError as exc:
        raise damaged(path, "unknown cordon state", fix="remove the file to uncordon this node") from exc
