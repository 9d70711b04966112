"""What a node remembers about each mirror: in `mirrors/VOLUME_ID/`, an empty or small file for each fact.

| file | meaning |
|---|---|
| `released` | the retained disk that the mirror became when it last left a VM here |
| `restored` | its owner has replaced its content, which has yet to be written back |
| `settled` | it was updated after the services had stopped, and none has started since |

Without any of them, the folders count as the newer data. So losing this directory never takes a folder back.

`mirrors/kept/` names the folders that a restore has left alone, or has restored file by file. `mirrors/replaced/` has the
versions of host files that a write-back has replaced. Only their owner deletes those.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Literal

import trio

from formation.core.files.atomic_write import disk_errors, replace_durably, sync_directory
from formation.core.model.volume import VolumeRecord
from formation.core.share import share_label
from formation.core.spec.mirrors import is_mirror_name
from formation.vmm.devices.folders.offers import Offer
from formation.vmm.hypervisor.process.vm_directory import remove_tree

Fact = Literal["released", "restored", "settled"]
_KEPT, _REPLACED = "kept", "replaced"


class MirrorNotes:
    """The methods accept any volume, and raise `HostError`."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir / "mirrors"

    def has(self, volume: VolumeRecord, fact: Fact) -> bool:
        """Whether a fact is noted."""
        return (self._folder / volume.volume_id / fact).exists()

    def is_other_content(self, volume: VolumeRecord) -> bool:
        """Whether a mirror that no VM has taken yet brings other data than this node has released."""
        if not is_mirror_name(volume.name) or volume.taken_ms or volume.is_given_up:
            return False
        with suppress(OSError):
            return (self._folder / volume.volume_id / "released").read_text() != volume.disk_id
        return bool(volume.disk_id or volume.point)

    async def note(self, volume: VolumeRecord, fact: Fact, text: str = "") -> None:
        """Store a fact about a mirror."""
        if is_mirror_name(volume.name):
            await trio.to_thread.run_sync(self._write, self._folder / volume.volume_id / fact, text)

    async def forget(self, volume: VolumeRecord, fact: Fact) -> None:
        """Remove a fact."""
        if self.has(volume, fact):
            await trio.to_thread.run_sync(self._remove, self._folder / volume.volume_id / fact)

    def is_kept(self, account: str, share: str) -> bool:
        """Whether the next write-back leaves a folder alone."""
        return self._kept_path(account, share).exists()

    async def set_kept(self, account: str, share: str, *, is_kept: bool) -> None:
        """Change that."""
        if is_kept:
            await trio.to_thread.run_sync(self._write, self._kept_path(account, share), "")
        elif self.is_kept(account, share):
            await trio.to_thread.run_sync(self._remove, self._kept_path(account, share))

    def cache_of(self, volume: VolumeRecord, share: str) -> Path:
        """Return the directory for the index of a folder. It may not exist yet."""
        return self._folder / volume.volume_id / share

    def replaced_base(self, offer: Offer) -> Path:
        """Return the directory whose hidden one has what write-backs have replaced. Neither may exist."""
        return self._folder / _REPLACED / share_label(offer.name, offer.account) if offer.is_file else Path(offer.path)

    def keep_only(self, volume_ids: Collection[str]) -> None:
        """Forget all other mirrors. Blocks."""
        with disk_errors(self._folder):
            for path in self._folder.glob("*"):
                if path.name not in (_KEPT, _REPLACED, *volume_ids):
                    remove_tree(path)

    def _kept_path(self, account: str, share: str) -> Path:
        return self._folder / _KEPT / share_label(share, account)

    def _write(self, path: Path, text: str) -> None:
        with disk_errors(path):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(self._folder.parent)
            sync_directory(self._folder)
            replace_durably(path, text.encode(), mode=0o600)

    def _remove(self, path: Path) -> None:
        with disk_errors(path):
            path.unlink(missing_ok=True)
            sync_directory(path.parent)
