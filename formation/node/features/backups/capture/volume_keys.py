"""The keys under which this node's named volumes were last backed up, in `volume-keys/`.

A VM's keys go with the VM. These stay with the data, so that a volume's next VM can continue its tree at a target. Losing them
costs only an upload, so a failure here is logged and stops nothing.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring
from formation.backup.store import storage_errors
from formation.backup.target.key_box import KeyBox
from formation.core.codec import encode
from formation.core.errors import FormationError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.model.volume import VolumeRecord
from formation.node.features.backups.access import target_nodes
from formation.node.queries.local import LocalNode
from formation.vmm.copies.keys import SWEEP_S
from formation.vmm.copies.service import Copies

log = structlog.get_logger(__name__)

FOLDER = "volume-keys"
# The keys of one tree, and as many from before.
KEY_COUNT_MAX = 4 * SEALED_KEY_COUNT_MAX
# A restore records its volumes only when it has fetched all of them.
KEEP_UNUSED_S = 7 * 86_400

_writing = threading.Lock()


class Restored(msgspec.Struct, frozen=True, kw_only=True):
    """The tree at a target from which a volume was restored."""

    app: str
    writer: str
    root: bytes
    key_box: KeyBox


class _File(msgspec.Struct, frozen=True):
    secrets: tuple[bytes, ...] = ()
    restored: Restored | None = None


class VolumeKeys:
    """The files. An instance has no state of its own."""

    def __init__(self, local: LocalNode) -> None:
        self._local, self._folder = local, local.settings.data_dir / FOLDER

    async def secrets(self, owner: str, volume: str) -> tuple[bytes, ...]:
        """Return a volume's keys."""
        return (await trio.to_thread.run_sync(_read, self._path(owner, volume))).secrets

    async def restored(self, owner: str, volume: str) -> Restored | None:
        """Return the source of a volume's last restore from a target."""
        return (await trio.to_thread.run_sync(_read, self._path(owner, volume))).restored

    async def remember(self, owner: str, volume: str, keyring: Keyring, restored: Restored | None = None) -> None:
        """Add to a volume's keys."""
        try:
            await trio.to_thread.run_sync(_add, self._path(owner, volume), keyring.secrets, restored)
        except FormationError as exc:
            log.warning("backup.keys_not_kept", volume=volume, reason=exc.message)

    async def follow(self, copies: Copies) -> None:
        """Keep the keys with which volumes arrive from other nodes, and delete those of absent ones, until cancelled."""
        remembered: dict[Path, list[Keyring]] = {}
        absent_since_s: dict[Path, float] = {}
        while True:
            await trio.sleep(SWEEP_S)
            here = {self._path(each.owner, each.name): each for each in self._volumes_here()}
            remembered = {path: keyrings for path, keyrings in remembered.items() if path in here}
            for path, volume in here.items():
                if (keyrings := await self._held_for(volume, copies)) != remembered.get(path):
                    for keyring in keyrings:
                        await self.remember(volume.owner, volume.name, keyring)
                    remembered[path] = keyrings
            now_s, stored = trio.current_time(), await trio.to_thread.run_sync(lambda: set(self._folder.glob("*")))
            absent_since_s = {path: absent_since_s.get(path, now_s) for path in stored - here.keys()}
            for path in (path for path, since_s in absent_since_s.items() if now_s - since_s >= KEEP_UNUSED_S):
                with suppress(OSError):
                    await trio.to_thread.run_sync(path.unlink)

    def _volumes_here(self) -> Iterator[VolumeRecord]:
        view = self._local.state.view
        for volume in view.volumes():
            claim = view.claim(volume.vm_id) if volume.vm_id else None
            if self._local.node_id == (volume.node_id if claim is None else claim.node_id):
                yield volume

    async def _held_for(self, volume: VolumeRecord, copies: Copies) -> list[Keyring]:
        """Return this node's keys of the volume's last point and of its VM, if its owner has a target.

        A clone only borrows its point.
        """
        if volume.source_name or not target_nodes(self._local, volume.owner):
            return []
        set_ids = dict.fromkeys(filter(None, (volume.point.set_id if volume.point else "", volume.vm_id)))
        with suppress(FormationError):
            return [keyring for set_id in set_ids if (keyring := await copies.keys.local(set_id))]
        return []

    def _path(self, owner: str, volume: str) -> Path:
        return self._folder / f"{hashlib.sha256(encode([owner, volume])).hexdigest()[:32]}.json"


def _read(path: Path) -> _File:
    with suppress(UnreadableFileError):
        return read_file(path, _File, fix="") or _File()
    return _File()


def _add(path: Path, secrets: Sequence[bytes], restored: Restored | None) -> None:
    with _writing, storage_errors("write to", path.parent):
        known = _read(path)
        if restored is not None or not set(secrets) <= set(known.secrets):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            kept = (*(each for each in known.secrets if each not in secrets), *secrets)[-KEY_COUNT_MAX:]
            replace_durably(path, encode_file(_File(kept, restored or known.restored)), mode=0o600)
